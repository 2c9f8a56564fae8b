//! `quorate-search`: searches for defects that reviews miss. `README.md` describes each search.

fn main() {}

//! The command line of quorate, a replicated coordination server for Linux. Begin with
//! [`tools::Cli`].
//!
//! `src/README.md` is the map of all crates, and `src/decisions.md` gives the reasons for the
//! design.

pub mod tools;

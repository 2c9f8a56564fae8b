//! glommio 0.9 depends on `lockfree`, but uses nothing of it. The real crate would bring in
//! `owned-alloc`, which has the unfixed advisory RUSTSEC-2026-0291.

//! Checks histories for consistency.

pub mod history;
pub mod search;
pub mod verify;

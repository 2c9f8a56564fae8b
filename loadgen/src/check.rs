//! Checks histories for consistency.

pub mod export;
pub mod history;
pub mod search;
pub mod verify;

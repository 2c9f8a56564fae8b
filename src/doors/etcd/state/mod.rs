//! The state of a lane, a connection and a call. The modules in `services` act on it.

pub mod call;
pub mod history_scan;
pub mod lane;
pub mod range_scan;
pub mod recipe;
pub mod relays;
pub mod renewals;
pub mod session;
pub mod sorted;
mod usage;
pub mod users;
pub mod waits;
pub mod watches;
pub mod web;

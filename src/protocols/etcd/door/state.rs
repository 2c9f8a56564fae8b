//! The state of an edge, a connection and a call. The handlers in `services` operate on this state.

pub mod backlog;
pub mod call;
pub mod edge;
pub mod history_scan;
pub mod http;
pub mod range_scan;
pub mod recipe;
pub mod relays;
pub mod renewals;
pub mod session;
pub mod sorted;
mod usage;
pub mod users;
pub mod v2_waiters;
pub mod watches;

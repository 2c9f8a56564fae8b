//! Records which client causes which cost on one edge, and on which keys.
//!
//! A *client* is a verified user, token or certificate, and otherwise an address ([`ClientId`]).
//! Each has an [`Account`] with its work, requests, bytes and memory. Costs never enter the
//! replicated state.
//!
//! Start with [`Ledger`]. The edge tells it when a call into a door begins and ends. The door tells
//! it, through `Cx`, where each request begins and who has sent it. Each pending write or read
//! carries a [`Ticket`], so that the work of other threads reaches the same account and request.
//!
//! All tables have a fixed bound, apart from the accounts of open connections.

mod account;
mod client;
mod label;
mod ledger;
mod requests;
mod sketch;
mod table;
mod window;

pub use account::{Account, Tally};
pub use client::{ClientId, User};
pub use label::{KeySpace, Label, StoredLabel};
pub(crate) use ledger::LOGGED_BYTE_COST;
pub use ledger::{ExpensiveRequest, Ledger, Ticket};
pub use sketch::KeySample;
pub use table::{AccountId, AccountTable, ConnectionAccounts};
pub use window::Window;

/// Converts work to the CPU time that it stands for, in seconds.
pub fn work_seconds(work: u64) -> f64 {
    work as f64 / ledger::WORK_PER_MILLISECOND as f64 / 1e3
}

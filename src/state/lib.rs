//! The building blocks of the replicated state machines in `quorate-realms`.
//!
//! Start with [`Table`], an ordered map whose [`Frozen`] views stay readable while the table changes. A [`Trail`] keeps
//! superseded records. A [`Command`] is one operation in the log: an [`Envelope`] and a payload. [`Timers`] tracks the expiry
//! of sessions and leases, and [`snapshot`] defines the framing of a whole state. A [`checkpoint`] stores only what has
//! changed.

pub mod checkpoint;
pub mod command;
pub mod snapshot;
pub mod table;
pub mod timers;
pub mod trail;
mod varint;

pub use command::{Command, ENVELOPE, Envelope, PAYLOAD_MAX, RealmId};
pub use table::{Frozen, Key, KeyTooLong, Table, TableKey, Wants};
pub use timers::Timers;
pub use trail::{FrozenTrail, Trail};

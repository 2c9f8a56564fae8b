//! The building blocks of the replicated state machines, which are called realms.
//!
//! Start with [`Table`], an ordered map whose [`FrozenTable`] views stay readable while the table
//! changes. A [`History`] keeps superseded records. A [`Command`] is one operation in the log: an
//! [`Envelope`] and a payload. [`Timers`] tracks the expiry of sessions and leases, and
//! [`snapshot`] defines the framing of a whole state. A [`checkpoint`] stores only what has
//! changed. Reads of pages that may be on disk only need an [`access`].

pub mod access;
pub mod checkpoint;
pub mod command;
pub mod history;
mod location;
pub mod loss;
pub mod snapshot;
pub mod spill;
pub mod table;
pub mod timers;
mod varint;

pub use command::{Command, ENVELOPE_BYTES, Envelope, PAYLOAD_MAX, RealmId};
pub use history::{FrozenHistory, History};
pub use table::large_values::{self, LargeValue, StoredValue};
pub use table::{FrozenTable, Key, KeyTooLong, Paged, PagedTable, PrefetchSet, Table, TableKey};
pub use timers::Timers;

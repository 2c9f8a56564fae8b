//! The interface between the engine and the protocols. This crate performs no I/O, and knows no
//! protocol.
//!
//! A protocol has two halves:
//!
//! - A *realm* is a replicated state machine. It implements [`Realm`], and describes itself with a
//!   [`RealmSpec`]. All realms apply commands from one log, and keep their state in tables. The
//!   engine provides checkpoints, repair, digests and backups for these tables.
//! - A *door* speaks to clients. It implements [`door::Door`], and turns their requests into the
//!   commands and queries of a realm.
//!
//! A [`Protocol`] joins the two and declares their settings. A program lists its protocols in
//! [`Protocols`].
//!
//! Start with [`Realm`]. The file `register/registers.rs` has the smallest example.
//!
//! Each call into a realm or a door comes with a [`Meter`], which the tables and the parsers
//! charge:
//!
//! - Code that can continue later asks `Meter::should_yield`.
//! - A read passes `ReadError::Exhausted` on with `?`. It then starts again as a [`door::Job`]; see
//!   [`Realm::hand_over`].
//! - A command cannot fail in the middle. It measures a [`Phase`] before its first change, and
//!   rejects itself if that phase exceeds the replicated [`WorkLimits`].
//! - Data that can be computed again belongs in a [`Cache`].
//!
//! The engine receives the list of all realms as [`Realms`], and builds a [`Machine`] from it. The
//! machine routes each command and query to its realm. It always contains the [`core`] realm, which
//! keeps commands from being executed twice.

pub mod accounts;
pub mod browse;
mod cache;
pub mod core;
pub mod door;
pub mod keyspace;
pub mod level;
pub mod loss;
mod machine;
mod protocol;
mod realm;
mod realms;
pub mod register;
pub mod reject;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod work_limits;

pub use cache::Cache;
pub use machine::{ApplyResult, CurrentViews, HaltError, Machine, QueryError, StateSize};
pub use protocol::{Protocol, ProtocolArgs, ProtocolConfigs, Protocols, Servers};
/// The cluster's members, for the realms that show them to clients.
pub use quorate_base::MemberInfo as Member;
pub use quorate_base::meter::{Exhausted, Meter, Rate};
pub use quorate_tables::access::ReadError;
pub use quorate_tables::{Command, Envelope, RealmId};
pub use realm::command::{ApplyContext, Effects, Progress};
pub use realm::current_view::{BorrowedReply, CurrentView};
pub use realm::gauges::{Gauges, LiveStatus};
pub use realm::leader::LeaderTasks;
pub use realm::paging::Paging;
pub use realm::query::{Query, QueryCursor, QueryStep, View, WeakView};
pub use realm::{InconsistentState, LongCommands, NodeEvent, Realm};
pub use realms::{AddedData, RealmSpec, Realms};
pub use work_limits::{Phase, WorkLimits};

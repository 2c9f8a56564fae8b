//! The consensus algorithm: elections, replication, commit, linearizable reads, membership, and
//! repair of damaged logs. It resembles Raft: an epoch is a term, and a batch is an entry. This
//! crate uses no clocks, sockets, disks or threads.
//!
//! Start with [`Replica`]. The commented traces in the folder `stories` show it at work. In each
//! turn, its caller:
//!
//! 1. passes in messages ([`Replica::on_message`]), completed writes ([`Replica::on_durable`],
//!    [`Replica::on_hard_state_saved`]), changes of connections ([`Replica::on_link_up`]) and
//!    requests ([`Replica::propose`], [`Replica::read`]);
//! 2. calls [`Replica::on_tick`] if [`Replica::deadline`] has passed;
//! 3. calls [`Replica::flush`], and carries out the [`Effect`]s from [`Replica::poll_effects`] in
//!    order.
//!
//! Safety rests on two durable numbers. The *promised epoch* is on disk before a node responds to a
//! vote request. The *last epoch* is the epoch of the last batch in the log. Elections compare the
//! last epoch first, and then the last index.
//!
//! The handlers are grouped by subject (`election`, `leader`, `follower` and so on). The module
//! `parts` holds the state that they share.

mod accessors;
mod admission;
mod capacity;
mod claims;
mod codec;
mod core;
mod deadlock;
mod durable;
mod election;
mod follower;
mod hello;
mod incarnations;
mod install;
mod invariants;
mod keys;
mod leader;
mod lease;
pub mod log;
mod lost_slots;
mod member;
mod msg;
mod options;
mod parts;
mod peer;
mod plan;
mod reads;
mod report;
mod snapshots;
mod stats;
#[cfg(test)]
mod tests;
mod trace;

pub use claims::KeyReport;
pub use hello::{HELLO_MAX, Hello, KeySignature};
pub use incarnations::{DiskRolledBack, PeerState};
pub use install::{DELTA_LENGTH, PART_BYTES};
pub use leader::ProposeError;
pub use member::CONFIG_KIND;
pub use msg::{Append, FRAME_MAX, LastEntry, LogPosition, Msg, Vote};
pub use options::{Options, RecoveredState, Timing};
pub use peer::ConfigVersion;
pub use plan::PlanProgress;
pub use report::{LogReport, SlotReport};
pub use stats::ReplicaStats;
pub use trace::TraceEvent;

pub use self::core::{Effect, Replica};

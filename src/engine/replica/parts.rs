//! The parts of a replica's state. Each part keeps its fields private and maintains its own
//! invariant. No part knows `Replica` or decides which effects to produce: the handlers in `core`
//! combine the parts.

mod admission;
mod ballot;
mod data_loss;
mod detector;
mod disk;
mod election;
mod follower;
mod incarnations;
mod install;
mod leader;
mod lease;
mod output;
mod peers;
mod progress;
mod promise;
mod read_index;
mod requests;
mod snapshots;
mod superblock;

pub use admission::{AcceptedLeader, Admission, ConfigPosition, KeyReport, MembershipQuery};
pub use ballot::Ballot;
pub use detector::Detector;
pub use disk::DiskState;
pub use election::{Election, State};
pub use follower::FollowerState;
pub use incarnations::{AdvertisedConfig, DiskRolledBack, IncarnationState, Incarnations};
pub use install::{Phase, SnapshotInstall, SnapshotOffer};
pub use leader::LeaderState;
pub use output::Output;
pub use peers::{ConfigVersion, Peer, Peers};
pub use progress::{Progress, ReplicationMode};
pub use promise::Promise;
pub use read_index::{PendingRead, ReadId};
pub use snapshots::Snapshots;
pub use superblock::SuperblockState;

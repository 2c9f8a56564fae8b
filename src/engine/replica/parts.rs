//! The parts of a replica's state. Each part keeps its fields private and maintains its own
//! invariant. Parts neither know each other nor produce effects: the handlers of `Replica` combine
//! them.

mod disk;
mod follower;
mod promise;
mod requests;
mod snapshots;

pub use disk::{DiskState, SpaceState, SuperblockState};
pub use follower::{ElectionTimer, FollowerState};
pub use promise::Promise;
pub use requests::{BatchRequests, ForwardedReads};
pub use snapshots::{Retention, Snapshots};

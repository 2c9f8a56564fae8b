//! The parts of a replica's state. Each part keeps its fields private and maintains its own invariant. Parts neither know
//! each other nor produce effects: the handlers of `Replica` combine them.

mod disk;
mod following;
mod promise;
mod requests;
mod snapshots;

pub use disk::{Disk, Space, Superblock};
pub use following::{ElectionTimer, Following};
pub use promise::Promise;
pub use requests::{BatchRequests, ForwardedReads};
pub use snapshots::{Retention, Snapshots};

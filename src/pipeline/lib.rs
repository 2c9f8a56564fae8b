//! The stages between a socket and the state, the lanes between them, and their interface to the drive.
//!
//! Stages are plain structs: the `on_*` methods take input, `turn` does bounded work and returns. They use no threads, sockets or
//! files themselves: `drive` gives them the real world, `sim` a virtual one, through the same `ports`.

pub mod apply;
pub mod edge;
pub mod lane;
pub mod layout;
pub mod node;
pub mod order;
pub mod parcel;
pub mod peer;
pub mod reads_after;
pub mod share;
pub mod snapshot_files;
pub mod snapshots;
pub mod stages;
pub mod station;
pub mod store;
pub mod strangers;
pub mod volume;

//! The list of all doors. The pipeline reaches each protocol through this crate and names none of them.
//!
//! Begin with [`Doors`], the doors of one edge lane, and [`Servers`], their parts for the whole node. The crate re-exports the
//! interface that doors implement (`quorate-door`) and each door's own crate.

#[macro_use]
mod lanes;
#[macro_use]
mod servers;

mod all;
mod browse;
#[cfg(test)]
mod memcached;

pub use all::{AnySession, Args, Configs, Crowds, Doors, NAMES, OneOf, Servers, listener, listeners, place};
pub use browse::{Mortal, Picture as WholePicture, Top};
pub use quorate_consul as consul;
pub use quorate_consul::dns as consul_dns;
pub use quorate_door::*;
pub use quorate_etcd as etcd;
pub use quorate_native as native;
pub use quorate_zk as zk;

// ZooKeeper's protocol has no error for an oversized request, so each frame that its door accepts must fit into a command.
const _: () = assert!(zk::FRAME_LIMIT as usize + zk::IDS_MAX + 32 <= quorate_state::PAYLOAD_MAX);

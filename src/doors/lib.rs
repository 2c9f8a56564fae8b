//! The list of all doors. The pipeline reaches every protocol through this crate and depends on
//! none of them directly.
//!
//! Start with [`Doors`], the doors of one edge, and [`Servers`], their node-wide parts. The crate
//! re-exports the interface that doors implement (`quorate-door`) and each door's own crate.

#[macro_use]
mod dispatch;
#[macro_use]
mod servers;

mod all;
mod browse;
#[cfg(test)]
mod memcached;

pub use all::{
    AllSessions, AnySession, Args, Configs, Doors, DowncastSession, NAMES, Servers, door_index,
    listener, listeners,
};
pub use browse::{SessionRef, StateView, TopN};
pub use quorate_consul as consul;
pub use quorate_consul::dns as consul_dns;
pub use quorate_door::*;
pub use quorate_etcd as etcd;
pub use quorate_native as native;
pub use quorate_zk as zk;

// ZooKeeper's protocol has no error for an oversized request, so each frame that its door accepts
// must fit into a command.
const _: () = assert!(zk::FRAME_LIMIT as usize + zk::IDS_MAX + 32 <= quorate_tables::PAYLOAD_MAX);

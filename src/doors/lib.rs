//! The list of all doors. The pipeline reaches every protocol through this crate and depends on
//! none of them directly.
//!
//! Start with [`Doors`], the doors of one edge, and [`Servers`], their node-wide parts.
//! [`realms()`] lists the realms behind them. The crate re-exports the interface that doors
//! implement (`quorate_api::door`), and each door's own module.

#[macro_use]
mod dispatch;
#[macro_use]
mod servers;

mod all;
mod browse;
#[cfg(test)]
mod memcached;
mod realms;

pub use all::{
    AllSessions, AnySession, Args, Configs, Doors, DowncastSession, NAMES, Servers, door_index,
    listener, listeners,
};
pub use browse::{SessionRef, StateView, TopN};
pub use quorate_api::door::*;
pub use quorate_consul::{dns as consul_dns, door as consul};
pub use quorate_etcd::door as etcd;
pub use quorate_frames as frames;
pub use quorate_kv as kv;
pub use quorate_native::door as native;
pub use quorate_zookeeper::door as zk;
pub use quorate_zookeeper::realm as tree;
pub use realms::{RealmSettings, realms};

// ZooKeeper's protocol has no error for an oversized request, so each frame that its door accepts
// must fit into a command.
const _: () = assert!(zk::FRAME_LIMIT as usize + zk::IDS_MAX + 32 <= quorate_tables::PAYLOAD_MAX);

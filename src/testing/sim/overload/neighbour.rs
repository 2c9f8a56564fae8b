//! The heavy clients that a seed can choose.

use quorate_base::{NodeId, Rng};

use super::client::{ClientConfig, Pace};
use super::wire::{Door, HEAVY_KEY, Request};

/// The number of numbered keys, which lists and scans visit.
pub const KEY_COUNT: u32 = 16_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Transactions,
    /// Small transactions that take long.
    Scans,
    Lists,
    SmallWrites,
    LargeValues,
    /// Writes of a key that has thousands of watches.
    Watchers,
    Reconnects,
}

impl Kind {
    pub const ALL: [Kind; 7] = {
        use Kind::*;
        [Transactions, Scans, Lists, SmallWrites, LargeValues, Watchers, Reconnects]
    };

    fn doors(self) -> &'static [Door] {
        match self {
            Kind::Scans => &[Door::Native, Door::Etcd],
            Kind::Watchers => &[Door::Etcd],
            _ => &Door::ALL,
        }
    }

    pub fn needs_numbered_keys(self) -> bool {
        matches!(self, Kind::Transactions | Kind::Scans | Kind::Lists)
    }
}

/// A heavy client.
#[derive(Clone, Debug)]
pub struct Neighbour {
    pub kind: Kind,
    pub config: ClientConfig,
    pub pace: Pace,
}

impl Neighbour {
    /// The client connects to one node, or to all of them.
    pub fn random(kind: Kind, rng: &mut Rng, nodes: &[NodeId]) -> Neighbour {
        let door = *rng.pick(kind.doors());
        let put = |value_bytes| Request::Put { key: HEAVY_KEY, value_bytes };
        let (request, pending_count) = match kind {
            Kind::Transactions => {
                let write_count = door.txn_writes_max().min(250 << rng.below(6));
                (Request::Update(0..write_count), 400_000 / write_count as usize)
            }
            Kind::Scans => (Request::Scan, 400),
            Kind::Lists => (Request::List, 20),
            Kind::SmallWrites => (put(64), 1_000 << rng.below(6)),
            Kind::LargeValues => (put(128 << 10), 100),
            Kind::Watchers => (put(64), 1 << rng.below(7)),
            Kind::Reconnects => (put(64), 300),
        };

        let connection_count = match kind {
            Kind::Reconnects => pending_count,
            _ => pending_count.min(*rng.pick(&[1, 10, 100])),
        };
        let pace = match kind {
            Kind::Reconnects => Pace::Reconnect,
            // The etcd door limits the calls of one connection.
            _ => Pace::Closed { depth: (pending_count / connection_count).min(1_000) },
        };

        let nodes = if rng.chance(0.5) { nodes.to_vec() } else { vec![*rng.pick(nodes)] };
        let requests = vec![request];
        let config = ClientConfig { door, machine: 0, nodes, connection_count, requests };
        Neighbour { kind, config, pace }
    }

    /// Many connections to one node send the largest transactions, each one at a time. They complete
    /// so few that they stay new to the node for seconds.
    pub fn batch_job(rng: &mut Rng, nodes: &[NodeId]) -> Neighbour {
        let config = ClientConfig {
            door: Door::ZooKeeper,
            machine: 0,
            nodes: vec![*rng.pick(nodes)],
            connection_count: *rng.pick(&[10, 30, 50]),
            requests: vec![Request::Update(0..8_000)],
        };
        Neighbour { kind: Kind::Transactions, config, pace: Pace::Closed { depth: 1 } }
    }
}

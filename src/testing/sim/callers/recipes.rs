//! Worlds in which ZooKeeper and Consul clients contend for locks with the usual recipes
//! (`--recipes`).

mod consul;
pub mod oracle;
mod zk;

use std::ops::Range;

use quorate_base::{Nanos, Rng};

use super::{ClientConn, FIRST_REMOTE_CLIENT, ProtocolClient};
use crate::net::FIRST_ZK_CLIENT;

const ZK_CONTENDERS: Range<usize> = FIRST_ZK_CLIENT + 4..FIRST_ZK_CLIENT + 8;
const CONSUL_CONTENDERS: Range<usize> = FIRST_REMOTE_CLIENT + 4..FIRST_REMOTE_CLIENT + 8;

/// The client ids of all contenders.
pub fn contender_ids() -> impl Iterator<Item = usize> {
    ZK_CONTENDERS.chain(CONSUL_CONTENDERS)
}

pub fn is_contender(client_id: usize) -> bool {
    contender_ids().any(|id| id == client_id)
}

pub(super) fn new_contender(conn: ClientConn) -> Box<dyn ProtocolClient> {
    match ZK_CONTENDERS.contains(&conn.client_id) {
        true => Box::new(zk::ZkContender::new(conn)),
        false => Box::new(consul::ConsulContender::new(conn)),
    }
}

/// A time up to `limit_ms` after `now`.
fn random_time(rng: &mut Rng, now: Nanos, limit_ms: u64) -> Nanos {
    now.plus(Nanos::from_millis(rng.below(limit_ms)))
}

/// When a contender gives up its attempt. Half of the attempts have no deadline.
fn random_deadline(rng: &mut Rng, now: Nanos) -> Nanos {
    if rng.chance(0.5) { random_time(rng, now, 500) } else { Nanos::MAX }
}

/// When a new holder releases the lock. Some hold it for longer than a typical fault lasts.
fn random_release(rng: &mut Rng, now: Nanos) -> Nanos {
    let limit_ms = if rng.chance(0.05) { 1_000 } else { 30 };
    random_time(rng, now, limit_ms)
}

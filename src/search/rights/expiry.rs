//! A lease and two sessions that their owner has abandoned. The generated clients know their ids, and must not be able to keep
//! them alive.

use std::time::Duration;

use serde_json::json;

use super::fixture::{VAULT, VOLATILE};
use super::owner::{Owner, ZK_TIMEOUT};
use super::state::{Realm, State};
use crate::cluster::Port;

const LEASE_TTL: Duration = Duration::from_secs(4);

/// Consul's shortest TTL is 10 s, and a session lives twice as long.
const SESSION_LIFE: Duration = Duration::from_secs(20);

/// How late an expiry may be. Processes share their machine with other programs.
const SLACK_SIMULATED: Duration = Duration::from_secs(1);
const SLACK_REAL: Duration = Duration::from_secs(5);

/// A key or znode that must disappear with its lease or session.
pub struct Abandoned {
    realm: Realm,
    name: String,
    life: Duration,
    /// When its time started to run.
    since: Duration,
}

impl Abandoned {
    /// `id` must be hard to guess: every user may revoke a lease until it has a key.
    pub fn new(owner: &mut Owner<'_>, realm: Realm, id: u64) -> Result<Abandoned, String> {
        let id = id >> 1;
        let name = format!("{VAULT}/{VOLATILE}-{id:x}");
        let life = match realm {
            Realm::Kv => {
                owner.etcd("lease/grant", json!({ "ID": id.to_string(), "TTL": LEASE_TTL.as_secs() }))?;
                owner.put(&name, id)?;
                LEASE_TTL
            }
            Realm::Catalog => {
                owner.lock(&format!("{VAULT}-{VOLATILE}"), &name, "10s")?;
                SESSION_LIFE
            }
            Realm::Tree => {
                owner.create(&name, true)?;
                owner.hang_up(Port::Zk);
                ZK_TIMEOUT
            }
        };
        let slack = if owner.cluster.is_simulated() { SLACK_SIMULATED } else { SLACK_REAL };
        Ok(Abandoned { realm, name, life: life + slack, since: owner.cluster.now() })
    }

    pub fn realm(&self) -> Realm {
        self.realm
    }

    /// A new leader gives every lease and session its full time again.
    pub fn restart(&mut self, now: Duration) {
        self.since = now;
    }

    /// Whether it has expired in a state that was read after `time`. Fails if it is overdue.
    pub fn has_expired(&self, state: &State, time: Duration) -> Result<bool, String> {
        let Abandoned { realm, name, life, since } = self;
        match state.contains(*realm, name) {
            true if time > *since + *life => Err(format!(
                "a protected lease or session was kept alive: {realm:?} {name} still exists after {:.1?}, the limit is {life:?}",
                time - *since
            )),
            exists => Ok(!exists),
        }
    }
}

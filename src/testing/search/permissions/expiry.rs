//! Checks that an etcd lease, a Consul session and a ZooKeeper session expire after their owner has
//! abandoned them. The generated clients know their ids, but must not be able to keep them alive.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::owner::{Owner, ZK_TIMEOUT};
use super::roles::{PRIVATE_ZONE, VOLATILE};
use super::state::{Realm, State};
use crate::cluster::Port;

const LEASE_TTL: Duration = Duration::from_secs(4);

/// The lifetime of the Consul session. Its TTL is 10 s, the minimum that Consul allows, and a
/// session expires after twice its TTL.
const SESSION_TTL: Duration = Duration::from_secs(20);

/// How late an expiry may be in a simulated cluster. `SLACK_REAL` is larger, because real processes
/// share their machine with other programs.
const SLACK_SIMULATED: Duration = Duration::from_secs(1);
const SLACK_REAL: Duration = Duration::from_secs(5);

/// A key or znode that must disappear with its lease or session.
pub struct ExpiringKey {
    pub realm: Realm,
    name: String,
    ttl: Duration,
    /// The time from which the TTL is measured.
    started_at: Duration,
}

impl ExpiringKey {
    /// Creates the key together with its lease or session. `id` becomes part of the key's name, and
    /// is the id of an etcd lease. It must be hard to guess, because any user may revoke a lease
    /// that has no key yet.
    pub fn new(owner: &mut Owner<'_>, realm: Realm, id: u64) -> Result<ExpiringKey> {
        let id = id >> 1;
        let name = format!("{PRIVATE_ZONE}/{VOLATILE}-{id:x}");
        let ttl = match realm {
            Realm::Kv => {
                owner.etcd(
                    "lease/grant",
                    json!({ "ID": id.to_string(), "TTL": LEASE_TTL.as_secs() }),
                )?;
                owner.put(&name, id)?;
                LEASE_TTL
            }
            Realm::Catalog => {
                owner.lock(&format!("{PRIVATE_ZONE}-{VOLATILE}"), &name, "10s")?;
                SESSION_TTL
            }
            Realm::Tree => {
                owner.create(&name, true)?;
                owner.disconnect(Port::Zk);
                ZK_TIMEOUT
            }
        };
        let slack = if owner.cluster.is_simulated() { SLACK_SIMULATED } else { SLACK_REAL };
        Ok(ExpiringKey { realm, name, ttl: ttl + slack, started_at: owner.cluster.now() })
    }

    /// Restarts the TTL, as a new leader does for every lease and session.
    pub fn restart(&mut self, now: Duration) {
        self.started_at = now;
    }

    /// Whether the key is absent from `state`. `read_at` is a time before the caller began to read
    /// `state`. Fails if the key still exists although it should have expired by then.
    pub fn has_expired(&self, state: &State, read_at: Duration) -> Result<bool> {
        let ExpiringKey { realm, name, ttl, started_at } = self;
        let exists = state.contains(*realm, name);
        let age = read_at.saturating_sub(*started_at);
        ensure!(
            !exists || age <= *ttl,
            "a protected lease or session was kept alive: {realm:?} {name} still exists after \
             {age:.1?}, the limit is {ttl:?}"
        );
        Ok(!exists)
    }
}

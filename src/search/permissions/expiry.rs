//! A lease and two sessions that their owner has abandoned. The generated clients know their ids, and must not be able to keep
//! them alive.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::owner::{Owner, ZK_TIMEOUT};
use super::roles::{PRIVATE_ZONE, VOLATILE};
use super::state::{Realm, State};
use crate::cluster::Port;

const LEASE_TTL: Duration = Duration::from_secs(4);

/// Consul's minimum TTL is 10 s, and a session expires after twice its TTL.
const SESSION_TTL: Duration = Duration::from_secs(20);

/// The tolerated delay of an expiry. The tolerance is larger for real processes, because they share their machine with other
/// programs.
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
    /// Creates the key with its lease or session. `id` must be hard to guess, because any user may revoke a lease that has no key
    /// yet.
    pub fn new(owner: &mut Owner<'_>, realm: Realm, id: u64) -> Result<ExpiringKey> {
        let id = id >> 1;
        let name = format!("{PRIVATE_ZONE}/{VOLATILE}-{id:x}");
        let ttl = match realm {
            Realm::Kv => {
                owner.etcd("lease/grant", json!({ "ID": id.to_string(), "TTL": LEASE_TTL.as_secs() }))?;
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

    /// Whether the key is absent from `state`. The caller must have read `state` at or after `read_at`. Fails if the key still
    /// exists although its expiry was overdue at `read_at`.
    pub fn has_expired(&self, state: &State, read_at: Duration) -> Result<bool> {
        let ExpiringKey { realm, name, ttl, started_at } = self;
        let (exists, age) = (state.contains(*realm, name), read_at.saturating_sub(*started_at));
        ensure!(
            !exists || age <= *ttl,
            "a protected lease or session was kept alive: {realm:?} {name} still exists after {age:.1?}, the limit is {ttl:?}"
        );
        Ok(!exists)
    }
}

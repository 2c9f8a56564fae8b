//! The state that the sessions of one edge share.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::door::ConnectionCounts;
use quorate_base::Epoch;
use quorate_kv::watch::Watches;

use crate::door::config::Config;
use crate::door::metrics::EdgeMetrics;
use crate::door::state::recipe::{KeyWrite, OrphanedKey};
use crate::door::state::relays::Relays;
use crate::door::state::renewals::RenewalBatcher;
use crate::door::state::users::{TokenCache, UserNames};
use crate::door::state::v2_waiters::V2Waiters;

/// The etcd door on one edge. It holds the state that the edge's sessions share.
pub struct Etcd {
    pub(crate) config: Arc<Config>,
    pub(crate) connection_counts: Arc<ConnectionCounts>,
    pub(crate) watches: Watches,
    pub(crate) v2_waiters: V2Waiters,
    pub(crate) renewals: RenewalBatcher,
    pub(crate) tokens: TokenCache,
    pub(crate) user_names: UserNames,
    /// Pending writes of lock and election keys, by id.
    pub(crate) key_writes: BTreeMap<u32, KeyWrite>,
    pub(crate) last_key_write_id: u32,
    pub(crate) relays: Relays,
    /// Lock and election keys to delete because their calls have ended.
    pub(crate) orphaned_keys: Vec<OrphanedKey>,
    /// Whether this edge has proposed the node's name and client URLs since it started.
    pub(crate) has_announced: bool,
    pub(crate) metrics: Arc<EdgeMetrics>,
    /// The epoch of the last leader change that `metrics` has counted.
    pub(crate) epoch: Epoch,
}

impl Etcd {
    pub fn new(
        edge_index: u8,
        config: Arc<Config>,
        connection_counts: Arc<ConnectionCounts>,
    ) -> Etcd {
        Etcd {
            tokens: TokenCache::default(),
            user_names: UserNames::default(),
            key_writes: BTreeMap::new(),
            last_key_write_id: 0,
            relays: Relays::new(edge_index, config.mover.clone(), config.forward_budget.clone()),
            orphaned_keys: Vec::new(),
            config,
            connection_counts,
            watches: Watches::default(),
            v2_waiters: V2Waiters::default(),
            renewals: RenewalBatcher::default(),
            has_announced: false,
            metrics: Arc::default(),
            epoch: Epoch(0),
        }
    }

    /// The counters for the metrics page. Any thread may read them.
    pub fn metrics(&self) -> Arc<EdgeMetrics> {
        self.metrics.clone()
    }
}

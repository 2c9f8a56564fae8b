//! The state that the sessions of one edge lane share.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_base::Epoch;
use quorate_door::Addresses;
use quorate_door::watch::Watches;

use crate::config::Config;
use crate::metrics::Counts;
use crate::passwords::Passwords;
use crate::state::recipe::{Entry, Leftover};
use crate::state::relays::Relays;
use crate::state::renewals::Renewals;
use crate::state::users::TokenCache;
use crate::state::waits::Waits;

/// The etcd door on one edge lane: the state that its sessions share.
pub struct Etcd {
    pub(crate) config: Arc<Config>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) watches: Watches,
    pub(crate) waits: Waits,
    pub(crate) renewals: Renewals,
    pub(crate) tokens: TokenCache,
    pub(crate) passwords: Arc<Passwords>,
    /// Pending writes of lock and election keys, by number, and the last number.
    pub(crate) entries: BTreeMap<u32, Entry>,
    pub(crate) entered: u32,
    pub(crate) relays: Relays,
    /// Lock and election keys to delete because their connections have closed.
    pub(crate) leftovers: Vec<Leftover>,
    pub(crate) lane: u8,
    pub(crate) announced: bool,
    pub(crate) counts: Arc<Counts>,
    /// The epoch of the last leader change recorded in `counts`.
    pub(crate) epoch: Epoch,
}

impl Etcd {
    pub fn new(lane: u8, config: Arc<Config>, addresses: Arc<Addresses>, passwords: Arc<Passwords>) -> Etcd {
        Etcd {
            lane,
            passwords,
            tokens: TokenCache::default(),
            entries: BTreeMap::new(),
            entered: 0,
            relays: Relays::new(lane, config.exchange.clone(), config.forwarded.clone()),
            leftovers: Vec::new(),
            config,
            addresses,
            watches: Watches::default(),
            waits: Waits::default(),
            renewals: Renewals::default(),
            announced: false,
            counts: Arc::default(),
            epoch: Epoch(0),
        }
    }

    /// The counters for the metrics page. Any thread may read them.
    pub fn counts(&self) -> Arc<Counts> {
        self.counts.clone()
    }
}

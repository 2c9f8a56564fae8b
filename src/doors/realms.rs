//! The list of realms. A node always has all of them, even if a door is closed, because a command
//! of an unknown realm halts it.

use quorate_api::{Realms, register};
use quorate_base::Nanos;
use quorate_consul::realm::Catalog;
use quorate_etcd::v2::V2;
use quorate_kv::Kv;
use quorate_zookeeper::realm::{REAP_INTERVAL_DEFAULT, Tree};

/// One node's settings for its realms. They are not replicated.
#[derive(Clone, Copy, Debug)]
pub struct RealmSettings {
    pub kv: quorate_kv::Settings,
    /// How often the leader looks for containers and TTL znodes that are due for removal.
    pub reap_interval: Nanos,
}

impl Default for RealmSettings {
    fn default() -> RealmSettings {
        RealmSettings { kv: Default::default(), reap_interval: REAP_INTERVAL_DEFAULT }
    }
}

impl RealmSettings {
    pub fn realms(self) -> Realms {
        Realms::new([
            Kv::spec(self.kv),
            Tree::spec(self.reap_interval),
            Catalog::spec(),
            V2::spec(),
            register::spec(),
        ])
    }
}

/// The realms with their default settings.
pub fn realms() -> Realms {
    RealmSettings::default().realms()
}

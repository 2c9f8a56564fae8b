//! The list of all protocols, for tests and benchmarks.

use std::sync::LazyLock;

use quorate_api::{Protocols, Realms};

/// The protocols, in the order in which the server lists them.
pub fn protocols() -> Protocols {
    Protocols::new()
        .with::<quorate_native::Native>()
        .with::<quorate_zookeeper::ZooKeeper>()
        .with::<quorate_etcd::Etcd>()
        .with::<quorate_consul::Consul>()
        .with::<quorate_consul::Dns>()
}

/// The realms of these protocols, with their default settings.
pub fn realms() -> Realms {
    static REALMS: LazyLock<Realms> = LazyLock::new(|| protocols().realms());
    REALMS.clone()
}

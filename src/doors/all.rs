//! The list of doors, with each door's module and type. No other code enumerates the doors.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::keys::{ConfigError, config_error};
use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{ConnId, Identity, Index, Nanos, Origin, Permission};
use quorate_observe::MetricsWriter;
use quorate_tables::RealmId;

use super::browse::Browser;
use super::{
    ClientInfo, Consumed, Cx, Door, ListenerSpec, Outcome, ReadResult, SessionAccess, Usage,
};
use super::{
    HasDoorId, Host, ListenAddresses, NodeMetrics, NodeSettings, NodeState, Page, Server, Worker,
};

macro_rules! doors {
    ($($name:ident $Door:ident;)* #[cfg(test)] $($test_doors:tt)*) => {
        #[cfg(not(test))]
        dispatch! { $($name $Door;)* }
        #[cfg(not(test))]
        servers! { $($name $Door;)* }
        #[cfg(test)]
        dispatch! { $($name $Door;)* $($test_doors)* }
        #[cfg(test)]
        servers! { $($name $Door;)* $($test_doors)* }
    };
}

doors! {
    native Native;
    zk Zk;
    etcd Etcd;
    consul Consul;
    consul_dns Dns;
    #[cfg(test)]
    memcached Memcached;
}

impl Configs {
    /// Passes the node's admin token to the doors that have operator-only endpoints.
    pub fn accept_admin_token(&self, token: &str) {
        self.consul.secrets.admin.set(token);
    }
}

/// The description of a door's listener. `None` for the peer listener.
pub fn listener(listener: Listener) -> Option<&'static ListenerSpec> {
    listeners().find(|(candidate, _)| *candidate == listener).map(|(_, spec)| spec)
}

/// Unwraps the door of a session. The door must exist, because it opened the session.
fn expect_door<D>(door: &mut Option<D>) -> &mut D {
    door.as_mut().expect("a session has its door")
}

/// Downcasts an `AnySession` to one door's session type.
pub trait DowncastSession: HasDoorId + Sized {
    /// Returns `None` if the session belongs to another door.
    fn downcast(session: &mut AnySession) -> Option<&mut Self>;
}

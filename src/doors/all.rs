//! The list of doors, with each door's module and type. No other code enumerates the doors.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::keys::{BadConfig, bad};
use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{ConnId, Identity, Index, Nanos, Origin, Right};
use quorate_observe::Text;
use quorate_state::RealmId;

use super::browse::Browser;
use super::{Answer, Client, Crowd, Cx, Door, ListenerSpec, Outcome, Taken, Usage};
use super::{Counted, Host, NodeKeys, Numbered, Page, Places, Seen, Server, Worker};

macro_rules! doors {
    ($($folder:ident $Door:ident;)* #[cfg(test)] $($toy:tt)*) => {
        #[cfg(not(test))]
        lanes! { $($folder $Door;)* }
        #[cfg(not(test))]
        servers! { $($folder $Door;)* }
        #[cfg(test)]
        lanes! { $($folder $Door;)* $($toy)* }
        #[cfg(test)]
        servers! { $($folder $Door;)* $($toy)* }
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
    /// Passes the node's admin token to the doors that have requests for its operators.
    pub fn accept_admin_token(&self, token: &str) {
        self.consul.secrets.admin.set(token);
    }
}

/// The description of a door's listener. `None` for the peer listener.
pub fn listener(at: Listener) -> Option<&'static ListenerSpec> {
    listeners().find(|(one, _)| *one == at).map(|(_, spec)| spec)
}

/// Unwraps a session's door, which must exist because it opened the session.
fn its<D>(door: &mut Option<D>) -> &mut D {
    door.as_mut().expect("a session has its door")
}

/// Downcasts an `AnySession` to one door's session type.
pub trait OneOf: Numbered + Sized {
    /// Returns `None` if the session belongs to another door.
    fn of(any: &mut AnySession) -> Option<&mut Self>;
}

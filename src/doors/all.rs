//! The list of doors: a line for each, with its folder and its type. Nothing else in the house names them all.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::keys::{BadConfig, bad};
use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{ConnId, Identity, Index, Nanos, Origin, Right};
use quorate_observe::Text;
use quorate_state::RealmId;

use super::browse::Browser;
use super::{Answer, Client, Crowd, Cx, Door, ListenerSpec, Outcome, Taken};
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

/// What its door says of a listener. `None`: it is no door's, but the other nodes'.
pub fn listener(at: Listener) -> Option<&'static ListenerSpec> {
    listeners().find(|(one, _)| *one == at).map(|(_, spec)| spec)
}

/// The door of a session: it was opened there.
fn its<D>(door: &mut Option<D>) -> &mut D {
    door.as_mut().expect("a session has its door")
}

/// A session of one door among those of all.
pub trait OneOf: Numbered + Sized {
    /// `None`: it is another door's.
    fn of(any: &mut AnySession) -> Option<&mut Self>;
}

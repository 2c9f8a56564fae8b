//! Sessions and leases that an operator can end. This uses the same log command that their client would send.

use quorate_realms::catalog::ops::Op as Entry;
use quorate_realms::catalog::records::Id;
use quorate_realms::catalog::rights::By;
use quorate_realms::catalog::{self, uuid};
use quorate_realms::kv::ops::{self, Op};
use quorate_realms::tree;
use quorate_state::RealmId;

use super::Picture;
use crate::Write;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mortal {
    /// A ZooKeeper session.
    Session(u64),
    Lease(u64),
    /// A Consul session.
    Holder(Id),
}

impl Mortal {
    /// Parses a session id: a UUID for Consul, a hexadecimal number for ZooKeeper.
    pub fn session(id: &str) -> Option<Mortal> {
        let digits: String = id.chars().filter(|sign| *sign != '-').collect();
        match id.len() {
            36 => u128::from_str_radix(&digits, 16).ok().map(|id| Mortal::Holder(id.to_be_bytes())),
            _ => u64::from_str_radix(id, 16).ok().map(Mortal::Session),
        }
    }

    pub fn lease(id: &str) -> Option<Mortal> {
        u64::from_str_radix(id, 16).ok().map(Mortal::Lease)
    }

    /// The command that ends this session or lease, and its payload.
    pub fn end(&self) -> (Write, Vec<u8>) {
        let write = |realm, kind| Write { realm, kind, feature: 0, principal: 0, session: 0, request: 0 };
        match *self {
            Mortal::Session(id) => {
                (Write { session: id, ..write(RealmId::Tree, tree::ops::kind::CLOSE_SESSION) }, Vec::new())
            }
            Mortal::Lease(lease) => {
                let write = Write { principal: ops::ITSELF, ..write(RealmId::Kv, ops::WRITE) };
                (write, Op::Revoke { lease }.encode())
            }
            Mortal::Holder(id) => {
                let mut payload = vec![0];
                By::write(None, &mut payload);
                Entry::End(id).write(&mut payload);
                let write = write(RealmId::Catalog, catalog::ops::WRITE);
                (Write { feature: catalog::LEVEL, ..write }, payload)
            }
        }
    }
}

impl std::fmt::Display for Mortal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Mortal::Session(id) => write!(f, "session {id:x}"),
            Mortal::Lease(id) => write!(f, "lease {id:x}"),
            Mortal::Holder(id) => write!(f, "session {}", uuid(id)),
        }
    }
}

impl Picture {
    pub fn has(&self, mortal: &Mortal) -> bool {
        match mortal {
            Mortal::Session(id) => self.tree.session(*id).is_some(),
            Mortal::Lease(id) => self.keys.has_lease(*id),
            Mortal::Holder(id) => self.catalog.session(id).is_some(),
        }
    }
}

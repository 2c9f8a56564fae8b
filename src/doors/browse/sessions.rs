//! Sessions and leases that an operator can close. The server closes them with the same command
//! that their client would send.

use quorate_consul::realm::ops::Op as CatalogOp;
use quorate_consul::realm::permissions::Caller;
use quorate_consul::realm::records::Id;
use quorate_consul::realm::{self as catalog, Catalog, format_uuid};
use quorate_kv::Kv;
use quorate_kv::ops::{self, Op};
use quorate_zookeeper::realm::{self as tree, Tree};

use super::StateView;
use crate::WriteHeader;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionRef {
    ZkSession(u64),
    Lease(u64),
    ConsulSession(Id),
}

impl SessionRef {
    /// Parses a session id: a UUID for Consul, a hexadecimal number for ZooKeeper.
    pub fn parse_session(id: &str) -> Option<SessionRef> {
        let digits: String = id.chars().filter(|c| *c != '-').collect();
        match id.len() {
            36 => u128::from_str_radix(&digits, 16)
                .ok()
                .map(|id| SessionRef::ConsulSession(id.to_be_bytes())),
            _ => u64::from_str_radix(id, 16).ok().map(SessionRef::ZkSession),
        }
    }

    pub fn parse_lease(id: &str) -> Option<SessionRef> {
        u64::from_str_radix(id, 16).ok().map(SessionRef::Lease)
    }

    /// Returns the header and the payload of the command that ends this session or lease.
    pub fn close_command(&self) -> (WriteHeader, Vec<u8>) {
        match *self {
            SessionRef::ZkSession(session) => (
                WriteHeader {
                    session,
                    ..WriteHeader::new(Tree::ID, tree::ops::kind::CLOSE_SESSION)
                },
                Vec::new(),
            ),
            SessionRef::Lease(lease) => {
                let header = WriteHeader {
                    principal: ops::INTERNAL_USER,
                    ..WriteHeader::new(Kv::ID, ops::WRITE)
                };
                (header, Op::Revoke { lease }.encode())
            }
            SessionRef::ConsulSession(id) => {
                let mut payload = vec![0];
                Caller::write(None, &mut payload);
                CatalogOp::DestroySession(id).write(&mut payload);
                (WriteHeader::new(Catalog::ID, catalog::ops::WRITE), payload)
            }
        }
    }
}

impl std::fmt::Display for SessionRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SessionRef::ZkSession(id) => write!(f, "session {id:x}"),
            SessionRef::Lease(id) => write!(f, "lease {id:x}"),
            SessionRef::ConsulSession(id) => write!(f, "session {}", format_uuid(id)),
        }
    }
}

impl StateView {
    pub fn contains(&self, session_ref: &SessionRef) -> bool {
        match session_ref {
            SessionRef::ZkSession(id) => self.tree.session(*id).is_some(),
            SessionRef::Lease(id) => self.keys.has_lease(*id),
            SessionRef::ConsulSession(id) => self.catalog.session(id).is_some(),
        }
    }
}

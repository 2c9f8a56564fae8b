//! The dashboard's pages of keys, leases and locks.

mod keys;
mod kubernetes;
mod leases;

use std::sync::Arc;

use quorate_api::Machine;
use quorate_api::browse::{LockList, PageQuery, RealmBrowser, RealmPages, SessionRef};
use quorate_api::door::WriteHeader;
use serde_json::Value;

use crate::realm::ops::{self, Op};
use crate::realm::{Kv, ReadView};

pub struct KvBrowser;

impl RealmBrowser for KvBrowser {
    fn page_names(&self) -> &'static [&'static str] {
        &["keys", "key", "history", "leases", "keys-queue"]
    }

    fn capture(&self, machine: &Machine) -> Box<dyn RealmPages> {
        Box::new(KvPages { keys: machine.realm::<Kv>().read_view() })
    }

    fn parse_lease(&self, id: &str) -> Option<SessionRef> {
        let lease = u64::from_str_radix(id, 16).ok()?;
        let header = WriteHeader::new(Kv::ID, ops::WRITE);
        Some(SessionRef {
            id: lease.into(),
            name: format!("lease {lease:x}"),
            close_header: WriteHeader { principal: ops::INTERNAL_USER, ..header },
            close_payload: Op::Revoke { lease }.encode(),
        })
    }
}

struct KvPages {
    keys: Arc<ReadView>,
}

impl RealmPages for KvPages {
    fn render(&self, page: &str, query: &PageQuery) -> Option<Value> {
        match page {
            "keys" => Some(keys::list(&self.keys, query)),
            "key" => keys::get(&self.keys, query),
            "history" => keys::history(&self.keys, query),
            "leases" => Some(leases::list(&self.keys)),
            "keys-queue" => Some(leases::lock_queue(&self.keys, &query.target)),
            _ => None,
        }
    }

    fn list_locks(&self, locks: &mut LockList) {
        locks.add_queues("keys", &leases::find_locks(&self.keys));
    }

    fn contains(&self, lease: &SessionRef) -> bool {
        lease.realm() == Kv::ID && self.keys.has_lease(lease.id as u64)
    }
}

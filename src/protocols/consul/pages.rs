//! The dashboard's pages of services, keys and locks.

mod catalog;

use std::ops::Bound;
use std::sync::Arc;

use quorate_api::Machine;
use quorate_api::browse::{LockList, PageQuery, ROWS_MAX, RealmBrowser, RealmPages, SessionRef};
use quorate_api::door::WriteHeader;
use serde_json::Value;

use crate::realm::ops::{self, Op};
use crate::realm::permissions::Caller;
use crate::realm::tables::TableId;
use crate::realm::{Catalog, QUERY_STATE, State, format_uuid};

/// The length of a UUID with its hyphens.
const UUID_LEN: usize = 36;

pub struct CatalogBrowser;

impl RealmBrowser for CatalogBrowser {
    fn page_names(&self) -> &'static [&'static str] {
        &["services", "service", "entries", "entry"]
    }

    fn capture(&self, machine: &Machine) -> Box<dyn RealmPages> {
        Box::new(CatalogPages { state: machine.realm::<Catalog>().view(&[QUERY_STATE]) })
    }

    fn parse_session(&self, uuid: &str) -> Option<SessionRef> {
        if uuid.len() != UUID_LEN {
            return None;
        }
        let id = u128::from_str_radix(&uuid.replace('-', ""), 16).ok()?;

        let mut close_payload = vec![0];
        Caller::write(None, &mut close_payload);
        Op::DestroySession(id.to_be_bytes()).write(&mut close_payload);

        Some(SessionRef {
            id,
            name: format!("session {}", format_uuid(&id.to_be_bytes())),
            close_header: WriteHeader::new(Catalog::ID, ops::WRITE),
            close_payload,
        })
    }
}

struct CatalogPages {
    state: Arc<State>,
}

impl RealmPages for CatalogPages {
    fn render(&self, page: &str, query: &PageQuery) -> Option<Value> {
        match page {
            "services" => Some(catalog::services(&self.state, query)),
            "service" => catalog::instances(&self.state, query),
            "entries" => Some(catalog::entries(&self.state.view(), query)),
            "entry" => catalog::entry(&self.state.view(), query),
            _ => None,
        }
    }

    /// Lists the keys that sessions hold. Their waiters are unknown.
    fn list_locks(&self, locks: &mut LockList) {
        let records = self.state.table(TableId::SessionLocks).ascend(Bound::Unbounded);
        for (lock_key, _) in records.take(ROWS_MAX) {
            let lock_key = lock_key.to_vec();
            if let Some((session, key)) = lock_key.split_first_chunk::<16>() {
                locks.add("entries", key, format_uuid(session), 0);
            }
        }
    }

    fn contains(&self, session: &SessionRef) -> bool {
        session.realm() == Catalog::ID && self.state.session(&session.id.to_be_bytes()).is_some()
    }
}

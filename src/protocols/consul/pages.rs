//! The dashboard's pages of services, keys and locks.

mod catalog;

use std::ops::Bound;
use std::sync::Arc;

use quorate_api::browse::{
    LockList, PageQuery, PageResult, ROWS_MAX, RealmBrowser, RealmPages, SessionRef,
};
use quorate_api::door::WriteHeader;
use quorate_api::{Machine, ReadError};
use quorate_base::meter::Meter;
use quorate_tables::access::Cursor;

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
    fn render(&self, page: &str, query: &PageQuery, meter: &Meter) -> PageResult {
        let state = self.state.view();
        let state = state.read_waiting(meter);
        match page {
            "services" => catalog::services(state, query).map(Some),
            "service" => catalog::instances(state, query),
            "entries" => catalog::entries(state, query).map(Some),
            "entry" => catalog::entry(state, query),
            _ => Ok(None),
        }
    }

    /// Lists the keys that sessions hold. Their waiters are unknown.
    fn list_locks(&self, locks: &mut LockList, meter: &Meter) -> Result<(), ReadError> {
        let state = self.state.read(meter);
        let mut records = state.scan_from(TableId::SessionLocks, Vec::new(), Bound::Unbounded)?;
        for _ in 0..ROWS_MAX {
            let Some((lock_key, _)) = records.try_next()? else { break };
            if let Some((session, key)) = lock_key.split_first_chunk::<16>() {
                locks.add("entries", key, format_uuid(session), 0);
            }
        }
        Ok(())
    }

    fn contains(&self, session: &SessionRef, meter: &Meter) -> bool {
        session.realm() == Catalog::ID
            && self.state.read(meter).session(&session.id.to_be_bytes()).is_some()
    }
}

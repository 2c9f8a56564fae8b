//! The dashboard's pages of znodes, sessions and locks.

mod ephemerals;
mod sessions;
mod znodes;

use std::sync::Arc;

use ephemerals::{EphemeralScan, EphemeralScanner};
use quorate_api::browse::{
    LOCKS_PAGE, LockList, PageQuery, PageResult, RealmBrowser, RealmPages, SessionRef,
};
use quorate_api::door::WriteHeader;
use quorate_api::{Machine, Meter, ReadError};

use crate::realm::ops::kind;
use crate::realm::{ReadView, Tree};

/// The pages that need a scan of the ephemeral znodes.
const EPHEMERAL_PAGES: [&str; 2] = ["sessions", LOCKS_PAGE];

#[derive(Default)]
pub struct TreeBrowser {
    scanner: EphemeralScanner,
}

impl RealmBrowser for TreeBrowser {
    fn page_names(&self) -> &'static [&'static str] {
        &["znode", "znodes", "sessions", "znodes-queue"]
    }

    fn on_request(&self, page: &str) {
        if EPHEMERAL_PAGES.contains(&page) {
            self.scanner.request();
        }
    }

    fn poll(&self, machine: &Machine, meter: &Meter) -> bool {
        self.scanner.poll(machine.realm::<Tree>(), meter)
    }

    fn capture(&self, machine: &Machine) -> Box<dyn RealmPages> {
        let tree = machine.realm::<Tree>().admin_view();
        Box::new(TreePages { tree, ephemerals: self.scanner.take() })
    }

    fn parse_session(&self, id: &str) -> Option<SessionRef> {
        let session = u64::from_str_radix(id, 16).ok()?;
        let header = WriteHeader::new(Tree::ID, kind::CLOSE_SESSION);
        Some(SessionRef {
            id: session.into(),
            name: format!("session {session:x}"),
            close_header: WriteHeader { session, ..header },
            close_payload: Vec::new(),
        })
    }
}

struct TreePages {
    tree: ReadView,
    /// Only the pages in `EPHEMERAL_PAGES` request a scan.
    ephemerals: Option<Arc<EphemeralScan>>,
}

impl RealmPages for TreePages {
    fn render(&self, page: &str, query: &PageQuery, meter: &Meter) -> PageResult {
        match page {
            "znode" => znodes::node(&self.tree, query, meter),
            "znodes" => znodes::children(&self.tree, query, meter),
            "sessions" => self
                .ephemerals
                .as_ref()
                .map(|scan| sessions::list(&self.tree, scan, meter))
                .transpose(),
            "znodes-queue" => sessions::lock_queue(&self.tree, &query.target, meter).map(Some),
            _ => Ok(None),
        }
    }

    fn is_complete_for(&self, page: &str) -> bool {
        self.ephemerals.is_some() || !EPHEMERAL_PAGES.contains(&page)
    }

    fn list_locks(&self, locks: &mut LockList, _: &Meter) -> Result<(), ReadError> {
        if let Some(scan) = &self.ephemerals {
            locks.add_queues("znodes", &scan.queues);
        }
        Ok(())
    }

    fn contains(&self, session: &SessionRef, meter: &Meter) -> bool {
        session.realm() == Tree::ID && self.tree.session(session.id as u64, meter).is_some()
    }
}

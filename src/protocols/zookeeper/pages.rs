//! The dashboard's pages of znodes, sessions and locks.

mod ephemerals;
mod sessions;
mod znodes;

use std::sync::Arc;

use ephemerals::{EphemeralScan, EphemeralScanner};
use quorate_api::Machine;
use quorate_api::browse::{LOCKS_PAGE, LockList, PageQuery, RealmBrowser, RealmPages, SessionRef};
use quorate_api::door::WriteHeader;
use serde_json::Value;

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

    fn poll(&self, machine: &Machine) -> bool {
        self.scanner.poll(machine.realm::<Tree>())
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
    fn render(&self, page: &str, query: &PageQuery) -> Option<Value> {
        match page {
            "znode" => znodes::node(&self.tree, query),
            "znodes" => znodes::children(&self.tree, query),
            "sessions" => Some(sessions::list(&self.tree, self.ephemerals.as_deref()?)),
            "znodes-queue" => Some(sessions::lock_queue(&self.tree, &query.target)),
            _ => None,
        }
    }

    fn is_complete_for(&self, page: &str) -> bool {
        self.ephemerals.is_some() || !EPHEMERAL_PAGES.contains(&page)
    }

    fn list_locks(&self, locks: &mut LockList) {
        if let Some(scan) = &self.ephemerals {
            locks.add_queues("znodes", &scan.queues);
        }
    }

    fn contains(&self, session: &SessionRef) -> bool {
        session.realm() == Tree::ID && self.tree.session(session.id as u64).is_some()
    }
}

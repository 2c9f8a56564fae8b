//! The dashboard's data pages, on which operators with full read access browse the state of all
//! realms. A protocol provides the pages of its realm through a [`RealmBrowser`].
//!
//! The admin thread builds each page from a read view of the state, so clients are not delayed. A
//! page has a limited number of rows and a cursor for the next page.
//!
//! Keys and values are arbitrary bytes. JSON responses map each byte to the character with the same
//! code, and requests use percent-encoding.

mod locks;
mod page;
mod top;

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

pub use locks::{LOCKS_PAGE, LockList, LockQueues, queue_json};
pub use page::{
    PageQuery, PageSize, ROWS_MAX, VISITS_MAX, page_json, percent_decode, to_latin1, value_json,
};
use quorate_base::meter::{CancelFlag, Meter, TURN_MEMORY};
use quorate_base::work::TURN_BUDGET;
use quorate_tables::RealmId;
use quorate_tables::access::ReadError;
use serde_json::Value;
pub use top::TopN;

use crate::door::WriteHeader;
use crate::machine::Machine;

/// A page, or `None` if the page or the requested item does not exist.
pub type PageResult = Result<Option<Value>, ReadError>;

/// Captures the views of one realm.
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait RealmBrowser: Send + Sync {
    /// The names of the realm's pages. They must be unique among all realms.
    fn page_names(&self) -> &'static [&'static str];

    /// Called on the admin thread before a view for `page` is captured.
    fn on_request(&self, page: &str) {}

    /// Does a slice of the work that `on_request` has started. Returns false while the work is
    /// unfinished. Called after every turn of the apply stage, so it must be fast.
    fn poll(&self, machine: &Machine, meter: &Meter) -> bool {
        true
    }

    /// Captures a view on the apply stage's thread.
    fn capture(&self, machine: &Machine) -> Box<dyn RealmPages>;

    /// Parses the id of a session of this realm.
    fn parse_session(&self, id: &str) -> Option<SessionRef> {
        None
    }

    /// Parses the id of a lease of this realm.
    fn parse_lease(&self, id: &str) -> Option<SessionRef> {
        None
    }
}

/// A read view of one realm, from which the admin thread builds pages.
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait RealmPages: Send + Sync {
    /// Builds the named page. Returns `None` if the realm has no such page or item.
    fn render(&self, page: &str, query: &PageQuery, meter: &Meter) -> PageResult;

    /// Whether the view has all that `page` needs from this realm. The view may have been captured
    /// for another page.
    fn is_complete_for(&self, page: &str) -> bool {
        true
    }

    /// Adds the realm's locks to the page `LOCKS_PAGE`.
    fn list_locks(&self, locks: &mut LockList, meter: &Meter) -> Result<(), ReadError> {
        Ok(())
    }

    /// Whether the session or lease exists in this realm.
    fn contains(&self, session: &SessionRef, meter: &Meter) -> bool {
        false
    }
}

/// A session or lease that an operator can close.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionRef {
    pub id: u128,
    /// How messages refer to the session, such as `lease 1f`.
    pub name: String,
    /// The command that ends the session. It is the one that its client would send.
    pub close_header: WriteHeader,
    pub close_payload: Vec<u8>,
}

impl SessionRef {
    pub fn realm(&self) -> RealmId {
        self.close_header.realm
    }

    /// Returns the header and the payload of the command that ends this session or lease.
    pub fn close_command(&self) -> (WriteHeader, Vec<u8>) {
        (self.close_header, self.close_payload.clone())
    }
}

impl fmt::Display for SessionRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// A copy-on-write view of the state. The view is cheap to create, but while it exists, writes must
/// copy each table leaf that they change.
pub struct StateView {
    realms: Vec<Box<dyn RealmPages>>,
}

impl StateView {
    /// Builds the named page. Returns `None` if the page or the requested item does not exist.
    pub fn render(&self, page: &str, query: &str) -> PageResult {
        let Some(query) = PageQuery::parse(query) else { return Ok(None) };
        let meter = Meter::for_job(TURN_MEMORY, CancelFlag::default());
        if page != LOCKS_PAGE {
            let mut realms = self.realms.iter();
            return realms
                .find_map(|realm| realm.render(page, &query, &meter).transpose())
                .transpose();
        }

        let mut locks = LockList::default();
        self.realms.iter().try_for_each(|realm| realm.list_locks(&mut locks, &meter))?;
        Ok(Some(locks.into_json()))
    }

    pub fn contains(&self, session: &SessionRef) -> bool {
        self.realms.iter().any(|realm| realm.contains(session, &Meter::unlimited()))
    }

    fn is_complete_for(&self, page: &str) -> bool {
        self.realms.iter().all(|realm| realm.is_complete_for(page))
    }
}

/// Passes read views of the state from the apply stage's thread to the admin thread.
pub struct Browser {
    realms: Vec<Box<dyn RealmBrowser>>,
    /// The id of the latest request for a view.
    last_request_id: AtomicU64,
    latest: Mutex<Capture>,
}

#[derive(Default)]
struct Capture {
    /// The id of the request that the newest view satisfies.
    request_id: u64,
    /// That view, until a caller takes it.
    view: Option<StateView>,
}

impl Browser {
    pub(crate) fn new(realms: impl Iterator<Item = Box<dyn RealmBrowser>>) -> Browser {
        Browser {
            realms: realms.collect(),
            last_request_id: AtomicU64::new(0),
            latest: Mutex::default(),
        }
    }

    /// The names of all pages.
    pub fn page_names(&self) -> impl Iterator<Item = &'static str> {
        self.realms.iter().flat_map(|realm| realm.page_names()).copied().chain([LOCKS_PAGE])
    }

    pub fn parse_session(&self, id: &str) -> Option<SessionRef> {
        self.realms.iter().find_map(|realm| realm.parse_session(id))
    }

    pub fn parse_lease(&self, id: &str) -> Option<SessionRef> {
        self.realms.iter().find_map(|realm| realm.parse_lease(id))
    }

    /// Captures a view if one was requested. This method runs after every turn of the apply stage,
    /// so it must be fast.
    pub fn observe(&self, machine: &Machine) {
        let request_id = self.last_request_id.load(Ordering::Acquire);
        let meter = Meter::for_turn(TURN_BUDGET);
        if self.realms.iter().all(|realm| realm.poll(machine, &meter))
            && let Ok(mut latest) = self.latest.try_lock()
            && latest.request_id != request_id
            && !machine.is_partially_applied()
        {
            let realms = self.realms.iter().map(|realm| realm.capture(machine)).collect();
            *latest = Capture { request_id, view: Some(StateView { realms }) };
        }
    }

    /// Requests a view for `page` and returns the request id. The caller must wake the apply
    /// stage's thread.
    pub fn request_view(&self, page: &str) -> u64 {
        self.realms.iter().for_each(|realm| realm.on_request(page));
        self.last_request_id.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Takes the requested view, or returns `None` if it is not ready. If another caller has taken
    /// the view, requests a new one and updates `request_id`.
    pub fn take_view(&self, page: &str, request_id: &mut u64) -> Option<StateView> {
        let mut latest = self.latest.lock().expect("the lock is not poisoned");
        if latest.request_id < *request_id {
            return None;
        }

        // Do not keep a copy of the view, because writes must copy table leaves for as long as it
        // exists.
        let view = latest.view.take().filter(|view| view.is_complete_for(page));
        if view.is_none() {
            *request_id = self.request_view(page);
        }
        view
    }
}

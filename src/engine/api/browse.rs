//! The dashboard's data pages, on which operators with full read access browse the state of all
//! realms.
//!
//! The admin thread builds each page from a read view of the state, so clients are not delayed. A
//! page has a limited number of rows and a cursor for the next page.
//!
//! Keys and values are arbitrary bytes. JSON responses map each byte to the character with the same
//! code, and requests use percent-encoding.

mod alarms;
mod catalog;
mod clients;
mod ephemerals;
mod keys;
mod kubernetes;
mod sessions;
mod top;
mod tree;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use ephemerals::{EphemeralScan, EphemeralScanner};
use quorate_codecs::http1::percent_decode;
use quorate_consul::realm::{Catalog, QUERY_STATE};
use quorate_kv::{self as kv, Kv};
use quorate_zookeeper::realm::Tree;
use serde_json::{Value, json};
pub use sessions::SessionRef;
pub use top::TopN;

use super::NodeState;

/// The maximum number of rows on one page.
const ROWS_MAX: usize = 200;
/// The maximum number of bytes of a value that a page shows.
const VALUE_MAX: usize = 64 << 10;

/// Passes read views of the state from the apply stage's thread to the admin thread.
#[derive(Default)]
pub struct Browser {
    alarms: alarms::Alarms,
    scanner: EphemeralScanner,
    /// The id of the latest request for a view.
    last_request_id: AtomicU64,
    /// The id of the request that the newest view satisfies, and that view until a caller takes it.
    latest_view: Mutex<(u64, Option<StateView>)>,
}

/// A copy-on-write view of the state. The view is cheap to create, but while it exists, writes must
/// copy each table leaf that they change.
#[derive(Clone)]
pub struct StateView {
    tree: Arc<quorate_zookeeper::realm::ReadView>,
    keys: Arc<kv::ReadView>,
    catalog: Arc<quorate_consul::realm::State>,
    /// The result of a scan of the ephemeral znodes. Only the pages in `EPHEMERAL_PAGES` request a
    /// scan.
    ephemerals: Option<Arc<EphemeralScan>>,
}

/// The pages that need a scan of the ephemeral znodes.
const EPHEMERAL_PAGES: [&str; 2] = ["sessions", "locks"];

/// The query parameters of a page.
#[derive(Debug, Default, PartialEq, Eq)]
struct PageQuery {
    /// The item to show, or the prefix of the keys to list.
    target: Vec<u8>,
    /// The cursor that the previous page returned as `next`. It is empty for the first page.
    after: Vec<u8>,
    /// The revision at which to read a key. 0 means the current revision.
    revision: u64,
}

impl Browser {
    /// Captures a view if one was requested. This method runs after every turn of the apply stage,
    /// so it must be fast.
    pub fn observe(&self, state: &NodeState<'_>) {
        let machine = state.machine;
        self.alarms.observe(machine.realm::<Kv>());
        let last_request_id = self.last_request_id.load(Ordering::Acquire);
        if self.scanner.poll(machine.realm::<Tree>())
            && let Ok(mut latest_view) = self.latest_view.try_lock()
            && latest_view.0 != last_request_id
            && !machine.is_partially_applied()
        {
            let catalog = machine.realm::<Catalog>().view(&[QUERY_STATE]);
            let tree = Arc::new(machine.realm::<Tree>().admin_view());
            let ephemerals = self.scanner.take();
            let view =
                StateView { tree, keys: machine.realm::<Kv>().read_view(), catalog, ephemerals };
            *latest_view = (last_request_id, Some(view));
        }
    }

    /// Returns a description and a remedy for each active alarm.
    pub fn problems(&self) -> Vec<(String, String)> {
        self.alarms.problems()
    }

    /// Requests a view for `page` and returns the request id. The caller must wake the apply
    /// stage's thread.
    pub fn request_view(&self, page: &str) -> u64 {
        if EPHEMERAL_PAGES.contains(&page) {
            self.scanner.request();
        }
        self.last_request_id.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Takes the requested view, or returns `None` if it is not ready. If another caller has taken
    /// the view, requests a new one and updates `request_id`.
    pub fn take_view(&self, page: &str, request_id: &mut u64) -> Option<StateView> {
        let mut latest_view = self.latest_view.lock().expect("the lock is not poisoned");
        if latest_view.0 < *request_id {
            return None;
        }
        // Do not keep a copy of the view, because writes must copy table leaves for as long as it
        // exists.
        let view = latest_view
            .1
            .take()
            .filter(|view| view.ephemerals.is_some() || !EPHEMERAL_PAGES.contains(&page));
        if view.is_none() {
            *request_id = self.request_view(page);
        }
        view
    }
}

type RenderFn = fn(&StateView, &PageQuery) -> Option<Value>;

const PAGES: &[(&str, RenderFn)] = &[
    ("znode", |view, query| tree::node(&view.tree, query)),
    ("znodes", |view, query| tree::children(&view.tree, query)),
    ("keys", |view, query| Some(keys::list(&view.keys, query))),
    ("key", |view, query| keys::get(&view.keys, query)),
    ("history", |view, query| keys::history(&view.keys, query)),
    ("sessions", |view, _| Some(clients::sessions(view, view.ephemerals.as_deref()?))),
    ("leases", |view, _| Some(clients::leases(&view.keys))),
    ("locks", |view, _| Some(clients::locks(view, view.ephemerals.as_deref()?))),
    ("keys-queue", |view, query| Some(clients::lock_queue(view, query, true))),
    ("znodes-queue", |view, query| Some(clients::lock_queue(view, query, false))),
    ("services", |view, query| Some(catalog::services(&view.catalog, query))),
    ("service", |view, query| catalog::instances(&view.catalog, query)),
    ("entries", |view, query| Some(catalog::entries(&view.catalog.view(), query))),
    ("entry", |view, query| catalog::entry(&view.catalog.view(), query)),
];

impl StateView {
    /// Builds the named page. Returns `None` if the page or the requested item does not exist.
    pub fn render(&self, name: &str, query: &str) -> Option<Value> {
        let (_, render) = PAGES.iter().find(|(page_name, _)| *page_name == name)?;
        render(self, &PageQuery::parse(query)?)
    }

    /// The names of all pages.
    pub fn page_names() -> impl Iterator<Item = &'static str> {
        PAGES.iter().map(|(name, _)| *name)
    }
}

impl PageQuery {
    fn parse(query: &str) -> Option<PageQuery> {
        let decode_param = |name: &str| {
            let value =
                query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
            percent_decode(value.unwrap_or_default().as_bytes(), false)
        };
        let revision = String::from_utf8(decode_param("revision")?).ok()?;
        let revision = if revision.is_empty() { 0 } else { revision.parse().ok()? };
        Some(PageQuery { target: decode_param("at")?, after: decode_param("after")?, revision })
    }
}

/// Maps each byte to the character with the same code.
fn to_latin1(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}

/// Returns a JSON object with the first `VALUE_MAX` bytes of a value and the value's full length.
fn value_json(bytes: &[u8]) -> Value {
    json!({ "length": bytes.len(), "bytes": to_latin1(&bytes[..bytes.len().min(VALUE_MAX)]) })
}

/// Builds the JSON of a page of rows. If `has_more` is set, `last_key` becomes the cursor for the
/// next page.
fn page_json(rows: Vec<Value>, last_key: &[u8], has_more: bool) -> Value {
    json!({ "rows": rows, "next": has_more.then(|| to_latin1(last_key)) })
}

#[cfg(test)]
mod tests;

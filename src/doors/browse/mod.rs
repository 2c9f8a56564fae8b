//! The admin door's data pages, on which operators with full read access browse the state of all realms.
//!
//! The admin thread builds each page from a picture of the state, so clients are not delayed. A page has a limited number of rows
//! and a cursor for the next page.
//!
//! Keys and values are bytes. JSON responses use one character per byte, and requests use percent-encoding.

mod alarms;
mod catalog;
mod clients;
mod keys;
mod kubernetes;
mod mortals;
mod owners;
mod top;
mod tree;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

pub use mortals::Mortal;
use owners::{Owned, Owners};
use quorate_realms::{self as realms, kv};
use quorate_wire::http1::decoded;
use serde_json::{Value, json};
pub use top::Top;

use super::Seen;

/// The maximum number of rows on one page.
const ROWS: usize = 200;
/// The maximum number of bytes of a value that a page shows.
const VALUE_MAX: usize = 64 << 10;

/// Hands pictures of the state from the apply stage's thread to the admin thread.
#[derive(Default)]
pub struct Browser {
    alarms: alarms::Alarms,
    owners: Owners,
    /// The number of the latest request. `made` holds the newest picture and the number of the request that it answers.
    asked: AtomicU64,
    made: Mutex<(u64, Option<Picture>)>,
}

/// A copy-on-write view of the state. It is cheap to create, but writes must copy the pages that they touch while it exists.
#[derive(Clone)]
pub struct Picture {
    tree: Arc<realms::tree::Picture>,
    keys: Arc<kv::Picture>,
    catalog: Arc<realms::catalog::State>,
    /// Present only for the pages in `OF_OWNERS`.
    owned: Option<Arc<Owned>>,
}

/// The pages that need a scan of the ephemeral znodes.
const OF_OWNERS: [&str; 2] = ["sessions", "locks"];

/// The query parameters of a page.
#[derive(Debug, Default, PartialEq, Eq)]
struct Wish {
    /// The item to show, or the prefix of the keys to list.
    at: Vec<u8>,
    /// The last row of the previous page.
    after: Vec<u8>,
    /// 0 means the current revision.
    revision: u64,
}

impl Browser {
    /// Takes a picture if one was requested. Runs after every turn, so it must be quick.
    pub fn see(&self, seen: &Seen<'_>) {
        let machine = seen.machine;
        self.alarms.see(machine.kv());
        let asked = self.asked.load(Ordering::Acquire);
        if self.owners.see(machine.tree())
            && let Ok(mut made) = self.made.try_lock()
            && made.0 != asked
            && !machine.is_torn()
        {
            let catalog = machine.catalog(&[realms::catalog::STATE]);
            let (tree, owned) = (Arc::new(machine.tree().look()), self.owners.take());
            let picture = Picture { tree, keys: machine.kv().picture(), catalog, owned };
            *made = (asked, Some(picture));
        }
    }

    /// The active alarms, each as a description and advice.
    pub fn troubles(&self) -> Vec<(String, String)> {
        self.alarms.troubles()
    }

    /// Requests a picture for this page and returns the request's number. The caller must wake the apply stage's thread.
    pub fn ask(&self, page: &str) -> u64 {
        if OF_OWNERS.contains(&page) {
            self.owners.ask();
        }
        self.asked.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Takes the requested picture, or returns `None` if it is not ready. If another caller has taken it, requests a new one.
    pub fn take(&self, page: &str, asked: &mut u64) -> Option<Picture> {
        let mut made = self.made.lock().expect("the lock is not poisoned");
        if made.0 < *asked {
            return None;
        }
        // Do not keep a copy, because a live picture slows down writes.
        let picture = made.1.take().filter(|picture| picture.owned.is_some() || !OF_OWNERS.contains(&page));
        if picture.is_none() {
            *asked = self.ask(page);
        }
        picture
    }
}

type Show = fn(&Picture, &Wish) -> Option<Value>;

const PAGES: &[(&str, Show)] = &[
    ("znode", |picture, wish| tree::node(&picture.tree, wish)),
    ("znodes", |picture, wish| tree::children(&picture.tree, wish)),
    ("keys", |picture, wish| Some(keys::list(&picture.keys, wish))),
    ("key", |picture, wish| keys::one(&picture.keys, wish)),
    ("history", |picture, wish| keys::history(&picture.keys, wish)),
    ("sessions", |picture, _| Some(clients::sessions(picture, picture.owned.as_deref()?))),
    ("leases", |picture, _| Some(clients::leases(&picture.keys))),
    ("locks", |picture, _| Some(clients::locks(picture, picture.owned.as_deref()?))),
    ("keys-line", |picture, wish| Some(clients::line(picture, wish, true))),
    ("znodes-line", |picture, wish| Some(clients::line(picture, wish, false))),
    ("services", |picture, wish| Some(catalog::services(&picture.catalog, wish))),
    ("service", |picture, wish| catalog::instances(&picture.catalog, wish)),
    ("entries", |picture, wish| Some(catalog::entries(&picture.catalog, wish))),
    ("entry", |picture, wish| catalog::entry(&picture.catalog, wish)),
];

impl Picture {
    /// Builds the named page. Returns `None` if the page or the requested item does not exist.
    pub fn show(&self, name: &str, query: &str) -> Option<Value> {
        let (_, show) = PAGES.iter().find(|(known, _)| *known == name)?;
        show(self, &Wish::of(query)?)
    }

    /// The names of all pages.
    pub fn pages() -> impl Iterator<Item = &'static str> {
        PAGES.iter().map(|(name, _)| *name)
    }
}

impl Wish {
    fn of(query: &str) -> Option<Wish> {
        let field = |name: &str| {
            let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            pairs
                .find(|(key, _)| *key == name)
                .map_or(Some(Vec::new()), |(_, value)| decoded(value.as_bytes(), false))
        };
        let revision = String::from_utf8(field("revision")?).ok()?;
        let revision = if revision.is_empty() { 0 } else { revision.parse().ok()? };
        Some(Wish { at: field("at")?, after: field("after")?, revision })
    }
}

/// Maps each byte to the character with the same code.
fn letters(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}

/// The first `VALUE_MAX` bytes of a value, and its full length.
fn value(bytes: &[u8]) -> Value {
    json!({ "length": bytes.len(), "bytes": letters(&bytes[..bytes.len().min(VALUE_MAX)]) })
}

/// A page of rows. If `more` is set, `last` becomes the cursor for the next page.
fn page(rows: Vec<Value>, last: &[u8], more: bool) -> Value {
    json!({ "rows": rows, "next": more.then(|| letters(last)) })
}

#[cfg(test)]
mod tests;

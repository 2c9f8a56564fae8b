//! The replicated state as people look at it who may read all of it, whatever door it came in by: the admin door's pages of
//! data. They are made on its thread, from a picture of the state, so that nobody's client waits; and each has a bounded part
//! of what there is, whose end says where the next begins.
//!
//! Keys and values are bytes. In JSON they are strings with a letter for each byte, in requests percent-encoded.

mod alarms;
mod catalog;
mod clients;
mod keys;
mod kubernetes;
mod mortals;
mod owners;
mod top;
mod tree;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

pub use mortals::Mortal;
use owners::{Owned, Owners};
use quorate_realms::{self as realms, kv};
use quorate_wire::http1::decoded;
use serde_json::{Value, json};
pub use top::Top;

use super::Seen;

/// Rows of one page.
const ROWS: usize = 200;
/// Bytes of a value that are shown.
const VALUE_MAX: usize = 64 << 10;

/// Shown what the loop with the state sees, and asked by the admin door's thread.
#[derive(Default)]
pub struct Browser {
    alarms: alarms::Alarms,
    /// Users of the keys are switched on.
    has_users: AtomicBool,
    /// There are tokens of the catalog, also if this node serves no clients that show them.
    has_tokens: AtomicBool,
    owners: Owners,
    /// Pictures that were asked for, and the newest that was made.
    asked: AtomicU64,
    made: Mutex<(u64, Option<Picture>)>,
}

/// The state of one moment. Making one costs next to nothing; as long as somebody has it, writes copy the pages that they
/// touch.
#[derive(Clone)]
pub struct Picture {
    tree: Arc<realms::tree::Picture>,
    keys: Arc<kv::Picture>,
    catalog: Arc<realms::catalog::State>,
    /// Only if somebody has asked for it.
    owned: Option<Arc<Owned>>,
}

/// Pages that show whose ephemerals there are.
const OF_OWNERS: [&str; 2] = ["sessions", "locks"];

/// What a page is asked for.
#[derive(Debug, Default, PartialEq, Eq)]
struct Wish {
    /// What to show, or what all keys begin with.
    at: Vec<u8>,
    /// The last row of the page before.
    after: Vec<u8>,
    /// 0: as it is now.
    revision: u64,
}

impl Browser {
    /// After each turn, so that nothing here may take long.
    pub fn see(&self, seen: &Seen<'_>) {
        let machine = seen.machine;
        self.alarms.see(machine.kv());
        self.has_users.store(machine.kv().has_users(), Ordering::Release);
        self.has_tokens.store(machine.has_tokens(), Ordering::Release);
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

    /// How the state protects its data. `None`: it does not.
    pub fn guard(&self) -> Option<&'static str> {
        let is_set = |flag: &AtomicBool| flag.load(Ordering::Acquire);
        let users = is_set(&self.has_users).then_some("the users of etcd's clients are switched on");
        users.or_else(|| is_set(&self.has_tokens).then_some("there are tokens for Consul's clients"))
    }

    /// What is wrong with the state, and what to do about it.
    pub fn troubles(&self) -> Vec<(String, String)> {
        self.alarms.troubles()
    }

    /// Asks for a picture to make this page from; the loop with the state is to be woken.
    pub fn ask(&self, page: &str) -> u64 {
        if OF_OWNERS.contains(&page) {
            self.owners.ask();
        }
        self.asked.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// `None`: it is not made yet, or somebody else has taken it, and another is asked for.
    pub fn take(&self, page: &str, asked: &mut u64) -> Option<Picture> {
        let mut made = self.made.lock().expect("nobody panics with it");
        if made.0 < *asked {
            return None;
        }
        // Nobody keeps one that nobody looks at: see `Picture`.
        let picture = made.1.take().filter(|picture| picture.owned.is_some() || !OF_OWNERS.contains(&page));
        if picture.is_none() {
            *asked = self.ask(page);
        }
        picture
    }
}

impl Picture {
    /// A page by its name; `None`: there is none of that name, or nothing at that place.
    pub fn show(&self, name: &str, query: &str) -> Option<Value> {
        let wish = Wish::of(query)?;
        match name {
            "znode" => tree::node(&self.tree, &wish),
            "znodes" => tree::children(&self.tree, &wish),
            "keys" => Some(keys::list(&self.keys, &wish)),
            "key" => keys::one(&self.keys, &wish),
            "history" => keys::history(&self.keys, &wish),
            "sessions" => Some(clients::sessions(self, self.owned.as_deref()?)),
            "leases" => Some(clients::leases(&self.keys)),
            "locks" => Some(clients::locks(self, self.owned.as_deref()?)),
            "keys-line" | "znodes-line" => Some(clients::line(self, &wish, name == "keys-line")),
            "services" => Some(catalog::services(&self.catalog, &wish)),
            "service" => catalog::instances(&self.catalog, &wish),
            "entries" => Some(catalog::entries(&self.catalog, &wish)),
            "entry" => catalog::entry(&self.catalog, &wish),
            _ => None,
        }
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

/// A letter for each byte.
fn letters(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}

/// A value, or as much of it as is shown, and its whole length.
fn value(bytes: &[u8]) -> Value {
    json!({ "length": bytes.len(), "bytes": letters(&bytes[..bytes.len().min(VALUE_MAX)]) })
}

/// Rows, and where the next page begins: `more` says that there is one.
fn page(rows: Vec<Value>, last: &[u8], more: bool) -> Value {
    json!({ "rows": rows, "next": more.then(|| letters(last)) })
}

#[cfg(test)]
mod tests;

//! The dashboard's pages of keys, leases and locks.

mod keys;
mod kubernetes;
mod leases;

use std::sync::Arc;

use quorate_api::browse::{
    LockList, PageQuery, PageResult, RealmBrowser, RealmPages, SessionRef, VISITS_MAX,
};
use quorate_api::door::WriteHeader;
use quorate_api::{Machine, Meter, Rate, ReadError};

use crate::realm::ops::{self, Op, RangeParams, Record};
use crate::realm::{Kv, ReadView};

/// The number of table reads that a page may need for each record that it visits.
const READS_PER_VISIT: usize = 4;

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
    fn render(&self, page: &str, query: &PageQuery, meter: &Meter) -> PageResult {
        match page {
            "keys" => keys::list(&self.keys, query, meter).map(Some),
            "key" => keys::get(&self.keys, query, meter),
            "history" => keys::history(&self.keys, query, meter),
            "leases" => leases::list(&self.keys, meter).map(Some),
            "keys-queue" => leases::lock_queue(&self.keys, &query.target, meter).map(Some),
            _ => Ok(None),
        }
    }

    fn list_locks(&self, locks: &mut LockList, meter: &Meter) -> Result<(), ReadError> {
        locks.add_queues("keys", &leases::find_locks(&self.keys, meter)?);
        Ok(())
    }

    fn contains(&self, lease: &SessionRef, meter: &Meter) -> bool {
        lease.realm() == Kv::ID && self.keys.has_lease(lease.id as u64, meter)
    }
}

/// Returns a function that says whether a page may read further records. A page shows what it has
/// found by then.
fn page_budget(meter: &Meter) -> impl Fn() -> bool + Copy {
    let work_end = meter.work() + Rate::RECORD.cost(READS_PER_VISIT * VISITS_MAX);
    move || meter.work() < work_end
}

/// Scans the current keys with a prefix, from the key `from` on, until `visitor` returns false.
/// Returns the next key if the page's budget runs out first, or if a leaf is being repaired.
fn scan_prefix(
    keys: &ReadView,
    prefix: &[u8],
    from: &[u8],
    meter: &Meter,
    mut visitor: impl FnMut(&Record<'_>) -> bool,
) -> Result<Option<Vec<u8>>, ReadError> {
    let params = RangeParams { revision: keys.revision(), ..RangeParams::default() };
    let has_budget = page_budget(meter);
    let mut from = from.to_vec();
    loop {
        let next_key = keys.scan((&from, b"\0"), &params, meter, |record, _| {
            record.key.starts_with(prefix) && visitor(record)
        })?;
        match next_key.filter(|key| key.starts_with(prefix)) {
            Some(key) if key != from && has_budget() => from = key,
            next_key => return Ok(next_key),
        }
    }
}

//! Pages for leases and for the locks that clients build from them.

use quorate_api::browse::{LockQueues, TopN, queue_json};
use quorate_api::{Meter, ReadError};
use quorate_tables::access::Cursor;
use serde_json::{Value, json};

use super::{page_budget, scan_prefix};
use crate::realm::ReadView;
use crate::realm::ops::RangeParams;

/// Lists leases, sorted by their number of keys.
pub fn list(keys: &ReadView, meter: &Meter) -> Result<Value, ReadError> {
    let has_budget = page_budget(meter);
    let mut top_leases = TopN::default();
    let mut leases = keys.lease_cursor(meter)?;
    while let Some((lease, ttl_s)) = leases.try_next()?.filter(|_| has_budget()) {
        let key_count = keys.lease_keys(lease, meter, has_budget).count();
        top_leases.insert(key_count as u64, (lease, ttl_s));
    }

    let mut rows = Vec::new();
    for (key_count, (lease, ttl_s)) in top_leases.into_rows() {
        rows.push(json!({ "id": format!("{lease:x}"), "keys": key_count, "ttl_s": ttl_s }));
    }
    Ok(json!({ "rows": rows, "all": keys.lease_count() }))
}

/// Finds etcd-style locks. Each contender creates the key `NAME/LEASE`, attached to that lease.
pub fn find_locks(keys: &ReadView, meter: &Meter) -> Result<LockQueues, ReadError> {
    let params = RangeParams { revision: keys.revision(), ..RangeParams::default() };
    let has_budget = page_budget(meter);
    let mut queues = LockQueues::default();

    let mut leases = keys.lease_cursor(meter)?;
    while let Some((lease, _)) = leases.try_next()?.filter(|_| has_budget()) {
        let suffix = format!("/{lease:x}");
        for key in keys.lease_keys(lease, meter, has_budget) {
            let Some(name) = key.strip_suffix(suffix.as_bytes()) else { continue };
            keys.scan((&key, b""), &params, meter, |record, _| {
                queues.add_contender(name, record.create_revision, lease);
                false
            })?;
        }
    }
    Ok(queues)
}

/// Lists the leases that hold or wait for a lock.
pub fn lock_queue(keys: &ReadView, lock_name: &[u8], meter: &Meter) -> Result<Value, ReadError> {
    let prefix = [lock_name, b"/"].concat();
    let mut contenders = Vec::new();

    scan_prefix(keys, &prefix, &prefix, meter, |record| {
        let name = &record.key[prefix.len()..];
        if record.lease != 0 && name == format!("{:x}", record.lease).as_bytes() {
            contenders.push((record.create_revision, record.lease));
        }
        true
    })?;
    Ok(queue_json(contenders))
}

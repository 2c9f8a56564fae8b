//! Pages for leases and for the locks that clients build from them.

use quorate_api::browse::{LockQueues, TopN, VISITS_MAX, queue_json};
use serde_json::{Value, json};

use crate::realm::ReadView;
use crate::realm::ops::RangeParams;

/// Lists leases, sorted by their number of keys.
pub fn list(keys: &ReadView) -> Value {
    let mut top_leases = TopN::default();
    let mut remaining_visits = VISITS_MAX;
    for (lease, ttl_s) in keys.leases() {
        let key_count = keys.lease_keys(lease).take(remaining_visits).count();
        top_leases.insert(key_count as u64, (lease, ttl_s));
        remaining_visits = remaining_visits.saturating_sub(1 + key_count);
        if remaining_visits == 0 {
            break;
        }
    }

    let mut rows = Vec::new();
    for (key_count, (lease, ttl_s)) in top_leases.into_rows() {
        rows.push(json!({ "id": format!("{lease:x}"), "keys": key_count, "ttl_s": ttl_s }));
    }
    json!({ "rows": rows, "all": keys.lease_count() })
}

/// Finds etcd-style locks. Each contender creates the key `NAME/LEASE`, attached to that lease.
pub fn find_locks(keys: &ReadView) -> LockQueues {
    let mut queues = LockQueues::default();
    let mut remaining_visits = VISITS_MAX;
    for (lease, _) in keys.leases() {
        let suffix = format!("/{lease:x}");
        for key in keys.lease_keys(lease).take(remaining_visits) {
            if let Some(name) = key.strip_suffix(suffix.as_bytes())
                && let Some(record) = keys.record(&key)
            {
                queues.add_contender(name, record.create_revision, lease);
            }
            remaining_visits -= 1;
        }

        remaining_visits = remaining_visits.saturating_sub(1);
        if remaining_visits == 0 {
            break;
        }
    }
    queues
}

/// Lists the leases that hold or wait for a lock.
pub fn lock_queue(keys: &ReadView, lock_name: &[u8]) -> Value {
    let prefix = [lock_name, b"/"].concat();
    let params = RangeParams { revision: keys.revision(), ..RangeParams::default() };

    let mut contenders = Vec::new();
    let mut remaining_visits = VISITS_MAX;
    let mut resume_key = Some(prefix.clone());
    while let Some(start_key) =
        resume_key.filter(|key| remaining_visits > 0 && key.starts_with(&prefix))
    {
        resume_key = keys.scan((&start_key, b"\0"), &params, &mut remaining_visits, |record, _| {
            let name = record.key.strip_prefix(&prefix[..]);
            if record.lease != 0 && name == Some(format!("{:x}", record.lease).as_bytes()) {
                contenders.push((record.create_revision, record.lease));
            }
            name.is_some()
        });
    }
    queue_json(contenders)
}

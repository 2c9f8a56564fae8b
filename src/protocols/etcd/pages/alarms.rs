//! Describes the `kv` realm's alarms for operators.

use std::sync::Mutex;

use quorate_kv::Kv;
use quorate_kv::ops::{Alarm, alarm};

/// The active alarms, and the realm's size and quota in bytes as of the last change to the alarms.
#[derive(Default)]
pub struct Alarms(Mutex<(Vec<Alarm>, (u64, u64))>);

impl Alarms {
    pub fn observe(&self, kv: &Kv) {
        if let Ok(mut cache) = self.0.try_lock()
            && cache.0 != *kv.alarms()
        {
            *cache = (kv.alarms().clone(), kv.quota_usage());
        }
    }

    /// Returns a description and a remedy for each active alarm.
    pub fn problems(&self) -> Vec<(String, String)> {
        let (alarms, (bytes, quota)) = &*self.0.lock().expect("the lock is not poisoned");
        let describe = |Alarm { kind, member }: &Alarm| match *kind {
            alarm::NO_SPACE => (
                format!(
                    "Alarm NOSPACE: the keys take {} KiB of their quota of {}, so writes that add \
                     data are rejected.",
                    bytes >> 10,
                    quota >> 10
                ),
                "Delete keys or compact their history (etcdctl compact REVISION), or start a node \
                 with a larger --etcd-quota; then etcdctl alarm disarm."
                    .to_owned(),
            ),
            _ => (
                format!("Alarm CORRUPT of member {member:x}: all writes to keys are rejected."),
                "Compare the members (etcdctl endpoint hashkv --cluster), replace the one that \
                 differs, then etcdctl alarm disarm."
                    .to_owned(),
            ),
        };
        alarms.iter().map(describe).collect()
    }
}

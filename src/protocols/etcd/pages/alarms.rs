//! Describes the `kv` realm's alarms for operators.

use std::sync::Mutex;

use quorate_kv::Kv;
use quorate_kv::ops::{Alarm, alarm};

/// A copy of the realm's alarms that the admin thread can read.
#[derive(Default)]
pub struct Alarms(Mutex<ActiveAlarms>);

#[derive(Default)]
struct ActiveAlarms {
    alarms: Vec<Alarm>,
    /// The realm's size and quota as of the last change to the alarms.
    used_bytes: u64,
    quota_bytes: u64,
}

impl Alarms {
    pub fn observe(&self, kv: &Kv) {
        if let Ok(mut active) = self.0.try_lock()
            && active.alarms != *kv.alarms()
        {
            let (used_bytes, quota_bytes) = kv.quota_usage();
            *active = ActiveAlarms { alarms: kv.alarms().clone(), used_bytes, quota_bytes };
        }
    }

    /// Returns a description and a remedy for each active alarm.
    pub fn problems(&self) -> Vec<(String, String)> {
        let active = self.0.lock().expect("the lock is not poisoned");
        let used_kib = active.used_bytes >> 10;
        let quota_kib = active.quota_bytes >> 10;

        let describe = |Alarm { kind, member }: &Alarm| match *kind {
            alarm::NO_SPACE => (
                format!(
                    "Alarm NOSPACE: the keys take {used_kib} KiB of their quota of {quota_kib}, \
                     so writes that add data are rejected."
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
        active.alarms.iter().map(describe).collect()
    }
}

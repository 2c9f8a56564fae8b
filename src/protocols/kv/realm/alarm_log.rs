//! Logs, on every node, when an alarm is raised or cleared.

use super::Kv;
use super::ops::{Alarm, alarm};

impl Kv {
    /// Logs the alarms that were raised or cleared since the last call. The realm calls it only
    /// when the node is idle, so that replay at startup does not log old alarms again.
    pub(super) fn log_alarms(&mut self) {
        if *self.alarms() == self.logged_alarms {
            return;
        }
        let active_alarms = self.alarms().to_vec();
        for Alarm { kind, member } in
            active_alarms.iter().filter(|alarm| self.logged_alarms.binary_search(alarm).is_err())
        {
            let (bytes, quota) = self.quota_usage();
            match *kind {
                alarm::NO_SPACE => tracing::warn!(
                    "alarm NOSPACE of member {member:x}: the keys take {bytes} bytes, their quota \
                     is {quota}, and requests that add data are rejected. Delete keys or compact \
                     their history (`etcdctl compact REVISION`), or start a node with a larger \
                     quota; then `etcdctl alarm disarm`"
                ),
                _ => tracing::error!(
                    "alarm CORRUPT of member {member:x}: writes to keys are rejected. Compare the \
                     members (`etcdctl endpoint hashkv --cluster`), replace the one that differs, \
                     then `etcdctl alarm disarm`"
                ),
            }
        }
        for Alarm { kind, member } in
            self.logged_alarms.iter().filter(|alarm| active_alarms.binary_search(alarm).is_err())
        {
            let name = if *kind == alarm::NO_SPACE { "NOSPACE" } else { "CORRUPT" };
            tracing::info!("alarm {name} of member {member:x} is cleared");
        }
        self.logged_alarms = active_alarms;
    }
}

//! Holds the keep-alives for sessions and leases that the leader does not know yet. Their sender
//! may have applied more batches than the leader has.

use std::collections::VecDeque;

use quorate_api::Machine;
use quorate_base::{Index, Nanos};
use quorate_tables::RealmId;

use crate::message::KeepAlives;

/// The maximum number of deferred ids. Further keep-alives for unknown ids are dropped, as if the
/// network had lost them.
const DEFERRED_IDS_MAX: usize = 32 << 10;

#[derive(Default)]
pub struct DeferredKeepAlives {
    /// The messages with their unknown ids, oldest first.
    queue: VecDeque<KeepAlives>,
    id_count: usize,
}

impl DeferredKeepAlives {
    /// Renews the timers that exist, and defers the other ids.
    pub fn renew_or_defer(
        &mut self,
        mut keep_alives: KeepAlives,
        machine: &mut Machine,
        now: Nanos,
    ) {
        renew(&mut keep_alives, machine, now);

        keep_alives.ids.truncate(DEFERRED_IDS_MAX - self.id_count);
        if !keep_alives.ids.is_empty() {
            keep_alives.ids.shrink_to_fit();
            self.id_count += keep_alives.ids.len();
            self.queue.push_back(keep_alives);
        }
    }

    /// Renews the timers that were created since their keep-alives arrived.
    pub fn retry(&mut self, machine: &mut Machine, now: Nanos) {
        for keep_alives in std::mem::take(self).queue {
            self.renew_or_defer(keep_alives, machine, now);
        }
    }

    /// Retries the messages that no longer wait for a batch. Returns the next one whose ids are
    /// still unknown.
    pub fn pop_expired(
        &mut self,
        applied: Index,
        machine: &mut Machine,
        now: Nanos,
    ) -> Option<KeepAlives> {
        while self.queue.front()?.last_index <= applied {
            let mut keep_alives = self.queue.pop_front()?;
            self.id_count -= keep_alives.ids.len();
            renew(&mut keep_alives, machine, now);
            if !keep_alives.ids.is_empty() {
                return Some(keep_alives);
            }
        }
        None
    }
}

/// Renews the timers that exist, and removes their ids from `keep_alives`.
fn renew(keep_alives: &mut KeepAlives, machine: &mut Machine, now: Nanos) {
    keep_alives.ids.retain(|&(realm, id)| !machine.keep_alive(RealmId(realm), id, now));
}

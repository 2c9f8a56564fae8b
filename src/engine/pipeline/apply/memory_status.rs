//! Decides when this node has no memory for more data. The leader rejects the writes of all clients
//! while a majority says so. Only the data that must stay in memory should therefore count.

use quorate_base::Nanos;

use super::context::Context;
use crate::account::MemoryAccount;

/// While the memory is full, the stage checks this often whether other threads have freed some.
const UPDATE_INTERVAL: Nanos = Nanos(50_000_000);

/// Estimates of the memory that a checkpoint or the end of a read view will free.
#[derive(Clone, Copy)]
pub(super) struct TransientMemory {
    /// Changed pages, and the old pages that read views keep.
    pub page_bytes: u64,
    /// The deleted keys in the checkpoint's index or its undo log.
    pub deleted_key_bytes: u64,
}

/// Sets `VolumeStats::is_memory_full`. `has_evicted_all` means that eviction can free no more.
pub(super) fn update(
    cx: &Context,
    has_evicted_all: bool,
    clients: Option<&MemoryAccount>,
    transient: impl FnOnce() -> TransientMemory,
) {
    let limits = &cx.config.limits;
    let is_memory_full = &cx.config.volume.is_memory_full;

    // The memory of connections has a limit of its own, which only affects those connections.
    let excess_bytes = match limits.excess_bytes() {
        0 => 0,
        bytes => bytes.saturating_sub(clients.map_or(0, MemoryAccount::used_bytes)),
    };

    let status = Status {
        budget: limits.memory_budget,
        excess_bytes,
        was_full: is_memory_full.read() > 0,
        // An unfinished command holds its output, and perhaps a view of the earlier state.
        is_settled: has_evicted_all && !cx.batches.is_within_command() && !can_evict_history(cx),
    };
    is_memory_full.set(status.is_full(transient).into());
}

/// Whether some of the history will leave memory, at the latest after the next checkpoint.
fn can_evict_history(cx: &Context) -> bool {
    cx.config.excess_history_bytes(cx.machine.history().resident_bytes()) > 0
}

pub(super) fn next_update_at(cx: &Context) -> Nanos {
    let is_full = cx.config.volume.is_memory_full.read() > 0;
    if is_full { cx.now.plus(UPDATE_INTERVAL) } else { Nanos::MAX }
}

#[derive(Clone, Copy)]
struct Status {
    budget: u64,
    excess_bytes: u64,
    was_full: bool,
    /// Whether the apply stage has freed all that it can.
    is_settled: bool,
}

impl Status {
    fn is_full(self, transient: impl FnOnce() -> TransientMemory) -> bool {
        // Simulations set the budget to 0 in order to evict all leaves.
        if self.budget == 0 || self.excess_bytes == 0 || !(self.was_full || self.is_settled) {
            return false;
        }

        // The estimates tend to be too high, so each counts as at most an eighth of the budget.
        let TransientMemory { page_bytes, deleted_key_bytes } = transient();
        let bytes_max = self.budget / 8;
        let transient_bytes = page_bytes.min(bytes_max) + deleted_key_bytes.min(bytes_max);
        let lasting_bytes = self.excess_bytes.saturating_sub(transient_bytes);

        // The two thresholds keep the result from flapping.
        lasting_bytes > self.budget / if self.was_full { 16 } else { 8 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pages(page_bytes: u64) -> impl FnOnce() -> TransientMemory {
        move || TransientMemory { page_bytes, deleted_key_bytes: 0 }
    }

    #[test]
    fn deleted_keys_reject_no_writes() {
        let status = Status { budget: 1600, excess_bytes: 450, was_full: false, is_settled: true };
        let deletion = || TransientMemory { page_bytes: 400, deleted_key_bytes: 3000 };
        assert!(!status.is_full(deletion));
        assert!(Status { excess_bytes: 650, ..status }.is_full(deletion));
    }

    #[test]
    fn only_lasting_memory_rejects_writes() {
        let status = Status { budget: 1600, excess_bytes: 250, was_full: false, is_settled: true };
        assert!(status.is_full(pages(0)));
        assert!(!status.is_full(pages(100)));
        assert!(!Status { is_settled: false, ..status }.is_full(pages(0)));

        assert!(Status { was_full: true, ..status }.is_full(pages(100)));
        assert!(!Status { was_full: true, ..status }.is_full(pages(150)));
        assert!(Status { excess_bytes: 450, ..status }.is_full(pages(u64::MAX)));
    }
}

//! Measures the memory, disk space and work of a node, in the worlds that limit them.

use std::cell::RefCell;
use std::sync::Arc;

use quorate_base::{NodeId, work};
use quorate_checkpoint::volume::VolumeStats;
use quorate_kv::Kv;

use crate::environment::Environment;

/// The memory budget beside a large state. It must hold several blocks of the history.
pub const MEMORY_BUDGET: u64 = 3 << 20;
/// Eviction begins above the budget, and the history is evicted in blocks of half this size.
const MEMORY_TOLERANCE: u64 = 1 << 20;
/// A transaction of 40 deletions takes up to 13 turns. A visit to each record would take 25.
const COMMAND_WORK_MAX: usize = 16 * work::TURN_BUDGET;

thread_local! {
    /// The memory of the node whose turn it is.
    static MEMORY: RefCell<MemorySample> = RefCell::default();
}

/// A measurement from the start of a turn.
#[derive(Default)]
struct MemorySample {
    resident_bytes: u64,
    log_bytes: u64,
    volume: Arc<VolumeStats>,
}

impl MemorySample {
    /// The real allocator's counter rises within a turn, so this adds the batches that the turn has
    /// applied.
    fn used_bytes(&self) -> u64 {
        self.resident_bytes + self.volume.log_bytes.read() - self.log_bytes
    }
}

/// The memory that the node whose turn it is uses.
pub fn memory_used() -> u64 {
    MEMORY.with_borrow(MemorySample::used_bytes)
}

/// Reports the use of memory and disk space to a node, as the runtime does. Invariant 46: the
/// memory stays within the budget.
pub fn measure(env: &mut Environment, node: NodeId) {
    let host = &env.cluster[node];
    let (Some(disk_limit), Some(process)) = (env.swarm.disk_limit, &host.process) else {
        return;
    };

    let volume = process.core.order.volume();
    volume.disk_limit.set(disk_limit);
    volume.state_limit.set(host.state_limit.unwrap_or(disk_limit / 5 * 2));
    volume.used_bytes.set(host.disk.allocated_bytes());
    volume.page_limit.set(host.page_limit.unwrap_or(disk_limit));

    if env.swarm.checkpoints.memory_budget == MEMORY_BUDGET {
        let resident_bytes = process.core.apply.machine().resident_bytes();
        MEMORY.set(MemorySample { resident_bytes, log_bytes: volume.log_bytes.read(), volume });
        if resident_bytes > MEMORY_BUDGET + MEMORY_TOLERANCE {
            env.fail(format!(
                "46: node {node} holds {resident_bytes} bytes, and its budget is \
                 {MEMORY_BUDGET}"
            ));
        }
    }
}

/// Invariant 48: under a limit, the work of a command does not depend on the size of the state.
pub fn check_command_work(env: &mut Environment, node: NodeId) {
    let (Some(limits), Some(process)) = (env.swarm.work_limits, &env.cluster[node].process) else {
        return;
    };

    env.stats.tombstones = env
        .stats
        .tombstones
        .max(process.core.apply.machine().realm::<Kv>().tombstone_count() as u64);

    if limits.atomic_records_max > 0 && process.core.apply.longest_command_work() > COMMAND_WORK_MAX
    {
        env.fail(format!(
            "48: a command on node {node} takes more than {COMMAND_WORK_MAX} units of work"
        ));
    }
}

//! The memory budget of a node: what the machine has, what the process has allocated, and how the budget is divided.
//!
//! The apply stage evicts leaves while the allocations exceed their share. Counting allocations covers every buffer of every
//! thread. The resident size would not do: it hardly falls when memory is freed.

mod heap;

use std::path::Path;

pub use heap::{Counting, age, count_in_batches};
use quorate_pipeline::node::Tuning;

/// The least budget with which a node can work.
pub const LEAST: u64 = 128 << 20;

/// Memory that is resident and not allocated: the program, stacks, the kernel's buffers, and the unused end of the heap.
const FIXED: u64 = 48 << 20;

/// Four fifths of the machine's memory, or of the container's limit.
pub fn default() -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    (available(read) / 5 * 4).max(LEAST)
}

fn available(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let kib = |text: String| text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok();
    let mut least = read(Path::new("/proc/meminfo")).and_then(kib).map_or(u64::MAX, |kib| kib << 10);
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        // The limit of any enclosing group counts, too. A group without a limit says "max".
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit =
                read(&Path::new(mount).join(group).join(file)).and_then(|text| text.trim().parse().ok());
            least = least.min(limit.unwrap_or(u64::MAX));
        }
    }
    least
}

/// Divides the budget.
pub fn apply(budget: u64, tuning: &mut Tuning) {
    // The rest is for the holes between allocations, and for what comes in while leaves are being evicted.
    let heap = (budget - FIXED) / 10 * 9;
    heap::plan(heap / 2, budget / 128);
    let limits = &mut tuning.checkpoints;
    (limits.memory, limits.used, limits.changed_max) = (heap, heap::allocated, heap / 24);
    tuning.kv_compacts = tuning.kv_compacts.map(|most| most.min(budget / 8));
    tuning.client_bytes = usize::try_from(budget / 4).unwrap_or(usize::MAX);
    let buffer = usize::try_from(budget / 64).unwrap_or(usize::MAX);
    tuning.cache_bytes = tuning.cache_bytes.min(buffer);
    tuning.order.feed_bytes = tuning.order.feed_bytes.min(buffer);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_machine_and_the_enclosing_groups_counts() {
        let with = |files: &[(&str, &str)]| {
            let machine = [("/proc/meminfo", "MemTotal:  8000 kB\nMemFree: 1 kB\n")];
            let all = || files.iter().chain(&machine);
            available(|path| all().find(|file| Path::new(file.0) == path).map(|file| file.1.to_owned()))
        };
        assert_eq!(with(&[]), 8000 << 10);
        let group = ("/proc/self/cgroup", "0::/a/b\n");
        assert_eq!(with(&[group, ("/sys/fs/cgroup/a/b/memory.max", "max\n")]), 8000 << 10);
        assert_eq!(
            with(&[
                group,
                ("/sys/fs/cgroup/a/b/memory.max", "900\n"),
                ("/sys/fs/cgroup/a/memory.max", "700\n")
            ]),
            700
        );
        // In a container without a namespace of groups, its own group is mounted as the root.
        let old = ("/proc/self/cgroup", "5:cpu:/x\n4:memory:/docker/x\n");
        assert_eq!(with(&[old, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "500\n")]), 500);
    }
}

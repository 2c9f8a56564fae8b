//! A node's memory budget. Determines the available memory, tracks allocations, and divides the
//! budget among its consumers.
//!
//! The `apply` stage evicts table leaves from memory while the allocated bytes exceed the heap's
//! share of the budget. Counting allocations covers every buffer of every thread. The resident set
//! size would be a poor measure, because it barely shrinks when memory is freed.

mod heap;
mod padded;
mod trim;

use std::path::Path;

pub use heap::{CountingAllocator, count_in_batches, decay_peak};
use quorate_pipeline::node::Tuning;
pub use trim::start_trim_thread;

/// The smallest memory budget, in bytes, with which a node can work.
pub const BUDGET_MIN: u64 = 128 << 20;

/// The bytes of resident memory that the allocator does not count: code, stacks, kernel buffers,
/// and the unused top of the heap.
pub const FIXED_OVERHEAD: u64 = 48 << 20;

/// Returns the default memory budget in bytes: four fifths of the machine's memory or of the
/// container's limit, whichever is less.
pub fn default() -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    (available_memory(read) / 5 * 4).max(BUDGET_MIN)
}

fn available_memory(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let parse_total_kib = |text: String| {
        text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok()
    };
    let total = read(Path::new("/proc/meminfo"))
        .and_then(parse_total_kib)
        .map_or(u64::MAX, |kib| kib << 10);
    total.min(cgroup_limit(read, "memory", "memory.limit_in_bytes"))
}

/// Returns the number of threads that this process's user or cgroup may have.
pub(crate) fn thread_limit() -> u64 {
    let user_limit =
        rustix::process::getrlimit(rustix::process::Resource::Nproc).current.unwrap_or(u64::MAX);
    user_limit.min(cgroup_limit(|path| std::fs::read_to_string(path).ok(), "pids", "pids.max"))
}

/// Returns the limit that a cgroup controller sets for this process. `v1_file` is the limit's file
/// in version 1 of cgroups.
fn cgroup_limit(read: impl Fn(&Path) -> Option<String>, controller: &str, v1_file: &str) -> u64 {
    let mut min_limit = u64::MAX;
    let v2_file = format!("{controller}.max");

    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("", &v2_file[..], group),
            [_, name, group] if name == controller => (controller, v1_file, group),
            _ => continue,
        };

        let mount = Path::new("/sys/fs/cgroup").join(mount);
        // The limits of all ancestor cgroups apply too. The file of an unlimited cgroup contains
        // "max".
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit =
                read(&mount.join(group).join(file)).and_then(|text| text.trim().parse().ok());
            min_limit = min_limit.min(limit.unwrap_or(u64::MAX));
        }
    }
    min_limit
}

/// Derives the limits in `tuning` and the allocator's settings from `budget_bytes`, the node's
/// memory budget.
pub fn apply(budget_bytes: u64, tuning: &mut Tuning) {
    // Reserve a tenth for fragmentation, and for allocations made while leaves are being evicted.
    let heap_bytes = (budget_bytes - FIXED_OVERHEAD) / 10 * 9;
    heap::configure(heap_bytes, budget_bytes / 128);
    trim::configure(budget_bytes);

    let limits = &mut tuning.checkpoints;
    limits.memory_budget = heap_bytes;
    limits.memory_used = heap::allocated;
    limits.dirty_bytes_max = heap_bytes / 24;

    tuning.order.limit_log_memory(heap_bytes / 4);
    tuning.client_bytes = usize::try_from(budget_bytes / 4).unwrap_or(usize::MAX);

    let buffer_bytes = usize::try_from(budget_bytes / 64).unwrap_or(usize::MAX);
    tuning.cache_bytes = tuning.cache_bytes.min(buffer_bytes);
    tuning.order.read_ahead_bytes = tuning.order.read_ahead_bytes.min(buffer_bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_machine_and_its_cgroups_applies() {
        let available_with = |files: &[(&str, &str)]| {
            let machine_files = [("/proc/meminfo", "MemTotal:  8000 kB\nMemFree: 1 kB\n")];
            let all_files = || files.iter().chain(&machine_files);
            available_memory(|path| {
                all_files().find(|file| Path::new(file.0) == path).map(|file| file.1.to_owned())
            })
        };
        assert_eq!(available_with(&[]), 8000 << 10);
        let group = ("/proc/self/cgroup", "0::/a/b\n");
        assert_eq!(
            available_with(&[group, ("/sys/fs/cgroup/a/b/memory.max", "max\n")]),
            8000 << 10
        );
        let limits =
            [("/sys/fs/cgroup/a/b/memory.max", "900\n"), ("/sys/fs/cgroup/a/memory.max", "700\n")];
        assert_eq!(available_with(&[group, limits[0], limits[1]]), 700);
        // A container without a cgroup namespace has its own cgroup mounted at the root.
        let cgroup_v1 = ("/proc/self/cgroup", "5:cpu:/x\n4:memory:/docker/x\n");
        assert_eq!(
            available_with(&[cgroup_v1, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "500\n")]),
            500
        );
    }
}

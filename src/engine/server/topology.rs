//! Reads the machine's CPU topology, and the part of it that this process may use.

use std::path::Path;

use quorate_pipeline::layout::{Cpu, Topology};
use rustix::process::getpid;
use rustix::thread::{CpuSet, sched_getaffinity};

/// Returns the CPUs in this process's affinity mask, and its CPU quota.
pub fn detect_topology() -> Topology {
    // The standard library returns the size of the mask or the cgroup's quota, whichever is less.
    let parallelism = std::thread::available_parallelism().map_or(1, usize::from);
    let Ok(mask) = sched_getaffinity(Some(getpid())) else {
        // The quota keeps the loops from being pinned to CPUs that may be outside the mask.
        return Topology { quota: Some(parallelism), ..Topology::uniform(parallelism) };
    };

    let ids = (0..CpuSet::MAX_CPU).filter(|&id| mask.is_set(id));
    let cpus = Vec::from_iter(ids.map(|id| read_cpu(Path::new("/sys/devices/system/cpu"), id)));
    Topology { quota: (parallelism < cpus.len()).then_some(parallelism), cpus }
}

/// Reads one CPU's place in the machine from sysfs. A core or a cache is identified by its lowest
/// CPU. Where sysfs is missing, each CPU counts as a core, and all CPUs share a cache and a NUMA
/// node.
fn read_cpu(sysfs: &Path, id: usize) -> Cpu {
    let dir = sysfs.join(format!("cpu{id}"));
    let first_cpu_in = |file: &str| -> Option<usize> {
        let list = std::fs::read_to_string(dir.join(file)).ok()?;
        list.split([',', '-', '\n']).next()?.parse().ok()
    };

    let caches =
        (0..).map_while(|index| first_cpu_in(&format!("cache/index{index}/shared_cpu_list")));
    let mut entries = std::fs::read_dir(&dir).into_iter().flatten().flatten();
    let numa_node =
        entries.find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok());

    Cpu {
        id,
        core: first_cpu_in("topology/thread_siblings_list").unwrap_or(id),
        cache: caches.last().unwrap_or(0),
        numa_node: numa_node.unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_is_read_from_sysfs() {
        let sysfs = tempfile::tempdir().unwrap();
        assert_eq!(read_cpu(sysfs.path(), 50), Cpu { id: 50, core: 50, cache: 0, numa_node: 0 });
        for (file, text) in [
            ("topology/thread_siblings_list", "18,50\n"),
            ("cache/index0/shared_cpu_list", "18,50\n"),
            ("cache/index1/shared_cpu_list", "16-23,48-55\n"),
            ("node1/cpulist", "16-31,48-63\n"),
        ] {
            let path = sysfs.path().join("cpu50").join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        assert_eq!(read_cpu(sysfs.path(), 50), Cpu { id: 50, core: 18, cache: 16, numa_node: 1 });
    }
}

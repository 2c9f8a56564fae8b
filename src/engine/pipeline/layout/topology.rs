//! Describes the CPUs that a process may use.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

/// One hardware thread. CPUs with an equal `core`, `cache` or `numa_node` share that resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cpu {
    /// The kernel's number for this CPU.
    pub id: usize,
    /// The physical core.
    pub core: usize,
    /// The last-level cache.
    pub cache: usize,
    pub numa_node: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The CPUs in the process's affinity mask. There is at least one.
    pub cpus: Vec<Cpu>,
    /// The cgroup's CPU quota in whole CPUs, if it is less than the number of `cpus`.
    pub quota: Option<usize>,
}

impl Topology {
    /// A machine with `count` single-threaded cores that share one cache.
    pub fn uniform(count: usize) -> Topology {
        Topology {
            cpus: (0..count).map(|id| Cpu { id, core: id, cache: 0, numa_node: 0 }).collect(),
            quota: None,
        }
    }

    /// The default of `--cores`: the size of the largest NUMA node, or the quota if that is less.
    pub fn default_cores(&self) -> usize {
        group_by(&self.cpus, |cpu| cpu.numa_node)[0].len().min(self.quota.unwrap_or(usize::MAX))
    }

    /// Returns the CPU ids of each physical core, from as few NUMA nodes as have `cpu_count` CPUs
    /// together. Cores that share a cache are adjacent, and the cache with the most CPUs comes
    /// first.
    pub fn physical_cores(&self, cpu_count: usize) -> Vec<Vec<usize>> {
        let mut cores = Vec::new();
        let mut selected_count = 0;
        for numa_node in group_by(&self.cpus, |cpu| cpu.numa_node) {
            for cache in group_by(&numa_node, |cpu| cpu.cache) {
                for core in group_by(&cache, |cpu| cpu.core) {
                    cores.push(core.iter().map(|cpu| cpu.id).collect());
                }
            }

            selected_count += numa_node.len();
            if selected_count >= cpu_count {
                break;
            }
        }
        cores
    }
}

/// Groups the CPUs that have equal keys. Larger groups come first, and groups of equal size are
/// sorted by key.
fn group_by(cpus: &[Cpu], key: fn(&Cpu) -> usize) -> Vec<Vec<Cpu>> {
    let mut groups = BTreeMap::<usize, Vec<Cpu>>::new();
    cpus.iter().for_each(|cpu| groups.entry(key(cpu)).or_default().push(*cpu));

    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|group| Reverse(group.len()));
    groups
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |key| group_by(&self.cpus, key).len();
        let cores = count(|cpu| cpu.core);
        let caches = count(|cpu| cpu.cache);
        let numa_nodes = count(|cpu| cpu.numa_node);
        let cpus = self.cpus.len();

        write!(
            f,
            "{cpus} CPU(s) in {cores} core(s), {caches} last-level cache(s) and {numa_nodes} NUMA \
             node(s)"
        )?;
        self.quota.map_or(Ok(()), |quota| write!(f, ", with a quota of {quota} CPU(s)"))
    }
}

//! Decides which stages share a thread, and which CPU each thread is pinned to. The layout is a
//! pure function of the number of cores, the topology and the pinning policy.

#[cfg(test)]
mod tests;
mod topology;

pub use topology::{Cpu, Topology};

/// A pipeline stage to be assigned to a thread. `Wal` and `Checkpoint` use the disk through their
/// event loops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Edge,
    Order,
    Wal,
    Peer,
    Apply,
    Checkpoint,
}

/// One event loop thread, with its stages in execution order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopSpec {
    pub name: String,
    pub stages: Vec<Stage>,
    /// The CPU to pin the thread to, or `None` to let the kernel choose.
    pub cpu: Option<usize>,
}

impl LoopSpec {
    pub fn runs(&self, stage: Stage) -> bool {
        self.stages.contains(&stage)
    }
}

/// One end of a channel, which is either one of the edges or a stage of another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Stage(Stage),
    Edge(usize),
}

impl Endpoint {
    /// The name of this endpoint in the metrics of channels. Dashboards depend on these names, so
    /// two of them differ from the names of their stages.
    pub fn name(self) -> String {
        match self {
            Endpoint::Stage(Stage::Wal) => "store".into(),
            Endpoint::Stage(Stage::Checkpoint) => "storage".into(),
            Endpoint::Stage(stage) => format!("{stage:?}").to_lowercase(),
            Endpoint::Edge(ordinal) => format!("edge{ordinal}"),
        }
    }

    /// The position in `loops` of the loop that runs this endpoint.
    pub fn loop_index(self, loops: &[LoopSpec]) -> usize {
        let (stage, ordinal) = match self {
            Endpoint::Stage(stage) => (stage, 0),
            Endpoint::Edge(ordinal) => (Stage::Edge, ordinal),
        };

        (0..loops.len())
            .filter(|&index| loops[index].runs(stage))
            .nth(ordinal)
            .expect("the layout places every stage")
    }
}

/// Whether loops are pinned to cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PinPolicy {
    /// Pin if the node has no CPU quota, and uses its whole affinity mask or a whole NUMA node.
    #[default]
    Auto,
    Yes,
    No,
}

impl PinPolicy {
    fn applies_to(self, cores: usize, topology: &Topology) -> bool {
        match self {
            PinPolicy::Yes => true,
            PinPolicy::No => false,
            // Nodes that share their CPUs would all choose the same ones. A single loop runs best
            // on any idle CPU.
            PinPolicy::Auto => {
                cores > 1
                    && topology.quota.is_none()
                    && (topology.default_cores()..=topology.cpus.len()).contains(&cores)
            }
        }
    }
}

/// The maximum number of edges. An `Origin` stores the edge id in one byte, and half of the values
/// are reserved.
pub const EDGES_MAX: usize = 64;

/// With at least this many cores, the checkpoint stage gets its own thread.
const CHECKPOINT_THREAD_CORES_MIN: usize = 4;
/// With at least this many cores, the order stage gets its own thread.
const ORDER_THREAD_CORES_MIN: usize = 8;
/// With at least this many cores, three cores get no event loop, so that the kernel can use them.
const KERNEL_RESERVE_CORES_MIN: usize = 16;

/// Returns the loops for a node that may use `cores` of the CPUs in `topology`. The loops of the
/// edges come first.
///
/// With one core, or several nodes on one host, everything runs in one loop without cross-thread
/// hand-offs. With two or three cores, edges share loops with other stages, so that reads can use
/// two cores. The number of edges then grows with the cores, because parsing and system calls are
/// most of the work, while ordering needs only one thread.
pub fn layout(cores: usize, topology: &Topology, pin: PinPolicy) -> Vec<LoopSpec> {
    let serial_threads = serial_threads(cores);
    let serial_count = serial_threads.len();
    let is_pinned = pin.applies_to(cores, topology);
    let (cpus, sibling_count) = cpus_by_preference(topology, cores);

    let mut edge_count = edge_thread_count(cores);
    if is_pinned && (ORDER_THREAD_CORES_MIN..=cpus.len()).contains(&cores) {
        // Leave the siblings of apply and order idle, because these two stages limit the throughput
        // of a large node.
        let free_cpus = (cpus.len() - sibling_count).saturating_sub(serial_count);
        edge_count = edge_count.min(free_cpus).max(1);
    }

    let cpu_at = |position: usize| is_pinned.then(|| cpus[position % cpus.len()]);
    let mut loops = Vec::new();
    for index in 0..edge_count {
        let cpu = cpu_at(serial_count + index);
        loops.push(LoopSpec { name: format!("edge-{index}"), stages: vec![Stage::Edge], cpu });
    }
    for (name, stages, position) in serial_threads {
        loops.push(LoopSpec { name: name.into(), stages, cpu: cpu_at(position) });
    }

    // The checkpoint thread sleeps most of the time, so it gets no CPU of its own. The kernel runs
    // it on the least busy CPU.
    if cores >= CHECKPOINT_THREAD_CORES_MIN {
        loops.push(LoopSpec { name: "storage".into(), stages: vec![Stage::Checkpoint], cpu: None });
    }
    loops
}

/// The number of threads that run only an edge.
fn edge_thread_count(cores: usize) -> usize {
    match cores {
        0..=2 => 0,
        3..ORDER_THREAD_CORES_MIN => cores - 2,
        ORDER_THREAD_CORES_MIN..KERNEL_RESERVE_CORES_MIN => cores - 3,
        _ => (cores - 6).min(EDGES_MAX),
    }
}

/// The threads of the stages that exist once. Each has a name, its stages, and the position of its
/// CPU in `cpus_by_preference`.
fn serial_threads(cores: usize) -> Vec<(&'static str, Vec<Stage>, usize)> {
    use Stage::*;
    match cores {
        0 | 1 => vec![("node", vec![Edge, Order, Wal, Peer, Apply, Checkpoint], 0)],
        2 => vec![
            ("order", vec![Edge, Order, Wal, Peer], 1),
            ("apply", vec![Edge, Apply, Checkpoint], 0),
        ],
        3 => {
            vec![("order", vec![Edge, Order, Wal, Peer], 1), ("apply", vec![Apply, Checkpoint], 0)]
        }
        CHECKPOINT_THREAD_CORES_MIN..ORDER_THREAD_CORES_MIN => {
            vec![("order", vec![Order, Wal, Peer], 1), ("apply", vec![Apply], 0)]
        }
        _ => vec![
            ("order", vec![Order], 1),
            ("store", vec![Wal, Peer], 2),
            ("apply", vec![Apply], 0),
        ],
    }
}

/// Lists one CPU of each physical core, and then their siblings. The siblings of the first two CPUs
/// come last. Also returns the number of these last siblings.
fn cpus_by_preference(topology: &Topology, cpu_count: usize) -> (Vec<usize>, usize) {
    let cores = topology.physical_cores(cpu_count);
    let (first_cores, other_cores) = cores.split_at(cores.len().min(2));
    let mut cpus = Vec::from_iter(cores.iter().map(|core| core[0]));
    cpus.extend(other_cores.iter().chain(first_cores).flat_map(|core| &core[1..]));
    (cpus, first_cores.iter().map(|core| core.len() - 1).sum())
}

pub fn edge_count(loops: &[LoopSpec]) -> usize {
    loops.iter().filter(|spec| spec.runs(Stage::Edge)).count()
}

/// Keeps only the first `count` edges.
pub fn truncate_edges(loops: &mut Vec<LoopSpec>, count: usize) {
    loops.iter_mut().skip(count).for_each(|spec| spec.stages.retain(|stage| *stage != Stage::Edge));
    loops.retain(|spec| !spec.stages.is_empty());
}

/// Describes the threads in one line, such as "2 edges on CPUs 2 3, order on CPU 1, apply on CPU
/// 0".
pub fn describe(loops: &[LoopSpec]) -> String {
    let describe_group = |group: &[LoopSpec]| {
        let name = match group[0].stages[..] {
            [Stage::Edge] => "edge",
            [Stage::Edge, ..] if loops.len() > 1 => &format!("edge and {}", group[0].name),
            _ => &group[0].name,
        };
        let cpus =
            Vec::from_iter(group.iter().filter_map(|spec| Some(spec.cpu?.to_string()))).join(" ");

        match (group.len(), cpus.is_empty()) {
            (1, true) => name.to_owned(),
            (1, false) => format!("{name} on CPU {cpus}"),
            (count, true) => format!("{count} {name}s"),
            (count, false) => format!("{count} {name}s on CPUs {cpus}"),
        }
    };

    Vec::from_iter(loops.chunk_by(|a, b| a.stages == b.stages).map(describe_group)).join(", ")
}

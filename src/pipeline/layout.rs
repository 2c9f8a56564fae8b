//! Decides which stages share a thread, and which core each thread is pinned to. The layout depends only on the number of cores
//! and the pinning policy.

/// A pipeline stage to be assigned to a thread. `Store` writes through the I/O ring of its event loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Edge,
    Order,
    Store,
    Peer,
    Apply,
}

/// One event loop thread, with its stages in execution order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopSpec {
    pub name: String,
    pub stages: Vec<Stage>,
    /// The core to pin the thread to, or `None` to let the kernel choose.
    pub core: Option<usize>,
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
    /// The name of this endpoint in the metrics of channels.
    pub fn name(self) -> String {
        match self {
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
        (0..loops.len()).filter(|&index| loops[index].runs(stage)).nth(ordinal).expect("the layout places every stage")
    }
}

/// Whether loops are pinned to cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PinPolicy {
    /// Pin only if there is a core for each loop.
    #[default]
    Auto,
    Yes,
    No,
}

/// The maximum number of edges. An `Origin` stores the edge id in one byte, and half of the values are reserved.
pub const EDGES_MAX: usize = 64;

/// With at least this many cores, the order stage gets its own thread.
const ORDER_THREAD_CORES_MIN: usize = 8;
/// With at least this many cores, three cores get no event loop, so that the kernel can use them.
const KERNEL_RESERVE_CORES_MIN: usize = 16;

/// Returns the loops for a node that may use `cores` cores, on a machine that has `online_cores`.
///
/// With one core, or several nodes on one host, everything runs in one loop without cross-thread hand-offs. With two or more
/// cores, the edges get their own loops. The number of edges grows with the cores, because parsing and system calls are most of
/// the work, while ordering needs only one thread.
pub fn layout(cores: usize, online_cores: usize, pin: PinPolicy) -> Vec<LoopSpec> {
    use Stage::*;
    let edge_count = match cores {
        0 | 1 => 0,
        2 => 1,
        3..ORDER_THREAD_CORES_MIN => cores - 2,
        ORDER_THREAD_CORES_MIN..KERNEL_RESERVE_CORES_MIN => cores - 3,
        _ => (cores - 6).min(EDGES_MAX),
    };
    let core_threads = match cores {
        0 | 1 => vec![("node", vec![Edge, Order, Store, Peer, Apply])],
        2 => vec![("core", vec![Order, Store, Peer, Apply])],
        3..ORDER_THREAD_CORES_MIN => vec![("order", vec![Order, Store, Peer]), ("apply", vec![Apply])],
        _ => vec![("order", vec![Order]), ("store", vec![Store, Peer]), ("apply", vec![Apply])],
    };
    let mut threads: Vec<_> = (0..edge_count).map(|number| (format!("edge-{number}"), vec![Edge])).collect();
    threads.extend(core_threads.into_iter().map(|(name, stages)| (name.to_owned(), stages)));
    let is_pinned = match pin {
        PinPolicy::Yes => true,
        PinPolicy::No => false,
        // A single loop is not pinned: the kernel moves it to an idle core, which is better than a fixed choice.
        PinPolicy::Auto => threads.len() > 1 && threads.len() <= online_cores,
    };
    let core = |n: usize| is_pinned.then_some(n % online_cores.max(1));
    (0..).zip(threads).map(|(n, (name, stages))| LoopSpec { name, stages, core: core(n) }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_layout(loops: &[LoopSpec]) -> String {
        let format_loop = |spec: &LoopSpec| {
            let stages: Vec<_> = spec.stages.iter().map(|stage| format!("{stage:?}").to_lowercase()).collect();
            stages.join(" ") + &spec.core.map_or(String::new(), |core| format!("@{core}"))
        };
        loops.iter().map(format_loop).collect::<Vec<_>>().join(" | ")
    }

    #[test]
    fn layouts_match_the_expected_table() {
        for (cores, online_cores, pin, expected) in [
            (1, 2, PinPolicy::Auto, "edge order store peer apply"),
            (1, 2, PinPolicy::Yes, "edge order store peer apply@0"),
            (2, 2, PinPolicy::Auto, "edge@0 | order store peer apply@1"),
            (2, 2, PinPolicy::No, "edge | order store peer apply"),
            (2, 1, PinPolicy::Auto, "edge | order store peer apply"),
            (3, 4, PinPolicy::Auto, "edge@0 | order store peer@1 | apply@2"),
            (4, 4, PinPolicy::Auto, "edge@0 | edge@1 | order store peer@2 | apply@3"),
            (4, 2, PinPolicy::Yes, "edge@0 | edge@1 | order store peer@0 | apply@1"),
            (8, 8, PinPolicy::Auto, "edge@0 | edge@1 | edge@2 | edge@3 | edge@4 | order@5 | store peer@6 | apply@7"),
            (
                16,
                16,
                PinPolicy::Auto,
                "edge@0 | edge@1 | edge@2 | edge@3 | edge@4 | edge@5 | edge@6 | edge@7 | edge@8 | edge@9 | order@10 | \
                 store peer@11 | apply@12",
            ),
        ] {
            let loops = layout(cores, online_cores, pin);
            assert_eq!(format_layout(&loops), expected, "{cores} of {online_cores}, {pin:?}");
        }
    }

    #[test]
    fn every_stage_is_placed_on_any_machine() {
        for cores in 0..200 {
            let loops = layout(cores, cores, PinPolicy::Auto);
            assert!(loops.len() <= cores.max(1));
            for stage in [Stage::Order, Stage::Store, Stage::Peer, Stage::Apply] {
                assert_eq!(loops.iter().flat_map(|spec| &spec.stages).filter(|placed| **placed == stage).count(), 1);
            }
            let edge_count =
                loops.iter().flat_map(|spec| &spec.stages).filter(|placed| **placed == Stage::Edge).count();
            assert!((1..=EDGES_MAX).contains(&edge_count));
        }
    }
}

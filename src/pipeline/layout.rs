//! Decides which stages share a thread, and which core each thread is pinned to. A pure function of the number of cores.

/// A stage, as the layout places it. `Store` writes through the ring of its loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Edge,
    Order,
    Store,
    Peer,
    Apply,
}

/// One thread, its stages in the order in which they turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loop {
    pub name: String,
    pub stages: Vec<Stage>,
    /// The core that it is pinned to; `None`: the kernel chooses one.
    pub core: Option<usize>,
}

impl Loop {
    pub fn runs(&self, stage: Stage) -> bool {
        self.stages.contains(&stage)
    }
}

/// One end of a lane: a stage, or one of several edges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Stage(Stage),
    Edge(usize),
}

impl Endpoint {
    /// The position in `loops` of the loop that runs this stage.
    pub fn loop_in(self, loops: &[Loop]) -> usize {
        let (stage, nth) = match self {
            Endpoint::Stage(stage) => (stage, 0),
            Endpoint::Edge(nth) => (Stage::Edge, nth),
        };
        (0..loops.len()).filter(|&at| loops[at].runs(stage)).nth(nth).expect("the layout places every stage")
    }
}

/// Whether loops are pinned to cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Pin {
    /// If there is a core for each loop.
    #[default]
    Auto,
    Yes,
    No,
}

/// The maximum number of edges. An origin holds the lane's number in one byte, and half of its values are for other uses.
pub const EDGES_MAX: usize = 64;

/// From this number of cores on, `order` has a thread of its own.
const MANY: usize = 8;
/// From this number of cores on, three are left to the kernel.
const LARGE: usize = 16;

/// Returns the loops for a node that may use `cores` cores, on a machine that has `online`.
///
/// With one core, or several nodes on one host, everything runs in one loop, without hand-overs between threads. From two cores
/// on, the clients' sockets have loops of their own, whose number grows with the cores: parsing and system calls are most of the
/// work, while ordering needs a single thread.
pub fn layout(cores: usize, online: usize, pin: Pin) -> Vec<Loop> {
    use Stage::*;
    let mut shape: Vec<(String, Vec<Stage>)> = Vec::new();
    let edges = match cores {
        0 | 1 => 0,
        2 => 1,
        3..MANY => cores - 2,
        MANY..LARGE => cores - 3,
        _ => (cores - 6).min(EDGES_MAX),
    };
    shape.extend((0..edges).map(|n| (format!("edge-{n}"), vec![Edge])));
    match cores {
        0 | 1 => shape.push(("node".into(), vec![Edge, Order, Store, Peer, Apply])),
        2 => shape.push(("core".into(), vec![Order, Store, Peer, Apply])),
        3..MANY => {
            shape.push(("order".into(), vec![Order, Store, Peer]));
            shape.push(("apply".into(), vec![Apply]));
        }
        _ => {
            shape.push(("order".into(), vec![Order]));
            shape.push(("store".into(), vec![Store, Peer]));
            shape.push(("apply".into(), vec![Apply]));
        }
    }
    let pinned = match pin {
        Pin::Yes => true,
        Pin::No => false,
        // A single loop is not pinned: the kernel moves it to an idle core, which is better than a fixed choice.
        Pin::Auto => shape.len() > 1 && shape.len() <= online,
    };
    let core = |n: usize| pinned.then_some(n % online.max(1));
    (0..).zip(shape).map(|(n, (name, stages))| Loop { name, stages, core: core(n) }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(loops: &[Loop]) -> String {
        let one = |l: &Loop| {
            let stages: Vec<_> = l.stages.iter().map(|p| format!("{p:?}").to_lowercase()).collect();
            stages.join(" ") + &l.core.map_or(String::new(), |core| format!("@{core}"))
        };
        loops.iter().map(one).collect::<Vec<_>>().join(" | ")
    }

    #[test]
    fn layouts_match_the_expected_table() {
        for (cores, online, pin, wanted) in [
            (1, 2, Pin::Auto, "edge order store peer apply"),
            (1, 2, Pin::Yes, "edge order store peer apply@0"),
            (2, 2, Pin::Auto, "edge@0 | order store peer apply@1"),
            (2, 2, Pin::No, "edge | order store peer apply"),
            (2, 1, Pin::Auto, "edge | order store peer apply"),
            (3, 4, Pin::Auto, "edge@0 | order store peer@1 | apply@2"),
            (4, 4, Pin::Auto, "edge@0 | edge@1 | order store peer@2 | apply@3"),
            (4, 2, Pin::Yes, "edge@0 | edge@1 | order store peer@0 | apply@1"),
            (
                8,
                8,
                Pin::Auto,
                "edge@0 | edge@1 | edge@2 | edge@3 | edge@4 | order@5 | store peer@6 | apply@7",
            ),
            (
                16,
                16,
                Pin::Auto,
                "edge@0 | edge@1 | edge@2 | edge@3 | edge@4 | edge@5 | edge@6 | edge@7 | edge@8 | edge@9 | order@10 | \
                 store peer@11 | apply@12",
            ),
        ] {
            assert_eq!(shown(&layout(cores, online, pin)), wanted, "{cores} of {online}, {pin:?}");
        }
    }

    #[test]
    fn every_stage_is_placed_on_any_machine() {
        for cores in 0..200 {
            let loops = layout(cores, cores, Pin::Auto);
            assert!(loops.len() <= cores.max(1));
            for stage in [Stage::Order, Stage::Store, Stage::Peer, Stage::Apply] {
                assert_eq!(loops.iter().flat_map(|l| &l.stages).filter(|p| **p == stage).count(), 1);
            }
            let edges = loops.iter().flat_map(|l| &l.stages).filter(|p| **p == Stage::Edge).count();
            assert!((1..=EDGES_MAX).contains(&edges));
        }
    }
}

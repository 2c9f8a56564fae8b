//! Types for the predefined workloads in `catalogue`, many of which reproduce a published
//! benchmark. The published results are not comparable with new measurements, because they come
//! from much older hardware.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::plan::keys::Distribution;
use crate::plan::mix::Mix;
use crate::types::{FaultKind, Job, ReadMode, ServerSelection, WriteKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scale {
    /// A tenth of the connections and keys, so that three servers and loadgen fit on one small host
    Small,
    /// The size of the published benchmark
    Full,
}

/// The parameters of a predefined read/write workload. They replace the corresponding flags.
#[derive(Clone, Copy, Debug)]
pub struct LoadSpec {
    pub conns: usize,
    pub depth: usize,
    pub keys: u64,
    pub value_size: usize,
    /// The percentage of reads, or `None` to use `--reads`.
    pub reads: Option<f64>,
    pub dist: Distribution,
    /// The read consistency, or `None` for the default of the system's own clients.
    pub read_mode: Option<ReadMode>,
    pub spread: ServerSelection,
    /// Whether the workload has the same size for every `--scale`.
    pub ignores_scale: bool,
    /// Operations per second, or 0 for a closed loop.
    pub rate: f64,
    pub fault_kind: Option<FaultKind>,
    pub writes: WriteKind,
    /// The key length, or `None` for the default of `--key-size`.
    pub key_size: Option<usize>,
    pub watchers: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
pub enum WorkloadKind {
    /// Reads and writes of keys.
    LoadSpec(LoadSpec),
    /// A scripted workload, and its default number of clients.
    Job(Job, usize),
    /// The text of a workload file.
    File(&'static str),
}

impl WorkloadKind {
    /// Describes the number of clients and keys at both scales.
    pub fn describe_size(self) -> String {
        let full = match self {
            WorkloadKind::LoadSpec(load) => load,
            WorkloadKind::Job(_, clients) => {
                return format!("{clients} clients by default (--clients)");
            }
            WorkloadKind::File(text) => {
                let clients = toml::from_str(text).map_or(0, |mix: Mix| mix.client_count());
                return format!("{clients} clients by default (--clients); a workload file");
            }
        };
        let small = full.scaled(Scale::Small);
        let describe = |load: LoadSpec| {
            format!("{} connections x {}, {} keys", load.conns, load.depth, load.keys)
        };

        if full.writes == WriteKind::Insert && full.reads == Some(0.0) {
            format!(
                "small: {} connections x {}; full: {}; every write creates a new key",
                small.conns, small.depth, full.conns
            )
        } else if full.ignores_scale {
            format!("small: {}; full: the same", describe(small))
        } else {
            format!("small: {}; full: {}", describe(small), describe(full))
        }
    }
}

pub struct Workload {
    pub name: &'static str,
    /// Empty for a workload file, which has its own.
    pub description: &'static str,
    pub source: &'static str,
    /// The results that the authors of the original benchmark have published, if any.
    pub published_results: Option<&'static str>,
    pub kind: WorkloadKind,
}

impl Workload {
    pub const fn description(self, description: &'static str) -> Workload {
        Workload { description, ..self }
    }

    pub const fn published(self, results: &'static str) -> Workload {
        Workload { published_results: Some(results), ..self }
    }
}

impl LoadSpec {
    pub const fn reads(self, percent: f64) -> LoadSpec {
        LoadSpec { reads: Some(percent), ..self }
    }

    pub const fn dist(self, dist: Distribution) -> LoadSpec {
        LoadSpec { dist, ..self }
    }

    pub const fn read_mode(self, mode: ReadMode) -> LoadSpec {
        LoadSpec { read_mode: Some(mode), ..self }
    }

    pub const fn at_leader(self) -> LoadSpec {
        LoadSpec { spread: ServerSelection::Leader, ..self }
    }

    pub const fn writes(self, writes: WriteKind) -> LoadSpec {
        LoadSpec { writes, ..self }
    }

    pub const fn key_size(self, key_size: usize) -> LoadSpec {
        LoadSpec { key_size: Some(key_size), ..self }
    }

    pub const fn watchers(self, watchers: usize) -> LoadSpec {
        LoadSpec { watchers: Some(watchers), ..self }
    }

    pub const fn rate(self, rate: f64) -> LoadSpec {
        LoadSpec { rate, ..self }
    }

    pub const fn fault_kind(self, fault_kind: FaultKind) -> LoadSpec {
        LoadSpec { fault_kind: Some(fault_kind), ..self }
    }

    pub const fn ignores_scale(self) -> LoadSpec {
        LoadSpec { ignores_scale: true, ..self }
    }

    pub fn scaled(mut self, scale: Scale) -> LoadSpec {
        if scale == Scale::Small && !self.ignores_scale {
            self.conns = self.conns.div_ceil(10);
            self.keys = self.keys.div_ceil(10);
        }
        self
    }
}

//! Types for the predefined workloads in `catalogue`, many of which reproduce a published
//! benchmark. The published results are not comparable with new measurements, because they come
//! from much older hardware.

use std::fmt::Write;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::plan::catalogue::WORKLOADS;
use crate::plan::keys::Distribution;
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
}

pub struct Workload {
    pub name: &'static str,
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

pub fn find(name: &str) -> Result<&'static Workload> {
    let workload = WORKLOADS.iter().find(|workload| workload.name == name);
    workload
        .with_context(|| format!("there is no workload {name}; `loadgen list` shows all workloads"))
}

pub fn list() -> String {
    let mut text = String::new();
    for workload in WORKLOADS {
        let _ = writeln!(text, "{}\n    {}", workload.name, workload.description);
        let describe_size = |scale: Scale, load: LoadSpec| {
            let load = load.scaled(scale);
            let name = format!("{scale:?}").to_lowercase();
            format!("{name}: {} connections x {}, {} keys", load.conns, load.depth, load.keys)
        };
        let _ = match workload.kind {
            WorkloadKind::Job(_, clients) => {
                writeln!(text, "    {clients} clients by default (--clients)")
            }
            WorkloadKind::LoadSpec(load)
                if load.writes == WriteKind::Insert && load.reads == Some(0.0) =>
            {
                let small_load = load.scaled(Scale::Small);
                let small_conns = small_load.conns;
                let full_conns = load.conns;
                let depth = load.depth;
                writeln!(
                    text,
                    "    small: {small_conns} connections x {depth}; full: {full_conns}; every \
                     write creates a new key"
                )
            }
            WorkloadKind::LoadSpec(load) if load.ignores_scale => {
                writeln!(text, "    {}; full: the same", describe_size(Scale::Small, load))
            }
            WorkloadKind::LoadSpec(load) => {
                writeln!(
                    text,
                    "    {}; {}",
                    describe_size(Scale::Small, load),
                    describe_size(Scale::Full, load)
                )
            }
        };
        let _ = writeln!(
            text,
            "    source: {}; published: {}",
            workload.source,
            workload.published_results.unwrap_or("-")
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_the_small_scale_is_a_tenth() {
        for (index, workload) in WORKLOADS.iter().enumerate() {
            assert!(
                WORKLOADS[index + 1..].iter().all(|other| other.name != workload.name),
                "{}",
                workload.name
            );
        }
        let small_load = |name: &str| match find(name).expect("it is in the catalogue").kind {
            WorkloadKind::LoadSpec(load) => load.scaled(Scale::Small),
            other => panic!("{other:?}"),
        };
        let ratio_load = small_load("zk10-ratio");
        assert_eq!((ratio_load.conns, ratio_load.depth, ratio_load.keys), (25, 100, 1000));
        assert_eq!((small_load("etcd-put-1").conns, small_load("failover-kill").conns), (1, 9));
        assert!(find("nothing").is_err_and(|error| error.to_string().contains("no workload")));
        let text = list();
        assert!(text.contains(
            "    small: 25 connections x 100, 1000 keys; full: 250 connections x 100, 10000 keys\n"
        ));
        assert!(text.contains("discover\n"));
    }
}

//! Workloads by name: what was published, by whom, and how it is replayed. Published figures are context, not a
//! comparison: hardware differs by a decade. The list itself is in `catalogue`.

use std::fmt::Write;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

pub use crate::plan::catalogue::ALL;
use crate::plan::catalogue::NONE;
use crate::plan::keys::Dist;
use crate::words::{Harm, Job, ReadMode, Spread, Writes};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scale {
    /// A tenth of the connections and keys: three servers and loadgen on one small host
    Small,
    /// As published
    Full,
}

/// The load of a workload, in place of flags.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub conns: usize,
    pub depth: usize,
    pub keys: u64,
    pub value_size: usize,
    /// `None`: chosen with `--reads`.
    pub reads: Option<f64>,
    pub dist: Dist,
    /// `None`: the default of the system's own clients.
    pub read_mode: Option<ReadMode>,
    pub spread: Spread,
    /// The same at any scale.
    pub fixed: bool,
    /// Operations per second; 0: a closed loop.
    pub rate: f64,
    pub harm: Option<Harm>,
    pub writes: Writes,
    /// `None`: the prefix, and as many digits as needed.
    pub key_size: Option<usize>,
    pub watchers: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
pub enum How {
    /// Reads and writes of keys.
    Load(Load),
    /// A scripted workload, and its default number of clients.
    Job(Job, usize),
}

pub struct Workload {
    pub name: &'static str,
    pub what: &'static str,
    pub source: &'static str,
    pub published: &'static str,
    pub how: How,
}

impl Load {
    pub const fn reads(self, percent: f64) -> Load {
        Load { reads: Some(percent), ..self }
    }

    pub const fn dist(self, dist: Dist) -> Load {
        Load { dist, ..self }
    }

    pub const fn mode(self, mode: ReadMode) -> Load {
        Load { read_mode: Some(mode), ..self }
    }

    pub const fn at_leader(self) -> Load {
        Load { spread: Spread::Leader, ..self }
    }

    pub const fn writes(self, writes: Writes) -> Load {
        Load { writes, ..self }
    }

    pub const fn key_size(self, key_size: usize) -> Load {
        Load { key_size: Some(key_size), ..self }
    }

    pub const fn watchers(self, watchers: usize) -> Load {
        Load { watchers: Some(watchers), ..self }
    }

    pub const fn rate(self, rate: f64) -> Load {
        Load { rate, ..self }
    }

    pub const fn harm(self, harm: Harm) -> Load {
        Load { harm: Some(harm), ..self }
    }

    pub const fn fixed(self) -> Load {
        Load { fixed: true, ..self }
    }

    pub const fn how(self) -> How {
        How::Load(self)
    }

    pub fn scaled(mut self, scale: Scale) -> Load {
        if scale == Scale::Small && !self.fixed {
            self.conns = self.conns.div_ceil(10);
            self.keys = self.keys.div_ceil(10);
        }
        self
    }
}

/// Workloads from the literature that are not replayed yet.
const NOT_YET: &str = "zk10-bcast zk10-barrier zkdoc-faults zksmoke zklat-cores zkbrown zab-tput zab-lat etcd-demo-get \
    etcd-watch-mem etcd-rw-heatmap rk-create rk-mixed k8s-nodelease lock-many stm-lock queue config-blob failover-cut transfer disk-slow";

pub fn find(name: &str) -> Result<How, String> {
    match ALL.iter().find(|workload| workload.name == name).map(|workload| workload.how) {
        Some(how) => Ok(how),
        None if NOT_YET.split(' ').any(|known| known == name) => {
            Err(format!("workload {name} is not implemented yet"))
        }
        None => Err(format!("there is no workload {name}; `loadgen list` shows all")),
    }
}

/// The description of a workload.
pub fn what(name: &str) -> Option<&'static str> {
    ALL.iter().find(|workload| workload.name == name).map(|workload| workload.what)
}

/// The workload, if figures were published for it.
pub fn published(name: &str) -> Option<&'static Workload> {
    ALL.iter().find(|workload| workload.name == name && workload.published != NONE)
}

pub fn list() -> String {
    let mut text = String::new();
    for workload in ALL {
        let _ = writeln!(text, "{}", workload.name);
        let _ = writeln!(text, "    {}", workload.what);
        let size = |scale: Scale, load: Load| {
            let load = load.scaled(scale);
            let name = format!("{scale:?}").to_lowercase();
            format!("{name}: {} connections x {}, {} keys", load.conns, load.depth, load.keys)
        };
        let _ = match workload.how {
            How::Job(_, clients) => writeln!(text, "    {clients} clients unless --clients says otherwise"),
            How::Load(load) if load.writes == Writes::Insert && load.reads == Some(0.0) => {
                let all = load.scaled(Scale::Small);
                let (small, full, depth) = (all.conns, load.conns, load.depth);
                writeln!(
                    text,
                    "    small: {small} connections x {depth}; full: {full}; keys as they come, new in every run"
                )
            }
            How::Load(load) if load.fixed => {
                writeln!(text, "    {}; full: the same", size(Scale::Small, load))
            }
            How::Load(load) => {
                writeln!(text, "    {}; {}", size(Scale::Small, load), size(Scale::Full, load))
            }
        };
        let _ = writeln!(text, "    source: {}; published: {}", workload.source, workload.published);
    }
    let _ = writeln!(text, "not yet: {}", NOT_YET.replace(' ', ", "));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_the_small_scale_is_a_tenth() {
        for (nth, workload) in ALL.iter().enumerate() {
            assert!(ALL[nth + 1..].iter().all(|other| other.name != workload.name), "{}", workload.name);
        }
        let small = |name: &str| match find(name).expect("replayed") {
            How::Load(load) => load.scaled(Scale::Small),
            other => panic!("{other:?}"),
        };
        let ratio = small("zk10-ratio");
        assert_eq!((ratio.conns, ratio.depth, ratio.keys), (25, 100, 1000));
        assert_eq!((small("etcd-put-1").conns, small("failover-kill").conns), (1, 9));
        assert!(find("disk-slow").unwrap_err().contains("not implemented yet"));
        assert!(find("nothing").unwrap_err().contains("no workload"));
        let text = list();
        assert!(text.contains(
            "    small: 25 connections x 100, 1000 keys; full: 250 connections x 100, 10000 keys\n"
        ));
        assert!(text.contains("discover\n"));
    }
}

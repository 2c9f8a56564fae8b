//! The clients of a run: their connections, and the threads, processes and hosts that serve them.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::clock::MILLI;
use crate::hosts::inventory::LoadHosts;
use crate::plan::args::{LoadArgs, ZERO_FLAG_ERROR};

pub(super) const CONNS_MAX: usize = 100_000;
const DEPTH_MAX: usize = 1 << 20;

/// There is at least one thread, and each thread has at least one connection. All load hosts run
/// the same number of processes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Clients {
    conns: usize,
    depth: usize,
    watchers: usize,
    threads: usize,
    procs: usize,
    #[serde(skip)]
    hosts: LoadHosts,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    second_address: Option<IpAddr>,
    realtime: bool,
    busy_poll_us: u32,
    timeout_ms: u64,
}

impl Clients {
    pub(super) fn new(args: &LoadArgs, mut hosts: LoadHosts) -> Result<Clients> {
        let &LoadArgs { conns, depth, threads, mut procs, .. } = args;
        if let LoadHosts::Listed(hosts) = &mut hosts {
            // A load with few connections uses only the first hosts.
            let threads_per_host = (procs * threads).max(1);
            hosts.truncate((conns / threads_per_host).max(1));
            procs *= hosts.len();
        }

        if conns == 0 || conns > CONNS_MAX {
            bail!("--conns {conns} is not between 1 and {CONNS_MAX}");
        }
        if depth == 0 || depth > DEPTH_MAX {
            bail!("--depth {depth} is not between 1 and {DEPTH_MAX}");
        }
        if threads == 0 || procs == 0 || threads * procs > conns {
            bail!("--threads {threads} in --procs {procs} are not between 1 and --conns {conns}");
        }
        ensure!(args.timeout_ms > 0, ZERO_FLAG_ERROR);

        Ok(Clients {
            conns,
            depth,
            watchers: args.watchers.unwrap_or(0),
            threads,
            procs,
            hosts,
            second_address: args.second_address,
            realtime: args.realtime,
            busy_poll_us: args.busy_poll_us,
            timeout_ms: args.timeout_ms,
        })
    }

    /// The number of logical clients. Several clients may share one connection.
    pub fn count(&self) -> usize {
        self.conns * self.depth
    }

    pub fn conns(&self) -> usize {
        self.conns
    }

    /// The indexes of the connections that one of the `total_threads` opens.
    pub fn conns_of(&self, thread: usize) -> Range<usize> {
        let first_conn = |thread: usize| self.conns * thread / self.total_threads();
        first_conn(thread)..first_conn(thread + 1)
    }

    /// The maximum number of outstanding operations per connection.
    pub fn depth(&self) -> usize {
        self.depth
    }

    /// The number of additional clients that watch all keys during the run.
    pub fn watchers(&self) -> usize {
        self.watchers
    }

    /// The number of threads in each process.
    pub fn threads(&self) -> usize {
        self.threads
    }

    /// The number of processes on all load hosts together.
    pub fn procs(&self) -> usize {
        self.procs
    }

    pub fn total_threads(&self) -> usize {
        self.threads * self.procs
    }

    pub fn hosts(&self) -> &LoadHosts {
        &self.hosts
    }

    /// The local address of clients that a server must tell apart from the others.
    pub fn second_address(&self) -> IpAddr {
        self.second_address.unwrap_or(Ipv4Addr::new(127, 0, 0, 2).into())
    }

    pub fn wants_realtime(&self) -> bool {
        self.realtime
    }

    pub fn busy_poll_ns(&self) -> u64 {
        1_000 * u64::from(self.busy_poll_us)
    }

    pub fn timeout_ns(&self) -> u64 {
        self.timeout_ms * MILLI
    }

    pub(super) fn set_depth(&mut self, depth: usize) {
        assert!((1..=DEPTH_MAX).contains(&depth));
        self.depth = depth;
    }

    pub(super) fn remove_watchers(&mut self) {
        self.watchers = 0;
    }
}

//! The statistics for the four-letter words, admin pages and metrics, per lane and for the whole node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};

use quorate_base::ConnId;
use quorate_door::{Addresses, Seen};

use super::conn_stats::{ConnStats, Count};
use super::lists::{Dump, Lists};
use super::locals::Register;

/// The node's current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mode {
    /// One node, no peers.
    Standalone = 0,
    Leader = 1,
    Follower = 2,
    Observer = 3,
}

impl Mode {
    pub fn name(self) -> &'static str {
        match self {
            Mode::Standalone => "standalone",
            Mode::Leader => "leader",
            Mode::Follower => "follower",
            Mode::Observer => "observer",
        }
    }
}

/// One lane's counters, on cache lines of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Lane {
    pub received: Count,
    pub sent: Count,
    pub connections: Count,
    pub rejected: Count,
    pub outstanding: Count,
    pub events: Count,
    pub watches: Count,
    pub auth_failed: Count,
    /// The number of answered requests, and their total and maximum latency in microseconds.
    pub answered: Count,
    pub latency_us: Count,
    pub latency_us_max: Count,
    /// The number of data watches, of connections with watches, and of watched paths.
    pub data_watches: Count,
    pub watching: Count,
    pub watched_paths: Count,
    /// The lane's connections. Locked only to add, remove or list them.
    conns: Mutex<BTreeMap<ConnId, Arc<ConnStats>>>,
}

impl Lane {
    pub fn latency(&self, us: u64) {
        self.answered.add(1);
        self.latency_us.add(us);
        if us > self.latency_us_max.get() {
            self.latency_us_max.set(us);
        }
    }

    pub fn enter(&self, conn: ConnId, stats: Arc<ConnStats>) {
        self.conns.lock().expect("the lock is not poisoned").insert(conn, stats);
    }

    pub fn leave(&self, conn: ConnId) {
        self.conns.lock().expect("the lock is not poisoned").remove(&conn);
    }
}

/// The size of the tree after the last command.
#[derive(Debug, Default)]
pub struct Facts {
    pub zxid: Count,
    /// The number of znodes. ZooKeeper reports one more, because it counts the root twice.
    pub nodes: Count,
    pub ephemerals: Count,
    pub bytes: Count,
    pub sessions: Count,
}

/// The node's view of the ensemble.
#[derive(Debug, Default)]
pub struct Standing {
    /// The number of voters. 0 or 1 on a standalone node.
    pub voters: Count,
    /// The leader's id, or 0.
    pub leader: Count,
    /// On the leader: the number of members that are in contact with it.
    pub followers: Count,
    /// On the leader: when it took over, on the stages' clock.
    pub leading_since_ms: Count,
}

#[derive(Debug)]
pub struct Board {
    lanes: Vec<Lane>,
    mode: AtomicU8,
    pub addresses: Addresses,
    pub facts: Facts,
    pub lists: Lists,
    pub standing: Standing,
    pub locals: Register,
    /// When the node started, on the stages' clock. Adding `wall_ms` converts that clock to wall time.
    pub started_ms: Count,
    pub wall_ms: Count,
}

impl Board {
    pub fn new(lanes: u8) -> Board {
        Board {
            lanes: (0..lanes.max(1)).map(|_| Lane::default()).collect(),
            mode: AtomicU8::new(Mode::Standalone as u8),
            addresses: Addresses::default(),
            facts: Facts::default(),
            lists: Lists::new(usize::from(lanes.max(1))),
            standing: Standing::default(),
            locals: Register::default(),
            started_ms: Count::default(),
            wall_ms: Count::default(),
        }
    }

    /// All connections of all lanes.
    pub fn conns(&self) -> Vec<Arc<ConnStats>> {
        let held = |lane: &Lane| -> Vec<Arc<ConnStats>> {
            lane.conns.lock().expect("the lock is not poisoned").values().cloned().collect()
        };
        self.lanes.iter().flat_map(held).collect()
    }

    /// The mean and maximum request latency in milliseconds.
    pub fn latency_ms(&self) -> (f64, u64) {
        let answered = self.sum(|lane| &lane.answered).max(1) as f64;
        let mean = self.sum(|lane| &lane.latency_us) as f64 / answered / 1000.0;
        (mean, (self.max(|lane| &lane.latency_us_max) + 500) / 1000)
    }

    /// Updates the board after each turn of the apply stage's loop.
    pub fn see(&self, seen: &Seen<'_>) {
        let standing = seen.standing;
        // A cluster of one has no ensemble to show.
        if standing.members.len() > 1 {
            let leads = standing.leader == Some(standing.me);
            let votes = standing.members.iter().any(|member| member.node == standing.me && member.votes);
            let mode = match (leads, votes) {
                (true, _) => Mode::Leader,
                (false, true) => Mode::Follower,
                (false, false) => Mode::Observer,
            };
            if mode != self.mode() {
                self.standing.leading_since_ms.set(seen.now.0 / 1_000_000);
            }
            let voters = standing.members.iter().filter(|member| member.votes).count();
            self.standing.leader.set(standing.leader.map_or(0, |node| u64::from(node.0)));
            self.standing.voters.set(voters as u64);
            self.standing.followers.set(if leads { standing.pulse.followers.read() } else { 0 });
            self.set_mode(mode);
        }
        let tree = seen.machine.tree();
        let [nodes, ephemerals, bytes, sessions] = tree.facts();
        self.facts.zxid.set(tree.zxid());
        self.facts.nodes.set(nodes);
        self.facts.ephemerals.set(ephemerals);
        self.facts.bytes.set(bytes);
        self.facts.sessions.set(sessions);
        self.lists.dump.fill(self.lists.asked(), || {
            let text = |path: &[u8]| String::from_utf8_lossy(path).into_owned();
            let own = tree.ephemerals().map(|(session, own)| (session, own.map(text).collect()));
            Dump { ends: tree.session_ends().collect(), ephemerals: own.collect() }
        });
    }

    /// The lane's own counters. Lanes beyond those planned share the last.
    pub fn lane(&self, lane: u8) -> &Lane {
        &self.lanes[usize::from(lane).min(self.lanes.len() - 1)]
    }

    pub fn set_mode(&self, mode: Mode) {
        self.mode.store(mode as u8, Ordering::Relaxed);
    }

    pub fn mode(&self) -> Mode {
        match self.mode.load(Ordering::Relaxed) {
            1 => Mode::Leader,
            2 => Mode::Follower,
            3 => Mode::Observer,
            _ => Mode::Standalone,
        }
    }

    pub fn sum(&self, count: impl Fn(&Lane) -> &Count) -> u64 {
        self.lanes.iter().fold(0, |sum, lane| sum.wrapping_add(count(lane).get()))
    }

    pub fn max(&self, count: impl Fn(&Lane) -> &Count) -> u64 {
        self.lanes.iter().map(|lane| count(lane).get()).max().unwrap_or(0)
    }

    /// Implements `crst`.
    pub fn reset_conns(&self) {
        self.conns().iter().for_each(|conn| conn.reset());
    }

    /// Implements `srst`.
    pub fn reset(&self) {
        for lane in &self.lanes {
            for count in [&lane.received, &lane.sent, &lane.answered, &lane.latency_us, &lane.latency_us_max]
            {
                count.set(0);
            }
        }
    }
}

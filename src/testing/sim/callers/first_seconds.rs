//! Worlds in which clients of every door use a node from its first accepted connection
//! (`--first-seconds`).
//!
//! When a node starts, some of the ordinary clients move to it, and the usual oracles check their
//! responses. The clients in the module `readers` send local reads to the node to check two more
//! invariants:
//!
//! - 37: a local read never shows a state older than the node's required state.
//! - 38: a node that has a required state serves local reads, with or without a leader.
//!
//! A node's *required state* includes everything that it had applied at least `SETTLE_TIME` before
//! it was killed. The oracle samples the state machines and does not trust the commit index on
//! disk. These worlds have no disk faults, because a damaged disk may lose that index.

mod readers;

use std::collections::{BTreeMap, VecDeque};

use quorate_base::ports::Net;
use quorate_base::{ConnId, Incarnation, Nanos, NodeId};
pub use readers::Door;
use readers::{Progress, Reader};

use super::Callers;
use crate::environment::Environment;
use crate::event::Event;
use crate::faults::{Fault, SwarmConfig};
use crate::net::{DialState, OwnedNetEvent, address};

/// The interval at which the nodes' progress is sampled, and at which new local reads begin.
const SAMPLE_INTERVAL: Nanos = Nanos(20_000_000);
/// A node has this long to record on its disk that a batch is committed.
const SETTLE_TIME: Nanos = Nanos(300_000_000);
/// The readers query a node for this long after it starts.
const STARTUP_PERIOD: Nanos = Nanos(2_000_000_000);
/// The timeout of a local read. The timeout includes the time for loading the snapshot and
/// replaying the log.
const READ_TIMEOUT: Nanos = Nanos(500_000_000);

/// The state of the `--first-seconds` scenario, which checks local reads right after a node starts.
#[derive(Default)]
pub struct FirstSeconds {
    nodes: BTreeMap<NodeId, NodeRecord>,
    /// The pending reads, keyed by dial token.
    reads: BTreeMap<u64, PendingRead>,
    dial_count: u64,
    outage: Outage,
}

/// The oracle's record of one data directory and its latest process.
struct NodeRecord {
    incarnation: Incarnation,
    boot: u64,
    started_at: Nanos,
    /// The samples of this process's progress that are younger than `SETTLE_TIME`, each with its
    /// time.
    recent_samples: VecDeque<(Nanos, Progress)>,
    /// The progress that must survive a restart.
    durable_progress: Progress,
    /// The oldest state that this process may show.
    min_progress: Progress,
}

struct PendingRead {
    node: NodeId,
    boot: u64,
    conn: Option<ConnId>,
    sent_at: Nanos,
    requires_response: bool,
    reader: Reader,
}

/// A scripted fault in which all members are killed, and one restarts before the others. No other
/// fault begins during an outage.
#[derive(Clone, Copy, Default)]
enum Outage {
    #[default]
    None,
    BeginsAt(Nanos),
    EndsAt(Nanos),
}

impl SwarmConfig {
    /// Adds clients of all doors, and disables the faults that could legitimately cause a stale or
    /// late response.
    pub fn adapt_to_first_seconds(&mut self) {
        use Fault::*;
        let allowed_faults = [
            Isolate,
            IsolateLeader,
            Minority,
            OneWayCut,
            Flap,
            WallJump,
            Transfer,
            ChangeMembers,
            Wipe,
            Snapshot,
        ];

        self.enabled_faults.retain(|kind| allowed_faults.contains(kind));
        self.enabled_faults.extend([Crash, PowerLoss, CrashAll, CrashInRecovery]);
        self.disk_options.clear_faults();
        self.net_options.loss_chance = 0.0;
        self.net_options.reset_chance = 0.0;

        self.has_zk_clients = true;
        self.has_etcd_clients = true;
        self.has_consul_clients = true;
        self.has_dns = true;
    }
}

impl FirstSeconds {
    /// Slows the clients down, starts the readers' machines, and schedules the first sample.
    pub fn start(env: &mut Environment, callers: &mut Callers) -> FirstSeconds {
        // These worlds have many clients and a long fault phase. A low request rate keeps them
        // fast.
        env.clients.options.think_time_us = SAMPLE_INTERVAL.0 / 1_000;
        callers.think_time_us = SAMPLE_INTERVAL.0 / 1_000;

        Door::ALL.into_iter().for_each(|door| env.net.start(door.machine()));
        env.schedule(SAMPLE_INTERVAL, Event::FirstSeconds);
        FirstSeconds::default()
    }

    /// Sends clients to a node that has just started.
    pub fn on_node_started(&mut self, env: &mut Environment, callers: &mut Callers, node: NodeId) {
        env.net.now = env.now();
        self.record_start(env, node);
        self.begin_reads(env, node);
        move_callers_to(env, callers, node);

        if env.fault_rng.chance(0.5) {
            // Pause the node, so that connections and requests queue up in the kernel before its
            // first turn.
            env.pause(node, SAMPLE_INTERVAL);
        }
    }

    pub fn step(&mut self, env: &mut Environment) {
        env.net.now = env.now();
        self.expire_reads(env);

        for node in env.cluster.members() {
            if self.sample(env, node).is_some_and(|age| age < STARTUP_PERIOD) {
                self.begin_reads(env, node);
            }
        }
        env.schedule(SAMPLE_INTERVAL, Event::FirstSeconds);
    }

    /// Advances the scripted `Outage` when a random fault is due. Returns true if an outage is
    /// planned or in progress, in which case the random fault is skipped.
    pub fn step_outage(&mut self, env: &mut Environment) -> bool {
        let now = env.now();
        env.net.now = now;

        self.outage = match self.outage {
            Outage::None if env.fault_rng.chance(0.15) => {
                Outage::BeginsAt(now.plus(Nanos(2 * SETTLE_TIME.0)))
            }
            Outage::BeginsAt(time) if time <= now => Outage::EndsAt(kill_all_and_restart_one(env)),
            Outage::EndsAt(time) if time <= now => Outage::None,
            unchanged => unchanged,
        };
        !matches!(self.outage, Outage::None)
    }

    fn record_start(&mut self, env: &Environment, node: NodeId) {
        let incarnation = env.cluster[node].incarnation;
        let boot = env.cluster[node].boot;
        let previous_record = self
            .nodes
            .remove(&node)
            .filter(|previous_record| previous_record.incarnation == incarnation);
        let own_progress = previous_record.map(|previous_record| previous_record.durable_progress);

        // A new member first catches up with a leader. Any other node may be that leader, so the
        // new member is required to have only the oldest durable state among the other nodes.
        let oldest_progress = self.nodes.values().map(|other| other.durable_progress).min();
        let record = NodeRecord {
            incarnation,
            boot,
            started_at: env.now(),
            recent_samples: VecDeque::new(),
            durable_progress: own_progress.unwrap_or_default(),
            min_progress: own_progress.or(oldest_progress).unwrap_or_default(),
        };
        self.nodes.insert(node, record);
    }

    /// Samples the state of a node. Returns the age of its process, or `None` if the node is not
    /// running.
    fn sample(&mut self, env: &Environment, node: NodeId) -> Option<Nanos> {
        let progress = Progress::from_apply(&env.cluster[node].process.as_ref()?.core.apply);
        let record = self.nodes.get_mut(&node)?;
        record.min_progress = record.min_progress.max(progress);
        record.recent_samples.push_back((env.now(), progress));

        while let Some(&(time, progress)) = record.recent_samples.front()
            && env.now().since(time) >= SETTLE_TIME
        {
            record.durable_progress = record.durable_progress.max(progress);
            record.recent_samples.pop_front();
        }
        Some(env.now().since(record.started_at))
    }

    /// Begins a read at each of the node's doors, unless a read is already pending there.
    fn begin_reads(&mut self, env: &mut Environment, node: NodeId) {
        let NodeRecord { boot, durable_progress, min_progress, .. } = self.nodes[&node];
        for door in Door::ALL {
            if self
                .reads
                .values()
                .all(|read| (read.node, read.boot, read.reader.door) != (node, boot, door))
            {
                self.dial_count += 1;
                let reader = Reader::new(door, min_progress);
                let requires_response = durable_progress.must_serve();
                let read = PendingRead {
                    node,
                    boot,
                    conn: None,
                    sent_at: env.now(),
                    requires_response,
                    reader,
                };
                self.reads.insert(self.dial_count, read);
                env.net.for_node(door.machine()).dial(self.dial_count, address(node));
            }
        }
    }

    fn expire_reads(&mut self, env: &mut Environment) {
        let now = env.now();
        for (_, read) in self.reads.extract_if(.., |_, read| now.since(read.sent_at) > READ_TIMEOUT)
        {
            let node = read.node;
            let door = read.reader.door;
            if read.requires_response && env.cluster[node].boot == read.boot {
                let timeout_ms = READ_TIMEOUT.as_millis();
                let status = env.cluster[node].describe_progress();
                env.fail(format!(
                    "38: node {node} does not serve a local read ({door:?}) within {timeout_ms} \
                     ms: {status}"
                ));
            }
            read.conn.into_iter().for_each(|conn| env.net.for_node(door.machine()).close(conn));
        }
    }

    /// Handles a reader's network event. A read whose connection fails stays pending until it times
    /// out.
    pub fn on_event(
        &mut self,
        env: &mut Environment,
        callers: &mut Callers,
        door: Door,
        event: OwnedNetEvent,
    ) {
        let mut net = env.net.for_node(door.machine());
        match event {
            OwnedNetEvent::Dialled { token, conn } => match self.reads.get_mut(&token) {
                Some(read) => {
                    read.conn = Some(conn);
                    net.send(conn, read.reader.request());
                }
                None => net.close(conn),
            },
            OwnedNetEvent::Closed { conn, .. } => {
                if let Some((_, read)) = self.find_read(door, conn) {
                    read.conn = None;
                }
            }
            OwnedNetEvent::Bytes { conn, bytes } => {
                let Some((&token, read)) = self.find_read(door, conn) else { return };
                let Some(result) = read.reader.receive(&bytes, &mut callers.shared) else { return };
                net.close(conn);

                let node = read.node;
                self.reads.remove(&token);
                if let Err(error) = result {
                    env.fail(format!("{error} ({door:?} reader of node {node})"));
                }

                let replica = env.cluster[node].replica();
                let has_no_leader = replica.is_some_and(|replica| replica.leader().is_none());
                *door.counter(&mut env.stats) += u64::from(has_no_leader);
            }
            _ => {}
        }
    }

    /// The read that uses this connection, with its dial token.
    fn find_read(&mut self, door: Door, conn: ConnId) -> Option<(&u64, &mut PendingRead)> {
        self.reads.iter_mut().find(|(_, read)| read.reader.door == door && read.conn == Some(conn))
    }
}

fn move_callers_to(env: &mut Environment, callers: &mut Callers, node: NodeId) {
    for slot in callers.slots.values_mut() {
        if env.is_fault_phase() && env.fault_rng.chance(0.4) {
            if matches!(slot.socket.state, DialState::Connected(_)) {
                slot.disconnect(&mut env.net, &mut callers.shared);
            }
            slot.socket.dial(&mut env.net, node);
        }
    }
}

/// Kills all members and restarts one. Returns the time at which the others restart.
fn kill_all_and_restart_one(env: &mut Environment) -> Nanos {
    let members = env.cluster.members();
    let first_node = *env.fault_rng.pick(&members);
    let is_power_loss = env.fault_rng.chance(0.5);
    let downtime = READ_TIMEOUT.plus(Nanos::from_millis(env.fault_rng.between(100, 1_000)));

    env.log(|| format!("all members are killed, and node {first_node} returns alone"));
    env.stats.outages += 1;
    for node in members {
        env.kill(node, is_power_loss);
        env.start_after(node, if node == first_node { SAMPLE_INTERVAL } else { downtime });
    }
    env.now().plus(downtime)
}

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
use readers::{Door, Progress, Reader};

use crate::faults::{Fault, SwarmConfig};
use crate::net::{DialState, OwnedNetEvent, address, caller_id};
use crate::phases::Phase;
use crate::run::Scenario;
use crate::world::{Event, World};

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

impl World {
    pub fn with_first_seconds(seed: u64) -> World {
        let mut world = World::with_callers(seed, Scenario::FirstSeconds);
        world.first_seconds = Some(Box::default());
        // These worlds have many clients and a long fault phase. A low request rate keeps them
        // fast.
        world.clients.options.think_time_us = SAMPLE_INTERVAL.0 / 1_000;
        world
            .callers
            .iter_mut()
            .for_each(|callers| callers.think_time_us = SAMPLE_INTERVAL.0 / 1_000);
        Door::ALL.into_iter().for_each(|door| world.net.start(door.machine()));
        world.schedule(SAMPLE_INTERVAL, Event::FirstSeconds);
        world
    }

    /// Runs `work` with the scenario's state temporarily moved out of the world. Returns `None` in
    /// other scenarios.
    fn with_scenario<T>(
        &mut self,
        work: impl FnOnce(&mut FirstSeconds, &mut World) -> T,
    ) -> Option<T> {
        let mut scenario = self.first_seconds.take()?;
        self.net.now = self.now;
        let result = work(&mut scenario, self);
        self.first_seconds = Some(scenario);
        Some(result)
    }

    /// Sends clients to a node that has just started.
    pub(crate) fn send_clients_to(&mut self, node: NodeId) {
        self.with_scenario(|scenario, world| {
            scenario.on_start(world, node);
            scenario.begin_reads(world, node);
            world.move_callers_to(node);
            if world.fault_rng.chance(0.5) {
                // Pause the node, so that connections and requests queue up in the kernel before
                // its first turn.
                world.machines[node].paused_until = world.now.plus(SAMPLE_INTERVAL);
                let boot = world.machines[node].boot;
                world.schedule(SAMPLE_INTERVAL, Event::Resume { node, boot });
            }
        });
    }

    fn move_callers_to(&mut self, node: NodeId) {
        let Some(callers) = &mut self.callers else { return };
        for slot in callers.slots.values_mut() {
            if self.phase == Phase::Faults && self.fault_rng.chance(0.4) {
                if matches!(slot.socket.state, DialState::Connected(_)) {
                    slot.disconnect(&mut self.net, &mut callers.shared);
                }
                slot.socket.dial(&mut self.net, node);
            }
        }
    }

    pub(crate) fn step_first_seconds(&mut self) {
        self.with_scenario(|scenario, world| {
            scenario.expire_reads(world);
            for node in world.machines.members() {
                if scenario.sample(world, node).is_some_and(|age| age < STARTUP_PERIOD) {
                    scenario.begin_reads(world, node);
                }
            }
        });
        self.schedule(SAMPLE_INTERVAL, Event::FirstSeconds);
    }

    /// Advances the scripted `Outage` when a random fault is due. Returns true if an outage is
    /// planned or in progress, in which case the random fault is skipped.
    pub(crate) fn step_outage(&mut self) -> bool {
        let is_active = self.with_scenario(|scenario, world| {
            scenario.outage = match scenario.outage {
                Outage::None if world.fault_rng.chance(0.15) => {
                    Outage::BeginsAt(world.now.plus(Nanos(2 * SETTLE_TIME.0)))
                }
                Outage::BeginsAt(time) if time <= world.now => {
                    Outage::EndsAt(world.kill_all_and_restart_one())
                }
                Outage::EndsAt(time) if time <= world.now => Outage::None,
                unchanged => unchanged,
            };
            !matches!(scenario.outage, Outage::None)
        });
        is_active.unwrap_or(false)
    }

    /// Kills all members and restarts one. Returns the time at which the others restart.
    fn kill_all_and_restart_one(&mut self) -> Nanos {
        let members = self.machines.members();
        let first_node = *self.fault_rng.pick(&members);
        let is_power_loss = self.fault_rng.chance(0.5);
        let downtime = READ_TIMEOUT.plus(Nanos::from_millis(self.fault_rng.between(100, 1_000)));
        self.log(|| format!("all members are killed, and node {first_node} returns alone"));
        self.stats.outages += 1;
        for node in members {
            self.kill(node, is_power_loss);
            self.start_after(node, if node == first_node { SAMPLE_INTERVAL } else { downtime });
        }
        self.now.plus(downtime)
    }

    /// Delivers a network event to the reader or the ordinary client with this id.
    pub(crate) fn deliver_to_reader_or_caller(&mut self, client_id: usize, event: OwnedNetEvent) {
        let Some(door) = Door::ALL.into_iter().find(|door| door.machine() == caller_id(client_id))
        else {
            return self.deliver_to_caller(client_id, event);
        };
        self.with_scenario(|scenario, world| scenario.on_net_event(world, door, event));
    }
}

impl FirstSeconds {
    fn on_start(&mut self, world: &mut World, node: NodeId) {
        let incarnation = world.machines[node].incarnation;
        let boot = world.machines[node].boot;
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
            started_at: world.now,
            recent_samples: VecDeque::new(),
            durable_progress: own_progress.unwrap_or_default(),
            min_progress: own_progress.or(oldest_progress).unwrap_or_default(),
        };
        self.nodes.insert(node, record);
    }

    /// Samples the state of a node. Returns the age of its process, or `None` if the node is not
    /// running.
    fn sample(&mut self, world: &mut World, node: NodeId) -> Option<Nanos> {
        let progress = Progress::from_apply(&world.machines[node].process.as_ref()?.core.apply);
        let record = self.nodes.get_mut(&node)?;
        record.min_progress = record.min_progress.max(progress);
        record.recent_samples.push_back((world.now, progress));
        while let Some(&(time, progress)) = record.recent_samples.front()
            && world.now.since(time) >= SETTLE_TIME
        {
            record.durable_progress = record.durable_progress.max(progress);
            record.recent_samples.pop_front();
        }
        Some(world.now.since(record.started_at))
    }

    /// Begins a read at each of the node's doors, unless a read is already pending there.
    fn begin_reads(&mut self, world: &mut World, node: NodeId) {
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
                    sent_at: world.now,
                    requires_response,
                    reader,
                };
                self.reads.insert(self.dial_count, read);
                world.net.for_node(door.machine()).dial(self.dial_count, address(node));
            }
        }
    }

    fn expire_reads(&mut self, world: &mut World) {
        let now = world.now;
        for (_, read) in self.reads.extract_if(.., |_, read| now.since(read.sent_at) > READ_TIMEOUT)
        {
            let node = read.node;
            let door = read.reader.door;
            if read.requires_response && world.machines[node].boot == read.boot {
                let timeout_ms = READ_TIMEOUT.as_millis();
                let status = world.describe_node(node);
                world.fail(format!(
                    "38: node {node} does not serve a local read ({door:?}) within {timeout_ms} \
                     ms: {status}"
                ));
            }
            read.conn.into_iter().for_each(|conn| world.net.for_node(door.machine()).close(conn));
        }
    }

    /// Handles a reader's network event. A read whose connection fails stays pending until it times
    /// out.
    fn on_net_event(&mut self, world: &mut World, door: Door, event: OwnedNetEvent) -> Option<()> {
        let uses_conn =
            |read: &PendingRead, conn| (read.reader.door, read.conn) == (door, Some(conn));
        match event {
            OwnedNetEvent::Dialled { token, conn } => match self.reads.get_mut(&token) {
                Some(read) => {
                    read.conn = Some(conn);
                    world.net.for_node(door.machine()).send(conn, read.reader.request());
                }
                None => world.net.for_node(door.machine()).close(conn),
            },
            OwnedNetEvent::Closed { conn, .. } => {
                self.reads.values_mut().find(|read| uses_conn(read, conn))?.conn = None
            }
            OwnedNetEvent::Bytes { conn, bytes } => {
                let (&token, read) =
                    self.reads.iter_mut().find(|(_, read)| uses_conn(read, conn))?;
                if let Err(error) =
                    read.reader.receive(&bytes, &mut world.callers.as_mut()?.shared)?
                {
                    world.fail(format!("{error} ({door:?} reader of node {})", read.node));
                }
                let has_no_leader = world.machines[read.node]
                    .replica()
                    .is_some_and(|replica| replica.leader().is_none());
                *door.counter(&mut world.stats) += u64::from(has_no_leader);
                world.net.for_node(door.machine()).close(conn);
                self.reads.remove(&token);
            }
            _ => {}
        }
        Some(())
    }
}

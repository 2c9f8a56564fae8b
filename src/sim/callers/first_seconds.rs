//! Worlds in which clients of every door use a node from its first accepted connection (`--first-seconds`).
//!
//! When a node starts, some of the ordinary clients move to it, and the usual oracles check their answers. The `readers` send
//! it local reads, for two more invariants:
//!
//! - 37: a local read never shows an older state than the node must know.
//! - 38: a node that must know a state answers local reads, with or without a leader.
//!
//! A node must know each state that it had applied `SETTLING` before it was killed. The oracle samples the state machines and
//! does not trust the commit index on disk. These worlds have no disk faults, because a damaged disk may forget that index.

mod readers;

use std::collections::{BTreeMap, VecDeque};

use quorate_base::ports::Net;
use quorate_base::{ConnId, Incarnation, Nanos, NodeId};
use readers::{Door, Progress, Reader};

use super::Whereabouts;
use crate::faults::{Fault, Swarm};
use crate::net::{NetNews, address, caller};
use crate::phases::Phase;
use crate::run::Scheme;
use crate::world::{Event, World};

/// The interval of samples and reads.
const TICK: Nanos = Nanos(20_000_000);
/// A node has this long to record on its disk that a batch is committed.
const SETTLING: Nanos = Nanos(300_000_000);
/// The readers use a node for this long after its start.
const FIRST_SECONDS: Nanos = Nanos(2_000_000_000);
/// The time limit of a local read. It includes loading the snapshot and replaying the log.
const READ_TIMEOUT: Nanos = Nanos(500_000_000);

#[derive(Default)]
pub struct FirstSeconds {
    nodes: BTreeMap<NodeId, Observed>,
    /// By the token of the dial.
    reads: BTreeMap<u64, Read>,
    dials: u64,
    outage: Outage,
}

/// The oracle's record of one data directory and its latest process.
struct Observed {
    incarnation: Incarnation,
    life: u64,
    started: Nanos,
    /// The samples of this process that are younger than `SETTLING`.
    recent: VecDeque<(Nanos, Progress)>,
    /// The state that survives a restart.
    settled: Progress,
    /// The oldest state that this process may show.
    floor: Progress,
}

struct Read {
    node: NodeId,
    life: u64,
    conn: Option<ConnId>,
    sent: Nanos,
    must_be_answered: bool,
    reader: Reader,
}

/// A scripted fault: all members are killed, and one returns alone. No other fault begins meanwhile.
#[derive(Clone, Copy, Default)]
enum Outage {
    #[default]
    None,
    BeginsAt(Nanos),
    EndsAt(Nanos),
}

impl Swarm {
    /// Adds clients of all doors, and removes the faults that excuse an old or a late answer.
    pub fn for_first_seconds(&mut self) {
        use Fault::*;
        let usable =
            [Isolate, IsolateLeader, Minority, OneWay, Flap, WallJump, Transfer, Members, Wipe, Snapshot];
        self.kinds.retain(|kind| usable.contains(kind));
        self.kinds.extend([Crash, PowerLoss, CrashAll, CrashInRecovery]);
        self.habits.reform();
        (self.weather.loss, self.weather.reset) = (0.0, 0.0);
        (self.has_keepers, self.has_etcds, self.has_consuls, self.has_dns) = (true, true, true, true);
    }
}

impl World {
    pub fn with_first_seconds(seed: u64) -> World {
        let mut world = World::with_callers(seed, Scheme::FirstSeconds);
        world.first_seconds = Some(Box::default());
        // These worlds have many clients and long storms. A low request rate keeps them quick.
        world.clients.manners.rest_us = TICK.0 / 1_000;
        world.callers.iter_mut().for_each(|callers| callers.rest_us = TICK.0 / 1_000);
        Door::ALL.into_iter().for_each(|door| world.net.start(door.machine()));
        world.schedule(TICK, Event::FirstSeconds);
        world
    }

    /// Lends out the state of the search. Returns `None` in other worlds.
    fn with_search<T>(&mut self, work: impl FnOnce(&mut FirstSeconds, &mut World) -> T) -> Option<T> {
        let mut search = self.first_seconds.take()?;
        self.net.now = self.now;
        let result = work(&mut search, self);
        self.first_seconds = Some(search);
        Some(result)
    }

    /// Sends clients to a node that has just started.
    pub(crate) fn rush_to(&mut self, node: NodeId) {
        self.with_search(|search, world| {
            search.on_start(world, node);
            search.begin_reads(world, node);
            world.move_callers_to(node);
            if world.dice.chance(0.5) {
                // Connections and requests queue up in the kernel before the first turn.
                world.machine(node).paused_until = world.now.plus(TICK);
                let life = world.machine(node).life;
                world.schedule(TICK, Event::Resume { node, life });
            }
        });
    }

    fn move_callers_to(&mut self, node: NodeId) {
        let Some(mut callers) = self.callers.take() else { return };
        for (at, seat) in &mut callers.list {
            if self.phase == Phase::Storm && self.dice.chance(0.4) {
                if matches!(seat.place, Whereabouts::In(_)) {
                    self.hang_up(seat, &mut callers.common);
                }
                seat.dials += 1;
                (seat.place, seat.dialled_at) = (Whereabouts::Dialling(seat.dials), self.now);
                self.net.of(caller(*at)).dial(seat.dials, address(node));
            }
        }
        self.callers = Some(callers);
    }

    pub(crate) fn step_first_seconds(&mut self) {
        self.with_search(|search, world| {
            search.end_late_reads(world);
            for node in world.doors() {
                if search.sample(world, node).is_some_and(|age| age < FIRST_SECONDS) {
                    search.begin_reads(world, node);
                }
            }
        });
        self.schedule(TICK, Event::FirstSeconds);
    }

    /// Called when a fault is due. Returns true if an outage takes its place.
    pub(crate) fn play_outage(&mut self) -> bool {
        let is_playing = self.with_search(|search, world| {
            search.outage = match search.outage {
                Outage::None if world.dice.chance(0.15) => {
                    Outage::BeginsAt(world.now.plus(Nanos(2 * SETTLING.0)))
                }
                Outage::BeginsAt(time) if time <= world.now => Outage::EndsAt(world.leave_one_alone()),
                Outage::EndsAt(time) if time <= world.now => Outage::None,
                unchanged => unchanged,
            };
            !matches!(search.outage, Outage::None)
        });
        is_playing.unwrap_or(false)
    }

    /// Kills all members and restarts one. Returns when the others restart.
    fn leave_one_alone(&mut self) -> Nanos {
        let members = self.doors();
        let (first, power) = (*self.dice.pick(&members), self.dice.chance(0.5));
        let span = READ_TIMEOUT.plus(Nanos::from_millis(self.dice.between(100, 1_000)));
        self.say(|| format!("all members are killed, and node {first} returns alone"));
        self.tally.outages += 1;
        for node in members {
            self.kill(node, power);
            self.start_after(node, if node == first { TICK } else { span });
        }
        self.now.plus(span)
    }

    /// Delivers a network event to a reader, or else to an ordinary client.
    pub(crate) fn tell_reader_or_caller(&mut self, at: usize, news: NetNews) {
        let Some(door) = Door::ALL.into_iter().find(|door| door.machine() == caller(at)) else {
            return self.tell_caller(at, news);
        };
        self.with_search(|search, world| search.on_news(world, door, news));
    }
}

impl FirstSeconds {
    fn on_start(&mut self, world: &mut World, node: NodeId) {
        let (incarnation, life) = (world.machine(node).incarnation, world.machine(node).life);
        let (settled, floor) = match self.nodes.remove(&node) {
            Some(before) if before.incarnation == incarnation => (before.settled, before.settled),
            // A new member first catches up with a leader, and any of the other nodes may be that leader.
            _ => (
                Progress::default(),
                self.nodes.values().map(|other| other.settled).min().unwrap_or_default(),
            ),
        };
        let recent = VecDeque::new();
        self.nodes.insert(node, Observed { incarnation, life, started: world.now, recent, settled, floor });
    }

    /// Records the state of a running node. Returns the age of its process.
    fn sample(&mut self, world: &mut World, node: NodeId) -> Option<Nanos> {
        let progress = Progress::of(&world.machine(node).process.as_ref()?.core.apply);
        let observed = self.nodes.get_mut(&node)?;
        observed.floor = observed.floor.max(progress);
        observed.recent.push_back((world.now, progress));
        while let Some(&(time, progress)) = observed.recent.front()
            && world.now.since(time) >= SETTLING
        {
            observed.settled = observed.settled.max(progress);
            observed.recent.pop_front();
        }
        Some(world.now.since(observed.started))
    }

    /// Begins a read at each door of the node that has none pending.
    fn begin_reads(&mut self, world: &mut World, node: NodeId) {
        let Observed { life, settled, floor, .. } = self.nodes[&node];
        for door in Door::ALL {
            if self.reads.values().all(|read| (read.node, read.life, read.reader.door) != (node, life, door))
            {
                self.dials += 1;
                let (reader, must_be_answered) = (Reader::new(door, floor), settled.opens(door));
                self.reads.insert(
                    self.dials,
                    Read { node, life, conn: None, sent: world.now, must_be_answered, reader },
                );
                world.net.of(door.machine()).dial(self.dials, address(node));
            }
        }
    }

    fn end_late_reads(&mut self, world: &mut World) {
        let now = world.now;
        for (_, read) in self.reads.extract_if(.., |_, read| now.since(read.sent) > READ_TIMEOUT) {
            let (node, door) = (read.node, read.reader.door);
            if read.must_be_answered && world.machine(node).life == read.life {
                let (ms, doing) = (READ_TIMEOUT.as_millis(), world.doing(node));
                world.fail(format!(
                    "38: node {node} does not answer a local read ({door:?}) within {ms} ms: {doing}"
                ));
            }
            read.conn.into_iter().for_each(|conn| world.net.of(door.machine()).close(conn));
        }
    }

    /// A read whose connection fails stays pending until its time limit.
    fn on_news(&mut self, world: &mut World, door: Door, news: NetNews) -> Option<()> {
        let uses = |read: &Read, conn| (read.reader.door, read.conn) == (door, Some(conn));
        match news {
            NetNews::Dialled { token, conn } => match self.reads.get_mut(&token) {
                Some(read) => {
                    read.conn = Some(conn);
                    world.net.of(door.machine()).send(conn, read.reader.request());
                }
                None => world.net.of(door.machine()).close(conn),
            },
            NetNews::Ended { conn, .. } => self.reads.values_mut().find(|read| uses(read, conn))?.conn = None,
            NetNews::Bytes { conn, bytes } => {
                let (&token, read) = self.reads.iter_mut().find(|(_, read)| uses(read, conn))?;
                if let Err(why) = read.reader.receive(&bytes, &mut world.callers.as_mut()?.common)? {
                    world.fail(format!("{why} ({door:?} reader of node {})", read.node));
                }
                let has_no_leader =
                    world.machine(read.node).replica().is_some_and(|replica| replica.leader().is_none());
                *door.counter(&mut world.tally) += u64::from(has_no_leader);
                world.net.of(door.machine()).close(conn);
                self.reads.remove(&token);
            }
            _ => {}
        }
        Some(())
    }
}

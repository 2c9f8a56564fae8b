//! A test world with an edge and the realms. A queue, which the test advances, replaces the log.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::ports::{Datagrams, Ended, Listener, Net, NetEvent};
use quorate_base::{BootCount, ConnId, Identity, Index, Nanos, NodeId, Origin, Rng, Verdict};
use quorate_doors::etcd::{self, Etcd, Passwords, metrics};
use quorate_doors::native::{
    self,
    wire::{self, Front, Head},
};
use quorate_doors::{Bounds, Doors, Standing, consul};
use quorate_pipeline::edge::{Edge, Lanes, Limits, rig};
use quorate_pipeline::lane::{Rx, Tx, lane};
use quorate_pipeline::parcel::{Changes, EdgeIn, EdgeOut, Intake, Outcomes, Reads};
use quorate_realms::kv::ops;
use quorate_realms::{Applied, Effects, Machine, Stamp};
use quorate_state::{Command, Envelope, RealmId};

/// Exactly-once sessions that one address may have.
pub const SESSIONS_MAX: u32 = 100;

/// Records the edge's network calls.
#[derive(Default)]
pub struct Wires {
    pub sending: BTreeMap<ConnId, Vec<u8>>,
    pub closed: Vec<ConnId>,
    pub authenticated: Vec<ConnId>,
    /// Sends to these connections do not complete.
    pub stuck: Vec<ConnId>,
    /// Sent datagrams, as (listener, destination, bytes).
    pub datagrams: Vec<(Listener, SocketAddr, Vec<u8>)>,
}

impl Net for Wires {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(self.sending.insert(conn, buffer).is_none(), "two sends at once");
    }
    fn pause(&mut self, _conn: ConnId, _paused: bool) {}
    fn close(&mut self, conn: ConnId) {
        self.closed.push(conn);
    }
    fn mark_authenticated(&mut self, conn: ConnId) {
        self.authenticated.push(conn);
    }
    fn dial(&mut self, _token: u64, _to: SocketAddr) {
        panic!("an edge never dials");
    }

    fn send_datagrams(&mut self, by: Listener, all: &Datagrams) {
        self.datagrams.extend(all.iter().map(|(to, bytes)| (by, to.remote, bytes.to_vec())));
    }
}

pub struct World {
    pub edge: Edge,
    pub machine: Machine,
    /// The test runs this worker's jobs on its own thread.
    pub passwords: Arc<Passwords>,
    /// The etcd door's counters.
    pub etcd: Arc<metrics::Counts>,
    pub net: Wires,
    pub now: Nanos,
    pub index: u64,
    /// Commands that are not applied yet. `logged` describes each logged command in one line.
    pub log: VecDeque<Intake>,
    pub logged: Vec<String>,
    order: Rx<EdgeIn>,
    apply: Rx<Reads>,
    from_order: Tx<EdgeOut>,
    from_apply: Tx<EdgeOut>,
    waiting_reads: VecDeque<Reads>,
    pub touched: Vec<(u8, u64)>,
    /// The source address of new connections.
    pub from: SocketAddr,
    /// Parcels of reads that waited for a quorum check.
    pub checked: usize,
    /// All pictures of the keys that the edge has received.
    pub pictures: Vec<quorate_doors::AnyPicture>,
    /// Bytes sent, by connection.
    got: BTreeMap<ConnId, Vec<u8>>,
    generation: u32,
    /// The standing that the edge has.
    standing: Arc<Standing>,
}

impl World {
    pub fn new(bounds: Bounds) -> World {
        World::with(bounds, Machine::new(), 1, 0)
    }

    /// A later boot of the node, over the same state.
    pub fn with(bounds: Bounds, machine: Machine, boot: u64, index: u64) -> World {
        World::planned(bounds, machine, boot, index, etcd::Config::default())
    }

    pub fn planned(bounds: Bounds, machine: Machine, boot: u64, index: u64, plan: etcd::Config) -> World {
        World::made(bounds, machine, boot, index, plan, consul::Config::default())
    }

    pub fn made(
        bounds: Bounds,
        machine: Machine,
        boot: u64,
        index: u64,
        plan: etcd::Config,
        consul: consul::Config,
    ) -> World {
        let (to_order, order) = lane(64);
        let (to_apply, apply) = lane(64);
        let (from_order, order_in) = lane(64);
        let (from_apply, apply_in) = lane(64);
        let lanes = Lanes { to_order, to_apply, from_order: order_in, from_apply: apply_in };
        let origin = Origin::new(NodeId(1), 0, BootCount(boot));
        let passwords = Arc::new(Passwords::new(4, 1));
        let etcd = Etcd::new(0, Arc::new(plan), Arc::default(), passwords.clone());
        let counts = [etcd.counts()];
        let shown = counts[0].clone();
        passwords.show(Box::new(move |text, _| metrics::write(text, &counts)));
        let native = Some(native::Native::default().limit_sessions(Arc::default(), SESSIONS_MAX));
        let consul = Some(consul::Consul::new(0, consul.into()));
        let consul_dns = Some(crate::consul::dns::door());
        let doors = Doors { native, etcd: Some(etcd), consul, consul_dns, ..Doors::default() };
        World {
            edge: Edge::new(origin, bounds, Limits::default(), doors, lanes),
            machine,
            passwords,
            etcd: shown,
            net: Wires::default(),
            now: Nanos(1_000_000_000),
            index,
            log: VecDeque::new(),
            logged: Vec::new(),
            order,
            apply,
            from_order,
            from_apply,
            waiting_reads: VecDeque::new(),
            touched: Vec::new(),
            from: "127.0.0.1:9".parse().unwrap(),
            checked: 0,
            pictures: Vec::new(),
            got: BTreeMap::new(),
            generation: 0,
            standing: Arc::default(),
        }
    }

    pub fn connect(&mut self, slot: u32) -> ConnId {
        self.connect_to(slot, native::LISTENER)
    }

    pub fn connect_to(&mut self, slot: u32, at: Listener) -> ConnId {
        self.connect_as(slot, at, None)
    }

    /// `subject` is the subject of the client's certificate.
    pub fn connect_as(&mut self, slot: u32, at: Listener, subject: Option<&str>) -> ConnId {
        self.generation += 1;
        let conn = ConnId { slot, generation: self.generation };
        let from = self.from;
        let by = subject.map(|subject| Arc::new(Identity { subject: subject.into(), ..Identity::default() }));
        self.edge.on_net(self.now, NetEvent::Accepted { conn, at, from, by }, &mut self.net);
        conn
    }

    pub fn bytes(&mut self, conn: ConnId, bytes: &[u8]) {
        self.edge.on_net(self.now, NetEvent::Bytes { conn, bytes }, &mut self.net);
    }

    pub fn datagrams(&mut self, at: Listener, all: &Datagrams) {
        self.edge.on_net(self.now, NetEvent::Datagrams { at, all }, &mut self.net);
    }

    /// Delivers bytes in random pieces, and sometimes lets the world settle in between.
    pub fn feed(&mut self, conn: ConnId, mut stream: &[u8], rng: &mut Rng) {
        while !stream.is_empty() && !self.net.closed.contains(&conn) {
            let (piece, tail) = stream.split_at(rng.between(1, stream.len() as u64) as usize);
            self.bytes(conn, piece);
            stream = tail;
            if rng.chance(0.3) {
                self.settle();
            }
        }
    }

    pub fn end(&mut self, conn: ConnId) {
        self.edge.on_net(self.now, NetEvent::Ended { conn, why: Ended::Closed }, &mut self.net);
        self.got.remove(&conn);
        self.net.sending.remove(&conn);
    }

    /// Runs one turn of the edge and completes its sends.
    pub fn turn(&mut self) -> bool {
        let turn = self.edge.turn(self.now, &mut self.net);
        let free = |conn: &ConnId| !self.net.stuck.contains(conn);
        let conns: Vec<ConnId> = self.net.sending.keys().copied().filter(free).collect();
        for &conn in &conns {
            let mut buffer = self.net.sending.remove(&conn).unwrap();
            self.got.entry(conn).or_default().extend_from_slice(&buffer);
            buffer.clear();
            self.edge.on_net(self.now, NetEvent::Sent { conn, buffer }, &mut self.net);
        }
        self.take_lanes();
        turn.again || turn.deadline <= self.now || !conns.is_empty()
    }

    fn take_lanes(&mut self) {
        while let Some(parcel) = self.order.take() {
            match parcel {
                EdgeIn::Intake(intake) => {
                    for command in Command::all(&intake.commands) {
                        let e = command.envelope;
                        self.logged.push(format!(
                            "log {}: realm {} kind {} session {} request {}, {} bytes",
                            e.sequence,
                            e.realm,
                            e.kind,
                            e.session,
                            e.request,
                            command.payload.len()
                        ));
                    }
                    self.log.push_back(intake);
                }
                EdgeIn::Reads(reads) => {
                    self.checked += 1;
                    self.waiting_reads.push_back(reads);
                }
                EdgeIn::Touches(ids) => self.touched.extend(ids),
                EdgeIn::Change { tag, .. } => self.say(EdgeOut::Changed { tag, verdict: Verdict::Unknown }),
            }
        }
        while let Some(reads) = self.apply.take() {
            self.waiting_reads.push_back(reads);
        }
    }

    /// Applies one parcel of commands and answers all pending reads. Returns false if there was nothing to do.
    pub fn apply(&mut self) -> bool {
        let mut moved = false;
        if let Some(intake) = self.log.pop_front() {
            self.apply_parcel(&intake);
            moved = true;
        }
        while let Some(reads) = self.waiting_reads.pop_front() {
            let answers = rig::read(&self.machine, &reads);
            self.pictures.extend(answers.pictures.iter().map(|(_, picture)| Arc::downgrade(picture) as _));
            self.from_apply.send(EdgeOut::Answers(answers));
            moved = true;
        }
        moved
    }

    fn apply_parcel(&mut self, intake: &Intake) {
        self.index += 1;
        let index = Index(self.index);
        let stamp = Stamp { index, wall_ms: 0, ticks: self.now, ..Stamp::default() };
        let mut outcomes = Outcomes { index, ..Outcomes::default() };
        let mut changes = Changes::default();
        for command in Command::all(&intake.commands) {
            let mut effects = Effects::of(true);
            let applied = loop {
                match self
                    .machine
                    .apply(&stamp, &command, true, &mut effects)
                    .expect("commands of this build")
                {
                    Applied::Again => {}
                    applied => break applied,
                }
            };
            assert_eq!(applied, Applied::Done, "stamps are gapless");
            outcomes.replies.extend_from_slice(&effects.reply);
            outcomes.items.push((command.envelope.sequence, outcomes.replies.len() as u32));
            if !effects.changes.is_empty() {
                changes.bytes.extend_from_slice(&effects.changes);
                changes.items.push((command.envelope.realm, changes.bytes.len() as u32));
            }
        }
        self.machine.end_batch();
        self.standing.pulse.publish_access_control(&self.machine);
        outcomes.changes = Arc::new(changes);
        self.from_apply.send(EdgeOut::Outcomes(outcomes));
    }

    /// Simulates the installation of a snapshot that also contains this write.
    pub fn jump(&mut self, write: &[u8]) {
        self.index += 1;
        let stamp = Stamp { index: Index(self.index), wall_ms: 0, ticks: self.now, ..Stamp::default() };
        let envelope = Envelope { realm: RealmId::Kv as u8, kind: ops::WRITE, ..Envelope::default() };
        let mut effects = Effects::default();
        let applied = self.machine.apply(&stamp, &Command { envelope, payload: write }, false, &mut effects);
        assert_eq!(applied, Ok(Applied::Done));
        self.from_apply.send(EdgeOut::Unknown { below: 1 });
    }

    pub fn say(&mut self, news: EdgeOut) {
        if let EdgeOut::Standing(standing) = &news {
            self.standing = standing.clone();
        }
        self.from_order.send(news);
    }

    /// Runs the edge and the log until both are idle.
    pub fn settle(&mut self) {
        for _ in 0..10_000 {
            let turned = self.turn();
            if !self.apply() && !turned {
                return;
            }
        }
        panic!("it never comes to rest");
    }

    pub fn take_bytes(&mut self, conn: ConnId) -> Vec<u8> {
        self.got.remove(&conn).unwrap_or_default()
    }

    pub fn frames(&mut self, conn: ConnId) -> Vec<(Head, Vec<u8>)> {
        let bytes = self.take_bytes(conn);
        let mut rest = &bytes[..];
        let mut frames = Vec::new();
        while let Ok(Front::Frame(head, body)) = wire::take_frame(&mut rest, u32::MAX) {
            frames.push((head, body.to_vec()));
        }
        assert!(rest.is_empty(), "the server sent half a frame");
        frames
    }
}

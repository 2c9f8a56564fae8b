//! The edge and apply stages of one node in one thread, with a log between them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use quorate_base::ports::{CloseReason, Listener, NetEvent};
use quorate_base::{BootCount, Chain, ClusterId, Epoch, Index, Nanos, NodeId, Origin};
use quorate_doors::native::wire::{self, Hello, RequestKind};
use quorate_doors::{Doors, native, zk};
use quorate_journal::message::Base;
use quorate_journal::{BatchBuilder, flag};
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::apply::{Apply, ApplyChannels};
use quorate_pipeline::channel::{Rx, Tx, channel};
use quorate_pipeline::edge::harness::{EdgeHarness, FakeNet, conn};
use quorate_pipeline::edge::{ConnectionLimits, Edge};
use quorate_pipeline::message::{ApplyIn, ApplyOut, EdgeIn, EdgeOut};
use quorate_realms::Machine;

/// The maximum number of bytes that the kernel delivers at a time.
const RECEIVE_BYTES: usize = 8 << 10;

pub struct Harness {
    edge: Edge,
    net: FakeNet,
    apply: Apply,
    from_edge: Rx<EdgeIn>,
    to_edge: Tx<EdgeOut>,
    to_apply: Tx<ApplyIn>,
    from_apply: Rx<ApplyOut>,
    last_index: Index,
    now: Nanos,
    next_slot: u32,
    /// The factor by which the cases are scaled down.
    pub scale: usize,
    pub cost: Cost,
}

/// The cost measured since `Harness::start_measuring`.
#[derive(Clone, Debug, Default)]
pub struct Cost {
    /// The number of apply and edge turns that ended with work remaining.
    pub turns: usize,
    /// The longest and the total CPU time for each kind of call, in milliseconds.
    calls: BTreeMap<&'static str, (f64, f64)>,
}

impl Cost {
    pub fn longest_ms(&self) -> f64 {
        self.calls.values().map(|(longest, _)| *longest).fold(0.0, f64::max)
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:7.2} ms in {:5} turns;", self.longest_ms(), self.turns)?;
        self.calls.iter().try_for_each(|(name, (longest, total))| write!(f, " {name} {longest:.2} of {total:.1}"))
    }
}

impl Harness {
    pub fn new(scale: usize) -> Harness {
        let origin = Origin::new(NodeId(1), 0, BootCount(1));
        let config = zk::Config { per_address_max: 0, allowed_words: vec!["*".into()], ..zk::Config::default() };
        let doors = Doors {
            native: Some(Default::default()),
            zk: Some(zk::Zk::new(origin, config.into(), zk::ServerStats::new(1).into())),
            ..Doors::default()
        };
        let mut edge_harness = EdgeHarness::new(origin, Default::default(), ConnectionLimits::default(), doors, 64);
        edge_harness.edge.set_account(MemoryAccount::new(1 << 30, 1).into(), 0);
        let EdgeHarness { edge, net, order: from_edge, apply: reads, from_order: to_edge, from_apply, .. } =
            edge_harness;
        let (to_apply, apply_in) = channel(256);
        let (apply_out, apply_rx) = channel(1024);
        let channels = ApplyChannels { order: (apply_out, apply_in), edges: vec![(from_apply, reads)] };
        let apply = Apply::new(Machine::new(), NodeId(1), BootCount(1), Base::default(), 1 << 40, channels);
        let mut harness = Harness {
            edge,
            net,
            apply,
            from_edge,
            to_edge,
            to_apply,
            from_apply: apply_rx,
            last_index: Index(0),
            now: Nanos(1),
            next_slot: 0,
            scale,
            cost: Cost::default(),
        };
        harness.to_edge.send(EdgeOut::Serving(true));
        harness.to_apply.send(ApplyIn::Leading(Some(Epoch(1))));
        harness.seal(BatchBuilder::default(), flag::EPOCH_START);
        harness.run_until_idle();
        harness
    }

    fn time<T>(&mut self, name: &'static str, call: impl FnOnce(&mut Harness) -> T) -> T {
        let started_at = thread_cpu_ms();
        let result = call(self);
        let elapsed = thread_cpu_ms() - started_at;
        let (longest, total) = self.cost.calls.entry(name).or_default();
        (*longest, *total) = (elapsed.max(*longest), *total + elapsed);
        result
    }

    pub fn connect(&mut self, listener: Listener) -> u32 {
        let (slot, from) = (self.next_slot, SocketAddr::from(([127, 0, 0, 1], 9)));
        self.next_slot += 1;
        let event = NetEvent::Accepted { conn: conn(slot), listener, from, identity: None };
        self.edge.on_net(self.now, event, &mut self.net);
        slot
    }

    pub fn connect_native(&mut self) -> u32 {
        let client = self.connect(native::LISTENER);
        self.request(client, RequestKind::Hello, 0, &Hello::default().encode());
        client
    }

    /// Sends a frame and waits until all work is done.
    pub fn request(&mut self, client: u32, kind: RequestKind, request_id: u64, body: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        wire::put_frame(&mut frame, kind as u8, request_id, body);
        self.send(client, &frame)
    }

    /// Sends bytes, and returns what the client receives.
    pub fn send(&mut self, client: u32, bytes: &[u8]) -> Vec<u8> {
        for bytes in bytes.chunks(RECEIVE_BYTES) {
            let event = NetEvent::Bytes { conn: conn(client), bytes };
            self.time("receive", |harness| harness.edge.on_net(harness.now, event, &mut harness.net));
        }
        self.run_until_idle().remove(&client).unwrap_or_default()
    }

    pub fn disconnect(&mut self, client: u32) {
        let event = NetEvent::Closed { conn: conn(client), reason: CloseReason::Closed };
        self.time("end", |harness| harness.edge.on_net(harness.now, event, &mut harness.net));
        self.run_until_idle();
    }

    /// Lets time pass without any input.
    pub fn wait(&mut self, duration: Nanos) {
        self.now = self.now.plus(duration);
        self.to_apply.send(ApplyIn::Clock { local_time: self.now, ticks: self.now });
        self.run_until_idle();
    }

    /// Resets the measurements.
    pub fn start_measuring(&mut self) {
        self.cost = Cost::default();
    }

    fn seal(&mut self, builder: BatchBuilder, flags: u16) {
        self.last_index = self.last_index.next();
        let batch = builder.seal(ClusterId(1), Epoch(1), self.last_index, Chain::default(), flags, 7, self.now);
        self.to_apply.send(ApplyIn::Committed(vec![batch]));
    }

    /// Runs both stages until they are idle. Returns what was sent, by client.
    fn run_until_idle(&mut self) -> BTreeMap<u32, Vec<u8>> {
        let mut received: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        let mut idle = 0;
        while idle < 3 {
            let turn = self.time("edge", |harness| harness.edge.turn(harness.now, &mut harness.net));
            let mut busy = turn.has_more_work || turn.deadline <= self.now;
            self.cost.turns += usize::from(busy);
            while let Some(message) = self.from_edge.try_recv() {
                busy = true;
                match message {
                    EdgeIn::Proposals(proposals) => {
                        let mut builder = BatchBuilder::default();
                        builder.push(&proposals.commands, proposals.count);
                        self.seal(builder, 0);
                    }
                    EdgeIn::Reads(reads) => {
                        self.to_apply.send(ApplyIn::ReadAt { index: self.last_index, reads: vec![reads] });
                    }
                    EdgeIn::KeepAlives(ids) => {
                        self.to_apply.send(ApplyIn::KeepAlives { from: NodeId(1), time: self.now, ids });
                    }
                    EdgeIn::MemberChange { .. } => unreachable!("these tests make no membership changes"),
                }
            }
            let has_more_work = self.time("apply", |harness| harness.apply.turn(harness.now)).has_more_work;
            self.cost.turns += usize::from(has_more_work);
            busy |= has_more_work;
            while let Some(event) = self.from_apply.try_recv() {
                if let ApplyOut::TimerCommands { count, commands } = event {
                    let mut builder = BatchBuilder::default();
                    builder.push(&commands, count);
                    self.seal(builder, 0);
                    busy = true;
                }
            }
            while let Some((slot, bytes)) = self.net.in_flight.pop_first() {
                busy = true;
                received.entry(slot).or_default().extend_from_slice(&bytes);
                let event = NetEvent::Sent { conn: conn(slot), buffer: Vec::new() };
                self.time("sent", |harness| harness.edge.on_net(harness.now, event, &mut harness.net));
            }
            idle = if busy { 0 } else { idle + 1 };
            self.now = self.now.plus(Nanos(1000));
        }
        received
    }
}

/// CPU time of this thread, so that other work on the machine does not count.
fn thread_cpu_ms() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a timespec that outlives the call.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    time.tv_sec as f64 * 1e3 + time.tv_nsec as f64 * 1e-6
}

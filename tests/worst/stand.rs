//! The edge and apply stages of one node in one thread, with a log between them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use quorate_base::ports::{Ended, Listener, NetEvent};
use quorate_base::{BootCount, Chain, ClusterId, Epoch, Index, Nanos, NodeId, Origin};
use quorate_doors::native::wire::{self, Ask, Hello};
use quorate_doors::{Doors, native, zk};
use quorate_journal::parcel::Base;
use quorate_journal::{Builder, flag};
use quorate_pipeline::account::Account;
use quorate_pipeline::apply::{Apply, ApplyLanes};
use quorate_pipeline::edge::rig::{Rig, Wire, conn};
use quorate_pipeline::edge::{Edge, Limits};
use quorate_pipeline::lane::{Rx, Tx, lane};
use quorate_pipeline::parcel::{ApplyIn, ApplyOut, EdgeIn, EdgeOut};
use quorate_realms::Machine;

/// The maximum number of bytes that the kernel delivers at a time.
const RECEIVED: usize = 8 << 10;

pub struct Stand {
    edge: Edge,
    net: Wire,
    apply: Apply,
    from_edge: Rx<EdgeIn>,
    to_edge: Tx<EdgeOut>,
    to_apply: Tx<ApplyIn>,
    from_apply: Rx<ApplyOut>,
    last: Index,
    now: Nanos,
    clients: u32,
    /// Cases are smaller by this factor.
    pub scale: usize,
    pub took: Took,
}

/// The cost of a request since it was sent.
#[derive(Clone, Debug, Default)]
pub struct Took {
    /// Turns of apply or of the edge after which there was more to do.
    pub turns: usize,
    /// For each kind of call: the longest one and the sum, in milliseconds of CPU.
    calls: BTreeMap<&'static str, (f64, f64)>,
}

impl Took {
    pub fn longest_ms(&self) -> f64 {
        self.calls.values().map(|(longest, _)| *longest).fold(0.0, f64::max)
    }
}

impl fmt::Display for Took {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:7.2} ms in {:5} turns;", self.longest_ms(), self.turns)?;
        self.calls.iter().try_for_each(|(name, (longest, all))| write!(f, " {name} {longest:.2} of {all:.1}"))
    }
}

impl Stand {
    pub fn new(scale: usize) -> Stand {
        let origin = Origin::new(NodeId(1), 0, BootCount(1));
        let config = zk::Config { per_address_max: 0, words: vec!["*".into()], ..zk::Config::default() };
        let doors = Doors {
            native: Some(Default::default()),
            zk: Some(zk::Zk::new(origin, config.into(), zk::Board::new(1).into())),
            ..Doors::default()
        };
        let mut rig = Rig::new(origin, Default::default(), Limits::default(), doors, 64);
        rig.edge.charge_to(Account::new(1 << 30, 1).into(), 0);
        let Rig { edge, net, order: from_edge, apply: reads, from_order: to_edge, from_apply, .. } = rig;
        let (to_apply, apply_in) = lane(256);
        let (apply_out, news) = lane(1024);
        let lanes = ApplyLanes { order: (apply_out, apply_in), edges: vec![(from_apply, reads)] };
        let apply = Apply::new(Machine::new(), NodeId(1), BootCount(1), Base::default(), 1 << 40, lanes);
        let mut stand = Stand {
            edge,
            net,
            apply,
            from_edge,
            to_edge,
            to_apply,
            from_apply: news,
            last: Index(0),
            now: Nanos(1),
            clients: 0,
            scale,
            took: Took::default(),
        };
        stand.to_edge.send(EdgeOut::Serving(true));
        stand.to_apply.send(ApplyIn::Leading(Some(Epoch(1))));
        stand.seal(Builder::default(), flag::OPEN);
        stand.settle();
        stand
    }

    fn time<T>(&mut self, name: &'static str, call: impl FnOnce(&mut Stand) -> T) -> T {
        let began = thread_cpu_ms();
        let result = call(self);
        let took = thread_cpu_ms() - began;
        let (longest, all) = self.took.calls.entry(name).or_default();
        (*longest, *all) = (took.max(*longest), *all + took);
        result
    }

    pub fn connect(&mut self, at: Listener) -> u32 {
        let (slot, from) = (self.clients, SocketAddr::from(([127, 0, 0, 1], 9)));
        self.clients += 1;
        let come = NetEvent::Accepted { conn: conn(slot), at, from, by: None };
        self.edge.on_net(self.now, come, &mut self.net);
        slot
    }

    pub fn native(&mut self) -> u32 {
        let client = self.connect(native::LISTENER);
        self.ask(client, Ask::Hello, 0, &Hello::default().encode());
        client
    }

    /// Sends a frame and waits until all work is done.
    pub fn ask(&mut self, client: u32, ask: Ask, request: u64, body: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        wire::put_frame(&mut frame, ask as u8, request, body);
        self.send(client, &frame)
    }

    /// Sends bytes, and returns what the client receives.
    pub fn send(&mut self, client: u32, bytes: &[u8]) -> Vec<u8> {
        for bytes in bytes.chunks(RECEIVED) {
            let event = NetEvent::Bytes { conn: conn(client), bytes };
            self.time("receive", |stand| stand.edge.on_net(stand.now, event, &mut stand.net));
        }
        self.settle().remove(&client).unwrap_or_default()
    }

    pub fn hang_up(&mut self, client: u32) {
        let event = NetEvent::Ended { conn: conn(client), why: Ended::Closed };
        self.time("end", |stand| stand.edge.on_net(stand.now, event, &mut stand.net));
        self.settle();
    }

    /// Lets time pass without any input.
    pub fn wait(&mut self, span: Nanos) {
        self.now = self.now.plus(span);
        self.to_apply.send(ApplyIn::Clock { at: self.now, ticks: self.now });
        self.settle();
    }

    /// Resets the measurements.
    pub fn measure(&mut self) {
        self.took = Took::default();
    }

    fn seal(&mut self, builder: Builder, flags: u16) {
        self.last = self.last.next();
        let batch = builder.seal(ClusterId(1), Epoch(1), self.last, Chain::default(), flags, 7, self.now);
        self.to_apply.send(ApplyIn::Committed(vec![batch]));
    }

    /// Runs both stages until they are idle. Returns what was sent, by client.
    fn settle(&mut self) -> BTreeMap<u32, Vec<u8>> {
        let mut heard: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        let mut idle = 0;
        while idle < 3 {
            let turn = self.time("edge", |stand| stand.edge.turn(stand.now, &mut stand.net));
            let mut busy = turn.again || turn.deadline <= self.now;
            self.took.turns += usize::from(busy);
            while let Some(parcel) = self.from_edge.take() {
                busy = true;
                match parcel {
                    EdgeIn::Intake(intake) => {
                        let mut builder = Builder::default();
                        builder.push(&intake.commands, intake.count);
                        self.seal(builder, 0);
                    }
                    EdgeIn::Reads(reads) => {
                        self.to_apply.send(ApplyIn::ReadAt { index: self.last, reads: vec![reads] });
                    }
                    EdgeIn::Touches(ids) => {
                        self.to_apply.send(ApplyIn::Touches { from: NodeId(1), at: self.now, ids });
                    }
                    EdgeIn::Change { .. } => unreachable!("these tests make no membership changes"),
                }
            }
            let again = self.time("apply", |stand| stand.apply.turn(stand.now)).again;
            self.took.turns += usize::from(again);
            busy |= again;
            while let Some(news) = self.from_apply.take() {
                if let ApplyOut::Due { count, commands } = news {
                    let mut builder = Builder::default();
                    builder.push(&commands, count);
                    self.seal(builder, 0);
                    busy = true;
                }
            }
            while let Some((slot, bytes)) = self.net.under_way.pop_first() {
                busy = true;
                heard.entry(slot).or_default().extend_from_slice(&bytes);
                let event = NetEvent::Sent { conn: conn(slot), buffer: Vec::new() };
                self.time("sent", |stand| stand.edge.on_net(stand.now, event, &mut stand.net));
            }
            idle = if busy { 0 } else { idle + 1 };
            self.now = self.now.plus(Nanos(1000));
        }
        heard
    }
}

/// CPU time of this thread, so that other work on the machine does not count.
fn thread_cpu_ms() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a timespec that outlives the call.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    time.tv_sec as f64 * 1e3 + time.tv_nsec as f64 * 1e-6
}

//! Follows expensive requests through the edge, the apply stage and the workers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_api::door::{
    Consistency, Consumed, Cx, Door, Doors, Job, Lane, ListenerSpec, Outcome, ReadResult,
    RequestLimits, RevokedViews, SessionAccess, StopReason,
};
use quorate_api::{
    ApplyContext, Command, Effects, Exhausted, Machine, Meter, NodeEvent, Progress, Query,
    QueryCursor, QueryStep, ReadError, Realm, RealmId, RealmSpec, Realms, View,
};
use quorate_base::channel::{Rx, Tx, channel};
use quorate_base::meter::{REQUEST_LIMIT, TURN_LIMIT};
use quorate_base::ports::{CloseReason, Datagrams, Listener, Net, NetEvent};
use quorate_base::work::TURN_BUDGET;
use quorate_base::{BootCount, ConnId, Identity, Nanos, NodeId, Origin};
use quorate_checkpoint::{CheckpointConfig, CheckpointLimits};
use quorate_tables::Table;
use quorate_wal::message::Base;

use crate::apply::{Apply, ApplyChannels};
use crate::edge::{ConnectionLimits, Edge, EdgeChannels};
use crate::message::{EdgeIn, EdgeOut, ReadResponses};

const REALM: RealmId = RealmId(200);
const LISTENER: Listener = Listener { door: TestDoor::ID, index: 0 };
const CONN: ConnId = ConnId { slot: 0, generation: 1 };

// The flags of a request.
const YIELDS: u8 = 1;
const HAS_NO_VIEW: u8 = 2;
const IS_DENIED: u8 = 4;
const IS_FOR_LEASE: u8 = 8;

const REQUEST_BYTES: usize = 3;
const LONG_SLICES: usize = 2 * TURN_LIMIT / TURN_BUDGET;
const ENDLESS_SLICES: usize = 2 * REQUEST_LIMIT / TURN_BUDGET;

/// A query that does nothing but work. It is also its own view.
struct Request {
    flags: u8,
    slices: u16,
}

impl Request {
    fn decode(bytes: &[u8]) -> Request {
        Request { flags: bytes[0], slices: u16::from_le_bytes([bytes[1], bytes[2]]) }
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn run(&self, meter: &Meter) -> Result<(), Exhausted> {
        (0..self.slices).try_for_each(|_| meter.try_charge(TURN_BUDGET))
    }
}

struct TestRealm {
    shed_count: Arc<AtomicUsize>,
}

impl Realm for TestRealm {
    fn supports(&self, _: u8) -> bool {
        false
    }

    fn apply(&mut self, _: &ApplyContext, _: &Command<'_>, _: &mut Effects, _: &Meter) -> Progress {
        Progress::Done
    }

    fn query(
        &self,
        query: &Query<'_>,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        let request = Request::decode(query.bytes);
        let cursor = resume.get_or_insert_with(|| {
            let response_offset = out.len();
            out.extend_from_slice(b"apply");
            QueryCursor { response_offset, ..QueryCursor::default() }
        });

        if !request.has(YIELDS) {
            request.run(query.meter)?;
        } else if cursor.count < request.slices.into() {
            cursor.count += 1;
            query.meter.charge(TURN_BUDGET);
            return Ok(QueryStep::Pending);
        }
        Ok(QueryStep::Done)
    }

    fn hand_over(&self, query: &Query<'_>, out: &mut Vec<u8>) -> Result<QueryStep, ReadError> {
        query.meter.try_charge(TURN_BUDGET / 2)?;

        let request = Request::decode(query.bytes);
        if request.has(HAS_NO_VIEW) {
            return Err(Exhausted::Turn.into());
        }
        if request.has(IS_DENIED) {
            out.extend_from_slice(b"denied");
            return Ok(QueryStep::Done);
        }
        Ok(QueryStep::View(View::new(Arc::new(request))))
    }

    fn on_event(&mut self, event: NodeEvent<'_>) {
        if matches!(event, NodeEvent::ShedCaches) {
            self.shed_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn tables(&self) -> &[Table] {
        &[]
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut []
    }
}

/// Responds to each request with a word that says how it has ended, and echoes datagrams.
struct TestDoor {
    shed_count: Arc<AtomicUsize>,
}

impl Door for TestDoor {
    type Session = ();

    const ID: u32 = 99;
    const NAME: &'static str = "test";
    const LISTENERS: &'static [ListenerSpec] = &[ListenerSpec::plain("test")];

    fn open(&mut self, _: &mut Cx<'_>, _: Listener, _: SocketAddr, _: Option<&Identity>) {}

    fn on_bytes(&mut self, _: &mut (), cx: &mut Cx<'_>, bytes: &[u8]) -> Consumed {
        for request in bytes.chunks(REQUEST_BYTES) {
            if Request::decode(request).has(IS_FOR_LEASE) {
                cx.request_lease(0, Vec::new());
            } else {
                cx.read(REALM, Consistency::Local, 0, |out| out.extend_from_slice(request));
            }
        }
        Consumed { bytes: bytes.len(), stop: StopReason::NeedBytes(REQUEST_BYTES) }
    }

    fn on_datagrams(&mut self, _: Listener, data: &Datagrams, edge: &mut impl SessionAccess<()>) {
        for (from, bytes) in data.iter() {
            edge.with_door_context(|cx| {
                cx.send_datagram(LISTENER, from, |out| out.extend_from_slice(bytes));
            });
        }
    }

    fn on_outcome(&mut self, _: &mut (), _: &mut Cx<'_>, _: u64, _: Outcome<'_>) {}

    fn on_read_result(&mut self, _: &mut (), cx: &mut Cx<'_>, _: u64, result: ReadResult<'_>) {
        let word = match result {
            ReadResult::Reply(reply) => String::from_utf8_lossy(reply).into_owned(),
            ReadResult::View(view, reply) => {
                assert!(reply.is_empty(), "the partial reply is kept");
                let held_request = view.downcast::<Request>().unwrap();
                let request = held_request.clone();
                let job = Job::new(Lane::Read, 0, move |meter| request.run(meter));
                return cx.submit_job(0, job.holding(&held_request));
            }
            ReadResult::Job(output) => {
                format!("job:{:?}", output.take::<Result<(), Exhausted>>().unwrap())
            }
            ReadResult::Exhausted => "exhausted".into(),
            _ => unreachable!("the door issues no other request"),
        };
        cx.out().extend_from_slice(format!("{word} ").as_bytes());
    }

    fn shed_caches(&mut self) {
        self.shed_count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Holds the send that is in flight.
#[derive(Default)]
struct TestNet(Option<Vec<u8>>);

impl Net for TestNet {
    fn send(&mut self, _: ConnId, buffer: Vec<u8>) {
        self.0 = Some(buffer);
    }

    fn pause(&mut self, _: ConnId, _: bool) {}
    fn close(&mut self, _: ConnId) {}
    fn dial(&mut self, _: u64, _: SocketAddr) {}
    fn send_datagrams(&mut self, _: Listener, _: &Datagrams) {}
}

/// An edge with one connection, and an apply stage. The test stands in for the order stage.
struct Node {
    edge: Edge,
    apply: Apply,
    net: TestNet,
    now: Nanos,
    order_to_edge: Tx<EdgeOut>,
    edge_to_order: Rx<EdgeIn>,
    /// How often the realm and the door have cleared their caches.
    shed_counts: [Arc<AtomicUsize>; 2],
}

fn client_address() -> SocketAddr {
    ([10, 0, 0, 1], 9).into()
}

impl Node {
    fn new() -> Node {
        let shed_counts: [Arc<AtomicUsize>; 2] = Default::default();
        let [realm_count, door_count] = shed_counts.clone();
        let new_realm = move || TestRealm { shed_count: realm_count.clone() };
        let realms = Realms::new([RealmSpec::new(REALM, "test", new_realm)]);

        let (to_order, edge_to_order) = channel(64);
        let (order_to_edge, from_order) = channel(64);
        let (to_apply, reads) = channel(64);
        let (responses, from_apply) = channel(64);
        let edge = Edge::new(
            Origin::new(NodeId(1), 0, BootCount(1)),
            RequestLimits::default(),
            ConnectionLimits::default(),
            Doors::default().with(TestDoor { shed_count: door_count }),
            &realms,
            EdgeChannels { to_order, to_apply, from_order, from_apply },
        );

        let channels = ApplyChannels {
            order: (channel(64).0, channel(1).1),
            checkpoint: (channel(64).0, channel(1).1),
            edges: vec![(responses, reads)],
        };
        let machine = Machine::new(&realms);
        let apply = Apply::new(machine, NodeId(1), BootCount(1), Base::default(), 1, channels);

        let net = TestNet::default();
        let now = Nanos(1);
        let mut node = Node { edge, apply, net, now, order_to_edge, edge_to_order, shed_counts };
        let from = client_address();
        node.on_net(NetEvent::Accepted { conn: CONN, listener: LISTENER, from, identity: None });
        node
    }

    fn on_net(&mut self, event: NetEvent<'_>) {
        self.edge.on_net(self.now, event, &mut self.net);
    }

    fn send(&mut self, flags: u8, slices: usize) {
        let [low, high] = u16::try_from(slices).unwrap().to_le_bytes();
        self.on_net(NetEvent::Bytes { conn: CONN, bytes: &[flags, low, high] });
    }

    /// Runs the stages for as long as they say that they have work. Returns the client's input.
    fn run(&mut self) -> String {
        let mut output = Vec::new();
        let mut is_busy = true;
        while is_busy {
            is_busy = self.edge.turn(self.now, &mut self.net).has_more_work;
            is_busy |= self.apply.turn(self.now).has_more_work;

            if let Some(buffer) = self.net.0.take() {
                output.extend_from_slice(&buffer);
                self.on_net(NetEvent::Sent { conn: CONN, buffer });
            }
            is_busy |= self.edge.has_work();
        }
        String::from_utf8(output).unwrap()
    }

    fn exchange(&mut self, flags: u8, slices: usize) -> String {
        self.send(flags, slices);
        self.run()
    }

    /// Returns a node whose only request waits for a worker thread.
    fn with_queued_job() -> Node {
        let mut node = Node::new();
        node.edge.workers().attach();
        assert_eq!(node.exchange(0, LONG_SLICES), "");
        assert!(node.edge.workers().has_jobs());
        node
    }

    fn take_lease_tags(&mut self) -> Vec<u64> {
        let Some(EdgeIn::LeaseRequests(requests)) = self.edge_to_order.try_recv() else {
            panic!("the edge has sent no lease request");
        };
        requests.into_iter().map(|(tag, _)| tag).collect()
    }

    /// Runs one turn with this use of memory. Returns `shed_counts`.
    fn use_memory(&mut self, memory_budget: u64, memory_used: fn() -> u64) -> [usize; 2] {
        let limits = CheckpointLimits { memory_budget, memory_used, ..CheckpointLimits::default() };
        self.apply.set_checkpoints(CheckpointConfig { limits, ..CheckpointConfig::default() });

        self.apply.turn(self.now);
        self.edge.turn(self.now, &mut self.net);
        self.shed_counts.each_ref().map(|count| count.load(Ordering::Relaxed))
    }
}

#[test]
fn only_a_read_beyond_the_turn_limit_moves_to_a_worker() {
    for flags in [0, YIELDS] {
        let mut node = Node::new();
        assert_eq!(node.exchange(flags, TURN_LIMIT / TURN_BUDGET - 1), "apply ");
        assert_eq!(node.exchange(flags, LONG_SLICES), "job:Ok(()) ");
        assert_eq!(node.exchange(flags, ENDLESS_SLICES), "job:Err(Work) ");
        assert!(!node.edge.has_pending_requests());
    }
}

#[test]
fn a_client_pays_for_the_first_attempt_and_for_the_job() {
    let mut node = Node::new();
    node.exchange(0, LONG_SLICES);
    assert!((3 * TURN_LIMIT..4 * TURN_LIMIT).contains(&node.edge.settled_work()));
}

#[test]
fn a_refusal_replaces_only_its_own_partial_reply() {
    let mut node = Node::new();
    node.send(0, 0);
    node.send(IS_DENIED, LONG_SLICES);
    node.send(IS_DENIED | YIELDS, LONG_SLICES);
    node.send(0, 0);
    assert_eq!(node.run(), "apply denied denied apply ");
}

#[test]
fn without_a_view_only_a_read_that_yields_may_use_the_request_limit() {
    let mut node = Node::new();
    node.send(HAS_NO_VIEW, LONG_SLICES);
    node.send(HAS_NO_VIEW | YIELDS, LONG_SLICES);
    node.send(HAS_NO_VIEW | YIELDS, ENDLESS_SLICES);
    node.send(0, 0);
    assert_eq!(node.run(), "exhausted apply exhausted apply ");
}

#[test]
fn reads_pass_a_queued_job_whose_result_then_gives_the_edge_work() {
    let mut node = Node::with_queued_job();
    assert_eq!(node.exchange(0, 0), "apply ");

    assert!(!node.edge.has_work());
    assert_eq!(node.edge.workers().wait_and_run(Lane::Read), 0);
    assert!(node.edge.has_work());
    assert_eq!(node.run(), "job:Ok(()) ");
}

#[test]
fn closing_a_connection_cancels_its_job() {
    let mut node = Node::with_queued_job();
    node.on_net(NetEvent::Closed { conn: CONN, reason: CloseReason::Closed });
    node.run();

    assert_eq!(node.edge.workers().size_bytes(), 0);
    assert!(!node.edge.has_pending_requests());
}

#[test]
fn revoking_a_view_cancels_only_its_job() {
    let mut node = Node::new();
    node.edge.workers().attach();

    // The test stands in for the apply stage, so that it knows the views.
    node.send(IS_FOR_LEASE, 0);
    node.send(IS_FOR_LEASE, 0);
    node.run();
    let mut responses = ReadResponses::default();
    let mut views = Vec::new();
    for tag in node.take_lease_tags() {
        let view = View::new(Arc::new(Request { flags: 0, slices: 1 }));
        views.push(view.downgrade());
        responses.finish_with_view(tag, view);
    }
    node.order_to_edge.send(EdgeOut::ReadResponses(responses));
    node.run();

    let revoked = RevokedViews::new(vec![views[0].clone()]);
    node.order_to_edge.send(EdgeOut::Revoked(Arc::new(revoked)));
    assert_eq!(node.run(), "exhausted ");
    assert_eq!(views[0].strong_count(), 0);

    node.edge.workers().run_next();
    assert_eq!(node.run(), "job:Ok(()) ");
}

#[test]
fn a_client_pays_for_its_lease_request() {
    let mut node = Node::new();
    node.exchange(IS_FOR_LEASE, 0);

    let tag = node.take_lease_tags()[0];
    node.order_to_edge.send(EdgeOut::LeaseReply { tag, reply: b"renewed".into(), work: 700 });
    assert_eq!(node.run(), "renewed ");
    assert_eq!(node.edge.settled_work(), 700);
}

#[test]
fn the_edge_counts_datagrams_in_both_directions() {
    let mut node = Node::new();
    let mut datagrams = Datagrams::default();
    datagrams.push(client_address(), |out| out.resize(4000, 0));

    let work_before = node.edge.total_work();
    node.on_net(NetEvent::Datagrams { listener: LISTENER, datagrams: &datagrams });
    assert!(node.edge.total_work() - work_before >= 8000);
}

#[test]
fn caches_are_shed_before_the_node_would_reject_writes() {
    let mut node = Node::new();
    assert_eq!(node.use_memory(3200, || 3300), [0, 0]);
    assert_eq!(node.use_memory(3200, || 3301), [1, 1]);
    assert_eq!(node.use_memory(3200, || 3301), [1, 1]);

    node.now = node.now.plus(Nanos::from_millis(250));
    assert_eq!(node.use_memory(3200, || 3301), [2, 2]);
}

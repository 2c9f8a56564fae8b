//! Tests the door together with the realm. The frames are written out, to pin the format.

use quorate_api::door::{
    Consistency, Consumed, Cx, Door, Link, NodeSettings, Outcome, PendingRequests, ReadResult,
    RequestLimits, StopReason,
};
use quorate_api::{Command, Effects, Machine, Protocols, Query, QueryStep, RealmId};
use quorate_base::meter::{CancelFlag, TURN_MEMORY};
use quorate_base::{BootCount, ConnId, Index, Nanos, NodeId, Origin};

use super::*;

const REALM: RealmId = RealmId(200);

/// Stores its last command, and replies with the previous one. An empty command adds no data.
struct Swap;

impl StateMachine for Swap {
    const TABLES: usize = 2;

    fn apply(
        _: &ApplyContext,
        tables: &mut [Table],
        command: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    ) {
        Swap::query(tables, b"", reply, meter).unwrap();
        tables[1].put(b"last", command, meter);
    }

    fn query(
        tables: &[Table],
        _: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), ReadError> {
        assert!(reply.is_empty());
        reply.extend_from_slice(tables[1].get(b"last", meter).unwrap_or_default());
        Ok(())
    }

    fn adds_data(command: &[u8]) -> bool {
        !command.is_empty()
    }
}

fn protocols() -> Protocols {
    register::<Swap>(Protocols::new(), REALM)
}

/// One connection to a node whose log commits at once.
struct Node {
    link: Link,
    meter: Meter,
    pending: PendingRequests,
    machine: Machine,
    is_serving: bool,
    is_disk_full: bool,
}

impl Node {
    fn new(limits: RequestLimits) -> Node {
        Node {
            link: Link::default(),
            meter: Meter::unlimited(),
            pending: PendingRequests::new(Origin::new(NodeId(1), 0, BootCount(1)), limits),
            machine: Machine::new(&protocols().realms()),
            is_serving: true,
            is_disk_full: false,
        }
    }

    fn cx(&mut self) -> Cx<'_> {
        let conn = ConnId { slot: 0, generation: 1 };
        Cx::new(Nanos(0), conn, self.is_serving, &mut self.link, &mut self.pending, &self.meter)
    }

    fn receive(&mut self, bytes: &[u8]) -> Consumed {
        RequestDoor::new(REALM).on_bytes(&mut (), &mut self.cx(), bytes)
    }

    fn apply_commands(&mut self) {
        let mut commands = self.pending.writes.take_unsent().commands;
        if self.is_disk_full {
            commands = self.machine.specs().reject_growing_commands(&commands).unwrap();
        }

        for command in Command::decode_all(&commands) {
            let mut effects = Effects::new(true);
            _ = self
                .machine
                .apply(&ApplyContext::default(), &command, true, &mut effects, &self.meter)
                .unwrap();

            let token = self.pending.writes.complete(command.envelope.sequence).token;
            let outcome = Outcome::Done { index: Index(1), reply: &effects.reply };
            RequestDoor::new(REALM).on_outcome(&mut (), &mut self.cx(), token, outcome);
        }
    }

    fn answer_queries(&mut self, consistency: Consistency) {
        for item in std::mem::take(&mut self.pending.reads.unsent(consistency).items) {
            // As in the apply stage, the buffer already holds another reply.
            let mut replies = b"x".to_vec();
            self.machine.read(item.realm, b"", &mut replies);

            let token = self.pending.reads.complete(item.tag).unwrap().token;
            let result = ReadResult::Reply(&replies[1..]);
            RequestDoor::new(REALM).on_read_result(&mut (), &mut self.cx(), token, result);
        }
    }

    fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(self.cx().out())
    }
}

/// A frame with a short body.
fn frame(code: u8, id: u8, body: &[u8]) -> Vec<u8> {
    [&[body.len() as u8, 0, 0, 0, code, id, 0, 0, 0, 0, 0, 0, 0], body].concat()
}

#[test]
fn pipelined_requests_get_responses_with_their_ids() {
    let mut node = Node::new(RequestLimits::default());
    RequestDoor::new(REALM).open(&mut node.cx(), LISTENER, DEFAULT_ADDRESS, None);
    assert_eq!(node.take_output(), b"QSM1");

    let input = [frame(1, 7, b"a"), frame(2, 8, b""), frame(1, 9, b"b"), frame(3, 6, b"")].concat();
    assert_eq!(node.receive(&input).bytes, input.len());

    node.answer_queries(Consistency::Local);
    node.apply_commands();
    node.answer_queries(Consistency::Linearizable);
    let responses = [frame(0, 6, b""), frame(0, 7, b""), frame(0, 9, b"a"), frame(0, 8, b"b")];
    assert_eq!(node.take_output(), responses.concat());
}

#[test]
fn an_incomplete_frame_waits() {
    let mut node = Node::new(RequestLimits::default());
    let input = frame(1, 7, b"abc");

    for len in 0..input.len() {
        let stop = StopReason::NeedBytes(if len < 13 { 13 } else { 16 });
        assert_eq!(node.receive(&input[..len]), Consumed { bytes: 0, stop });
    }
}

#[test]
fn a_request_waits_for_a_permit() {
    let mut node = Node::new(RequestLimits { writes: 2, ..RequestLimits::default() });
    let input = frame(1, 7, b"a").repeat(3);
    assert_eq!(node.receive(&input), Consumed { bytes: 28, stop: StopReason::NoPermits });

    node.apply_commands();
    assert_eq!(node.receive(&input[28..]).bytes, 14);
}

#[test]
fn a_request_above_the_limit_closes_its_connection() {
    let mut node = Node::new(RequestLimits::default());
    let mut header = frame(1, 7, b"");
    header[..4].copy_from_slice(&[0, 0, 16, 0]);
    assert_eq!(node.receive(&header).stop, StopReason::NeedBytes(13 + (1 << 20)));

    header[0] = 1;
    node.receive(&header);
    assert_eq!(node.take_output(), frame(2, 7, b""));
    assert!(node.cx().is_closing() && node.pending.issued_count() == 0);
}

#[test]
fn an_unknown_kind_fails_only_its_request() {
    let mut node = Node::new(RequestLimits::default());
    node.receive(&[frame(0, 7, b"a"), frame(1, 8, b"b")].concat());

    node.apply_commands();
    assert_eq!(node.take_output(), [frame(4, 7, b""), frame(0, 8, b"")].concat());
}

#[test]
fn only_local_queries_run_without_a_quorum() {
    let mut node = Node { is_serving: false, ..Node::new(RequestLimits::default()) };
    node.receive(&[frame(1, 7, b"a"), frame(2, 8, b""), frame(3, 9, b"")].concat());
    assert_eq!(node.pending.issued_count(), 1);

    node.answer_queries(Consistency::Local);
    let responses = [frame(3, 7, b""), frame(3, 8, b""), frame(0, 9, b"")];
    assert_eq!(node.take_output(), responses.concat());
}

#[test]
fn an_unknown_outcome_differs_from_a_missing_quorum() {
    let mut node = Node::new(RequestLimits::default());
    let mut door = RequestDoor::new(REALM);

    door.on_outcome(&mut (), &mut node.cx(), 7, Outcome::Unknown);
    door.on_read_result(&mut (), &mut node.cx(), 8, ReadResult::Unconfirmed);
    assert_eq!(node.take_output(), [frame(5, 7, b""), frame(3, 8, b"")].concat());
}

#[test]
fn full_disks_reject_only_commands_that_add_data() {
    let mut node = Node { is_disk_full: true, ..Node::new(RequestLimits::default()) };
    node.receive(&[frame(1, 7, b"a"), frame(1, 8, b"")].concat());

    node.apply_commands();
    assert_eq!(node.take_output(), [frame(1, 7, b""), frame(0, 8, b"")].concat());
}

/// Replies with as many zeros as its command or query says.
struct Zeros;

impl StateMachine for Zeros {
    const TABLES: usize = 1;

    fn apply(
        _: &ApplyContext,
        tables: &mut [Table],
        command: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    ) {
        Zeros::query(tables, command, reply, meter).unwrap();
    }

    fn query(_: &[Table], len: &[u8], reply: &mut Vec<u8>, meter: &Meter) -> Result<(), ReadError> {
        Ok(meter.append(reply, &vec![0; usize::from_le_bytes(len.try_into().unwrap())])?)
    }
}

fn node_of_zeros() -> Node {
    let machine = Machine::new(&register::<Zeros>(Protocols::new(), REALM).realms());
    Node { machine, ..Node::new(RequestLimits::default()) }
}

#[test]
fn a_reply_above_the_limit_is_discarded() {
    let mut node = node_of_zeros();
    node.receive(&frame(1, 7, &(wire::REPLY_MAX + 1).to_le_bytes()));
    node.receive(&frame(1, 8, &1usize.to_le_bytes()));

    node.apply_commands();
    assert!(node.take_output() == [frame(7, 7, b""), frame(0, 8, &[0])].concat());
}

#[test]
fn a_large_query_runs_as_a_job_within_its_memory_limit() {
    let len = TURN_MEMORY + 1;
    for (memory_limit, body_len) in [(len, len), (len - 1, 0)] {
        let mut node = node_of_zeros();
        let mut door = RequestDoor::new(REALM);

        let bytes = len.to_le_bytes();
        let meter = Meter::for_turn(0);
        let step = node.machine.query(REALM, &Query::new(&bytes, &meter), &mut None, &mut vec![]);
        let Ok(QueryStep::View(view)) = step else { panic!("the query is not handed over") };
        door.on_read_result(&mut (), &mut node.cx(), 7, ReadResult::View(&view, b""));

        let (_, job) = node.pending.jobs.pop().unwrap();
        let output = job.run(&Meter::for_job(memory_limit, CancelFlag::default()));
        door.on_read_result(&mut (), &mut node.cx(), 7, ReadResult::Job(&output));

        assert_eq!(node.cx().out_len(), 13 + body_len);
        assert!(body_len > 0 || node.take_output() == frame(6, 7, b""));
    }
}

#[test]
fn a_node_has_the_realm_and_listens_on_loopback() {
    let args = protocols().default_args().or(protocols().args_from_toml("").unwrap());
    let data_dir = "data".as_ref();
    let node = NodeSettings {
        id: NodeId(1),
        data_dir,
        peer: None,
        has_tls: false,
        memory_budget: 1 << 30,
        doors: &[],
    };

    let (addresses, configs) = args.validate(&node).unwrap();
    assert_eq!(addresses, [(LISTENER, "127.0.0.1:7430".parse().unwrap())]);
    assert!(configs.realms().get(REALM).is_some());
}

#[test]
#[should_panic(expected = "the realm id 15 is reserved")]
fn a_reserved_id_is_refused() {
    _ = register::<Swap>(Protocols::new(), RealmId(15));
}

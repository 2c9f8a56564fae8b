//! Tests the stage with a network that only records calls.

use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{Epoch, Identity, Incarnation, Index, Member, Membership, Role};

use super::questions::QUESTION;
use super::*;
use crate::lane::lane;

#[derive(Default)]
struct Wires {
    closed: Vec<ConnId>,
    paused: Vec<(ConnId, bool)>,
    /// Sends in flight.
    sent: Vec<(ConnId, Vec<u8>)>,
    dialled: Vec<u64>,
}

impl Net for Wires {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(
            self.sent.iter().all(|(other, _)| *other != conn),
            "a second send before the first came back"
        );
        self.sent.push((conn, buffer));
    }
    fn pause(&mut self, conn: ConnId, paused: bool) {
        self.paused.push((conn, paused));
    }
    fn close(&mut self, conn: ConnId) {
        self.closed.push(conn);
    }
    fn dial(&mut self, token: u64, _: SocketAddr) {
        self.dialled.push(token);
    }
    fn send_datagrams(&mut self, _: Listener, _: &Datagrams) {
        unreachable!("peers have connections");
    }
}

const CLUSTER: ClusterId = ClusterId(7);
const STANDING: Standing = Standing { boot: BootCount(1), promised: Epoch(1), last: Index(1), newest: 1 };

fn member_id(id: u8) -> MemberId {
    MemberId { id: NodeId(id), incarnation: Incarnation(id.into()) }
}

fn conn(slot: u32) -> ConnId {
    ConnId { slot, generation: 1 }
}

fn stage(news: usize) -> (Peers, Rx<PeerOut>, Wires) {
    let ((_, rx), (tx, out)) = (lane(8), lane(news));
    (Peers::new(member_id(1), CLUSTER, STANDING, rx, tx), out, Wires::default())
}

impl Peers {
    fn accept(&mut self, wires: &mut Wires, conn: ConnId) {
        let from = "127.0.0.1:9".parse().unwrap();
        self.on_net(Nanos(1), &NetEvent::Accepted { conn, at: Listener::PEERS, from, by: None }, wires);
    }

    fn hear(&mut self, wires: &mut Wires, conn: ConnId, bytes: &[u8]) {
        self.on_net(Nanos(1), &NetEvent::Bytes { conn, bytes }, wires);
    }
}

fn hello(id: u8, call: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let from = member_id(id);
    Hello {
        cluster: CLUSTER,
        from,
        to: NodeId(1),
        standing: STANDING,
        call,
        address: None,
        nonce: None,
        signed: None,
    }
    .encode(&mut bytes);
    bytes
}

fn secrets(text: &str, is_optional: bool) -> Secrets {
    Secrets::new(text.as_bytes(), is_optional).unwrap()
}

/// The key of a node's data directory.
fn dir_key(id: u8) -> Arc<DirKey> {
    Arc::new(DirKey::from_seed(&[id; 32]))
}

impl Peers {
    /// The configuration records the keys of nodes 1 to `count`.
    fn know_keys(&mut self, count: u8) {
        let keys: Vec<_> = (1..=count).map(|id| (member_id(id), dir_key(id).fingerprint())).collect();
        let member = |&(sender, key): &(MemberId, Fingerprint)| Member {
            key: Some(key),
            ..Member::new(sender.id, sender.incarnation, Role::Voter, "")
        };
        self.know(Roll(Membership::new(keys.iter().map(member).collect())), keys);
    }
}

fn says(epoch: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    Msg::TakeOver { epoch: Epoch(epoch) }.encode(&mut bytes);
    bytes
}

/// Regression: with too many callers, the stage once forgot the one with the lowest id, usually a member's, and took its earlier
/// call for a new one.
#[test]
fn brief_callers_do_not_evict_a_connected_peer() {
    let (mut peers, _out, mut wires) = stage(1_000);
    peers.accept(&mut wires, conn(1));
    peers.hear(&mut wires, conn(1), &hello(2, 5));
    for passer in 0..2 * INCARNATIONS_MAX as u32 {
        let from = MemberId { id: NodeId(9), incarnation: Incarnation(u64::from(passer) + 1) };
        let mut bytes = Vec::new();
        Hello {
            cluster: CLUSTER,
            from,
            to: NodeId(1),
            standing: STANDING,
            call: 1,
            address: None,
            nonce: None,
            signed: None,
        }
        .encode(&mut bytes);
        peers.accept(&mut wires, conn(10 + passer));
        peers.hear(&mut wires, conn(10 + passer), &bytes);
        peers.on_net(Nanos(1), &NetEvent::Ended { conn: conn(10 + passer), why: Ended::Closed }, &mut wires);
    }
    assert!(peers.latest_calls.len() <= INCARNATIONS_MAX);
    peers.accept(&mut wires, conn(2));
    wires.closed.clear();
    peers.hear(&mut wires, conn(2), &hello(2, 4));
    assert_eq!(wires.closed, [conn(2)], "it is the earlier call, and not taken for a new one");
}

/// Regression: messages on an earlier connection were once passed on after those of a later one. A batch that a voter had held
/// once, and replaced since, then counted as what it held when it gave its promise.
#[test]
fn a_new_connection_replaces_earlier_ones() {
    let (mut peers, mut out, mut wires) = stage(64);
    for (slot, id, call) in [(1, 2, 1), (2, 3, 1), (3, 2, 2)] {
        peers.accept(&mut wires, conn(slot));
        peers.hear(&mut wires, conn(slot), &hello(id, call));
    }
    assert_eq!(wires.closed, [conn(1)]);
    for slot in 1..=3 {
        peers.hear(&mut wires, conn(slot), &says(slot.into()));
    }
    let mut heard = Vec::new();
    while let Some(news) = out.take() {
        if let PeerOut::Message { from, msg: Msg::TakeOver { epoch }, .. } = news {
            heard.push((from, epoch));
        }
    }
    assert_eq!(heard, [(member_id(3), Epoch(2)), (member_id(2), Epoch(3))]);
}

/// Regression: with a full lane, the stage once paused its existing connections, but read from new ones.
#[test]
fn a_connection_that_comes_while_all_are_paused_is_paused_too() {
    let (mut peers, mut out, mut wires) = stage(1);
    peers.accept(&mut wires, conn(1));
    peers.hear(&mut wires, conn(1), &[hello(2, 1), says(1)].concat());
    peers.turn(Nanos(2), &mut wires);
    peers.accept(&mut wires, conn(2));
    assert_eq!(wires.paused, [(conn(1), true), (conn(2), true)]);
    while out.take().is_some() {
        peers.turn(Nanos(3), &mut wires);
    }
    assert_eq!(wires.paused[2..], [(conn(1), false), (conn(2), false)]);
}

/// Regression: a node with a new disk once accepted messages from its own old disk, as long as its log ended before its own
/// joining.
#[test]
fn a_peer_cannot_use_this_nodes_id() {
    let (mut peers, mut out, mut wires) = stage(64);
    peers.accept(&mut wires, conn(1));
    peers.hear(&mut wires, conn(1), &[hello(1, 1), says(7)].concat());
    let mut told = std::iter::from_fn(|| out.take());
    assert!(!told.any(|news| matches!(news, PeerOut::Message { .. })));
}

/// The replica must learn of it: if the leader leaves, its followers need another one.
#[test]
fn a_leaving_message_is_forwarded() {
    let (mut peers, mut out, mut wires) = stage(64);
    peers.accept(&mut wires, conn(1));
    peers.hear(&mut wires, conn(1), &hello(2, 1));
    let mut leaves = Vec::new();
    Msg::Leaving.encode(&mut leaves);
    peers.hear(&mut wires, conn(1), &leaves);
    let mut told = std::iter::from_fn(|| out.take());
    assert!(told.any(
        |news| matches!(news, PeerOut::Message { from, msg: Msg::Leaving, .. } if from == member_id(2))
    ));
}

#[test]
fn a_connection_without_a_hello_is_closed() {
    let (mut peers, _out, mut wires) = stage(64);
    peers.accept(&mut wires, conn(1));
    peers.accept(&mut wires, conn(2));
    peers.hear(&mut wires, conn(2), &hello(2, 1));
    let due = peers.turn(Nanos(2), &mut wires).deadline;
    assert_eq!((due, &wires.closed[..]), (Nanos(10_000_000_001), &[][..]));
    peers.turn(due, &mut wires);
    assert_eq!(wires.closed, [conn(1)]);
}

#[test]
fn new_connections_evict_strangers_but_not_members() {
    let (mut peers, _out, mut wires) = stage(64);
    peers.accept(&mut wires, conn(0));
    peers.hear(&mut wires, conn(0), &hello(2, 1));
    (1..=1_000).for_each(|slot| peers.accept(&mut wires, conn(slot)));
    assert!(peers.inlets.len() < 100 && !wires.closed.contains(&conn(0)));
    peers.hear(&mut wires, conn(1_000), &hello(3, 1));
    assert_eq!(peers.inlets[&conn(1_000)].from, Some(member_id(3)), "there is room for a member at any time");
}

/// Regression: a second question, before the first answer was read, once ended the process.
#[test]
fn the_member_list_is_sent_once_and_requires_the_secret() {
    let (mut peers, _out, mut wires) = stage(64);
    peers.accept(&mut wires, conn(1));
    peers.hear(&mut wires, conn(1), QUESTION);
    assert!(take_answer(&wires.sent.remove(0).1).unwrap().is_some());
    peers.hear(&mut wires, conn(1), QUESTION);
    assert_eq!((&wires.closed[..], wires.sent.len()), (&[conn(1)][..], 0));

    peers.believe_only(secrets("the secret of ours", false));
    for (slot, key, is_told) in [(2, "the secret of ours", true), (3, "another secret, of theirs", false)] {
        peers.accept(&mut wires, conn(slot));
        peers.hear(&mut wires, conn(slot), QUESTION);
        let (_, doubt) = wires.sent.pop().unwrap();
        let doubt = doubt.strip_prefix(DOUBT).unwrap().try_into().unwrap();
        let proof = Question::Members.show(NodeId(1), &doubt, Some(&secrets(key, false)), None);
        peers.hear(&mut wires, conn(slot), &proof[..9]);
        peers.hear(&mut wires, conn(slot), &proof[9..]);
        // The nonce is still being sent, as far as the drive has reported.
        assert!(wires.sent.is_empty());
        peers.on_net(Nanos(1), &NetEvent::Sent { conn: conn(slot), buffer: Vec::new() }, &mut wires);
        assert_eq!((wires.sent.pop().is_some(), wires.closed.contains(&conn(slot))), (is_told, !is_told));
    }

    // A client's certificate of the same authority is not valid for a node.
    let (mut peers, _out, mut wires) = stage(64);
    let (by, from) = (Some(Arc::new(Identity::default())), "127.0.0.1:9".parse().unwrap());
    peers.on_net(Nanos(1), &NetEvent::Accepted { conn: conn(1), at: Listener::PEERS, from, by }, &mut wires);
    peers.hear(&mut wires, conn(1), QUESTION);
    assert_eq!((&wires.closed[..], wires.sent.len()), (&[conn(1)][..], 0));
}

#[test]
fn a_lookup_reports_the_keys_at_the_dialled_address() {
    let ((mut caller, mut out, mut wires), (mut callee, _out, mut far)) = (stage(64), stage(64));
    caller.believe_only(secrets("the secret of ours", false));
    callee.believe_only(secrets("the secret of ours", false));
    callee.sign_with(Some(dir_key(2)), [1; 32]);
    callee.know_keys(3);
    caller.trust_while_joining(vec!["10.0.0.1:1".into()]);
    caller.look_up(Nanos(1), vec![(NodeId(2), "10.0.0.2:1".into())], &mut wires);
    for (token, conn) in std::mem::take(&mut wires.dialled).into_iter().zip([1, 2].map(conn)) {
        caller.on_net(Nanos(1), &NetEvent::Dialled { token, conn, by: None }, &mut wires);
        callee.accept(&mut far, conn);
        let sent = NetEvent::Sent { conn, buffer: Vec::new() };
        while let Some((_, request)) = wires.sent.pop() {
            callee.hear(&mut far, conn, &request);
            far.sent.pop().unwrap().1.chunks(5).for_each(|part| caller.hear(&mut wires, conn, part));
            caller.on_net(Nanos(1), &sent, &mut wires);
            callee.on_net(Nanos(1), &sent, &mut far);
        }
    }
    let Some(PeerOut::Keys(KeyReport::Member { key: Some(key), .. })) = out.take() else { panic!() };
    let Some(PeerOut::Keys(KeyReport::Trusted { members, .. })) = out.take() else { panic!() };
    assert_eq!((members.of_key(key).map(|member| member.id), wires.closed.len()), (Some(NodeId(2)), 2));

    caller.know_keys(3);
    caller.look_up(Nanos(1), Vec::new(), &mut wires);
    assert!(
        wires.dialled.is_empty(),
        "after joining, an address in `members` may belong to a removed member"
    );
}

#[test]
fn admin_responses_are_relayed_to_other_nodes() {
    let (mut peers, _out, mut wires) = stage(64);
    let ((asked, mut questions), (mut answers, said)) = (lane(2), lane(2));
    peers.answer_by(Desk { asked, said });
    peers.accept(&mut wires, conn(1));
    let question = Question::Page("node".into()).encode();
    peers.hear(&mut wires, conn(1), &question[..13]);
    assert!(questions.is_empty() && wires.closed.is_empty());
    peers.hear(&mut wires, conn(1), &question[13..]);
    let (whom, asked) = questions.take().unwrap();
    assert_eq!((whom, &asked.page[..]), (conn(1), "node"));
    answers.send((conn(7), b"of one who is gone".to_vec()));
    answers.send((whom, b"all well".to_vec()));
    assert!(peers.pending(), "the stage must keep polling for the response");
    peers.turn(Nanos(1), &mut wires);
    let (to, sent) = wires.sent.remove(0);
    assert_eq!((to, take_answer(&sent), wires.sent.len()), (conn(1), Ok(Some(&b"all well"[..])), 0));
    peers.accept(&mut wires, conn(2));
    peers.hear(&mut wires, conn(2), &[&question[..11], &[b'x'; 600]].concat());
    assert_eq!(wires.closed, [conn(2)]);
    // While the secret was optional, any client could once send orders in the name of an admin door.
    peers.believe_only(secrets("the secret of ours", true));
    peers.accept(&mut wires, conn(3));
    peers.hear(&mut wires, conn(3), &question);
    assert!(wires.sent.remove(0).1.starts_with(DOUBT) && questions.is_empty());
    peers.accept(&mut wires, conn(4));
    peers.hear(&mut wires, conn(4), QUESTION);
    assert!(take_answer(&wires.sent.remove(0).1).unwrap().is_some(), "a joining node may have no secret yet");
}

/// Regression: the stage once waited for an unanswered dial long after the network had recovered.
#[test]
fn an_unanswered_dial_is_retried_in_parallel_and_any_answer_counts() {
    let ((mut tx, rx), (news, _out)) = (lane(8), lane(64));
    let (mut peers, mut wires) = (Peers::new(member_id(1), CLUSTER, STANDING, rx, news), Wires::default());
    let others = vec![(NodeId(2), "127.0.0.1:9".into())];
    tx.send(PeerIn::Members { others, own: None, roll: Roll::default(), keys: vec![] });
    let mut now = Nanos(1);
    while now < Nanos(1_000_000_000) {
        now = peers.turn(now, &mut wires).deadline;
    }
    assert_eq!(wires.dialled.len(), 4);
    let given_up = NetEvent::DialFailed { token: wires.dialled[0], why: Ended::Broken };
    peers.on_net(now, &given_up, &mut wires);
    for (slot, token) in [(1, wires.dialled[1]), (2, wires.dialled[2])] {
        peers.on_net(now, &NetEvent::Dialled { token, conn: conn(slot), by: None }, &mut wires);
    }
    assert!(peers.reaches(NodeId(2)));
    assert_eq!(wires.closed, [conn(2)], "the second answer is one too many");
}

#[test]
fn a_new_link_forwards_no_commands_until_order_has_seen_it() {
    let (mut peers, _out, mut wires) = stage(64);
    let leader = NodeId(2);
    peers.meet(Nanos(1), vec![(leader, "127.0.0.1:9".into())], &mut wires);
    peers.open(leader, conn(1), Vec::new());
    let forward = Msg::Forward {
        epoch: Epoch(1),
        origin: Default::default(),
        first: 5,
        count: 0,
        commands: Arc::default(),
    };
    for (links_seen, is_dropped) in [(0, true), (1, false)] {
        peers.post(leader, &forward, links_seen);
        assert_eq!(peers.links[&leader].outbox.is_empty(), is_dropped);
    }
}

/// As with etcd's certificates: one of the same authority for another host is not valid for this member.
#[test]
fn a_certificate_authenticates_the_member_whose_host_it_names() {
    let ((mut tx, rx), (news, _out)) = (lane(8), lane(64));
    let (mut peers, mut wires) = (Peers::new(member_id(1), CLUSTER, STANDING, rx, news), Wires::default());
    peers.know_by_host();
    let others = vec![(NodeId(2), "b.example:2380".into())];
    tx.send(PeerIn::Members { others, own: None, roll: Roll::default(), keys: vec![] });
    peers.turn(Nanos(1), &mut wires);
    // Node 3 is not known here yet: it has to connect from the host that its certificate names.
    for (slot, id, host, is_heard) in [
        (1, 2, "c.example", false),
        (2, 2, "b.example", true),
        (3, 3, "b.example", false),
        (4, 3, "127.0.0.1", true),
    ] {
        let by = Some(Arc::new(Identity { hosts: vec![host.into()], ..Identity::default() }));
        let (conn, from) = (conn(slot), "127.0.0.1:9".parse().unwrap());
        peers.on_net(Nanos(1), &NetEvent::Accepted { conn, at: Listener::PEERS, from, by }, &mut wires);
        peers.hear(&mut wires, conn, &hello(id, slot.into()));
        assert_eq!(!wires.closed.contains(&conn), is_heard, "{host} as node {id}");
    }
}

/// A removed member still had the secret, and could once remove others.
#[test]
fn only_orders_from_members_are_executed() {
    const ORDER: &str = "order DELETE /member/2";
    for secret in [None, Some(secrets("the secret of ours", false))] {
        let (mut peers, _out, mut wires) = stage(64);
        let ((asked, mut orders), (_answers, said)) = (lane(2), lane(2));
        peers.answer_by(Desk { asked, said });
        secret.iter().for_each(|secret| peers.believe_only(secret.clone()));
        peers.know_keys(2);
        let order = Question::Page(ORDER.into());
        let mut ask = |slot, key: Option<u8>, signed: &Question, callee| {
            peers.accept(&mut wires, conn(slot));
            peers.hear(&mut wires, conn(slot), &order.encode());
            let (_, doubt) = wires.sent.pop().unwrap();
            peers.on_net(Nanos(1), &NetEvent::Sent { conn: conn(slot), buffer: Vec::new() }, &mut wires);
            let doubt = doubt.strip_prefix(DOUBT).unwrap().try_into().unwrap();
            let key = key.map(dir_key);
            peers.hear(&mut wires, conn(slot), &signed.show(callee, &doubt, secret.as_ref(), key.as_deref()));
            let refusal = wires.sent.pop().map(|(_, sent)| take_answer(&sent).unwrap().unwrap().to_vec());
            (orders.take().map(|(_, asked)| asked.by), refusal.is_some())
        };
        let (here, other) = (NodeId(1), Question::Page("node".into()));
        assert_eq!(ask(1, Some(2), &order, here), (Some(Some(NodeId(2))), false), "a member");
        assert_eq!(ask(2, Some(3), &order, here), (None, true), "a removed one");
        assert_eq!(ask(3, None, &order, here), (None, true), "one without a key");
        assert_eq!(ask(4, Some(2), &other, here), (None, true), "it has signed another question");
        assert_eq!(ask(5, Some(2), &order, NodeId(2)), (None, true), "and for another node");
    }
}

#[test]
fn a_removed_member_cannot_impersonate_another_member() {
    let (mut peers, _out, mut wires) = stage(64);
    peers.know_keys(2);
    for (slot, id, key, is_heard) in
        [(1, 2, Some(2), true), (2, 2, Some(3), false), (3, 2, None, false), (4, 3, Some(3), true)]
    {
        let hello = Hello {
            cluster: CLUSTER,
            from: member_id(id),
            to: NodeId(1),
            standing: STANDING,
            call: 1,
            address: None,
            nonce: None,
            signed: None,
        };
        let mut bytes = Vec::new();
        Proofs::new(key.map(dir_key), [0; 32]).sign(hello).encode(&mut bytes);
        peers.accept(&mut wires, conn(slot));
        peers.hear(&mut wires, conn(slot), &bytes);
        assert_eq!(!wires.closed.contains(&conn(slot)), is_heard, "node {id} with the key of {key:?}");
    }
}

/// Regression: a node that had just joined kept the connection of a caller whose key it could not check yet.
#[test]
fn a_caller_without_its_key_is_disconnected_when_the_key_becomes_known() {
    let (mut peers, _out, mut wires) = stage(10);
    for id in [2, 4] {
        peers.accept(&mut wires, conn(id.into()));
        peers.hear(&mut wires, conn(id.into()), &hello(id, 1));
    }
    peers.know_keys(3);
    peers.end_impostors(&mut wires);
    assert_eq!(Vec::from_iter(peers.inlets.keys().copied()), [conn(4)]);
}

/// Regression: a process without the secret, at the port of a stopped member, passed the caller's nonce on to a running one.
#[test]
fn the_proof_of_a_callee_is_not_valid_for_another_node() {
    let (mut peers, _out, mut wires) = stage(64);
    peers.believe_only(secrets("the secret of ours", false));
    let mut caller = Proofs::default();
    caller.secrets = Some(secrets("the secret of ours", false));
    let (hello, mut bytes) = (caller.sign(Hello::take(&mut &hello(2, 1)[..]).unwrap().unwrap()), Vec::new());
    hello.encode(&mut bytes);
    peers.accept(&mut wires, conn(1));
    peers.hear(&mut wires, conn(1), &bytes);
    assert!(caller.answer(&hello, &wires.sent[0].1).is_ok());
    assert!(caller.answer(&Hello { to: NodeId(3), ..hello }, &wires.sent[0].1).is_err());
}

#[test]
fn the_call_of_an_impostor_does_not_lock_a_member_out() {
    let (mut peers, _out, mut wires) = stage(64);
    let (real, mut signed) = (Hello::take(&mut &hello(2, 1)[..]).unwrap().unwrap(), Vec::new());
    Proofs::new(Some(dir_key(2)), [0; 32]).sign(real).encode(&mut signed);
    for (slot, bytes) in [(1, hello(2, u64::MAX)), (2, signed)] {
        peers.accept(&mut wires, conn(slot));
        peers.hear(&mut wires, conn(slot), &bytes);
    }
    assert_eq!(wires.closed, [conn(1)]);
}

#[test]
fn guests_have_limited_connections_and_memory() {
    let mut large = Vec::new();
    Msg::HaveLeaf { at: 0, bytes: vec![0; 7 << 20] }.encode(&mut large);
    // Idle guests, incomplete frames, messages that wait, and messages that the order stage takes.
    for (count, bytes, is_taken, open) in [
        (40, &[][..], false, guests::INLETS_MAX),
        (5, &large[..7 << 20], false, 3),
        (5, &large[..], false, 3),
        (5, &large[..], true, 5),
    ] {
        let (mut peers, mut out, mut wires) = stage(64);
        peers.know(Roll(Membership::of_voters(2)), Vec::new());
        for id in 2..=2 + count {
            peers.accept(&mut wires, conn(id.into()));
            peers.hear(&mut wires, conn(id.into()), &hello(id, 1));
            peers.hear(&mut wires, conn(id.into()), bytes);
            while is_taken && out.take().is_some() {}
        }
        assert_eq!((peers.inlets.len(), wires.closed.contains(&conn(2))), (1 + open, false));
    }
}

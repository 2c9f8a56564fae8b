//! Tests the stage with a network that only records calls.

use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{Epoch, Identity, Incarnation, Index, Member, Membership, Role};
use quorate_replica::Hello;

use super::queries::MEMBERS_QUERY;
use super::*;
use crate::channel::channel;

#[derive(Default)]
struct FakeNet {
    closed: Vec<ConnId>,
    paused: Vec<(ConnId, bool)>,
    /// Sends in flight.
    sent: Vec<(ConnId, Vec<u8>)>,
    dialled: Vec<u64>,
}

impl Net for FakeNet {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(self.sent.iter().all(|(other, _)| *other != conn), "a second send before the first came back");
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
const PEER_STATE: PeerState = PeerState { boot: BootCount(1), promised: Epoch(1), last_index: Index(1), max_level: 1 };

fn member_id(id: u8) -> MemberId {
    MemberId { id: NodeId(id), incarnation: Incarnation(id.into()) }
}

fn conn(slot: u32) -> ConnId {
    ConnId { slot, generation: 1 }
}

fn setup(capacity: usize) -> (Peers, Rx<PeerOut>, FakeNet) {
    let ((_, rx), (tx, events)) = (channel(8), channel(capacity));
    (Peers::new(member_id(1), CLUSTER, PEER_STATE, rx, tx), events, FakeNet::default())
}

impl Peers {
    fn accept(&mut self, net: &mut FakeNet, conn: ConnId) {
        let from = "127.0.0.1:9".parse().unwrap();
        self.on_net(Nanos(1), &NetEvent::Accepted { conn, listener: Listener::PEERS, from, identity: None }, net);
    }

    fn receive(&mut self, net: &mut FakeNet, conn: ConnId, bytes: &[u8]) {
        self.on_net(Nanos(1), &NetEvent::Bytes { conn, bytes }, net);
    }
}

fn hello(id: u8, connection_number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let from = member_id(id);
    Hello {
        cluster: CLUSTER,
        from,
        to: NodeId(1),
        peer_state: PEER_STATE,
        connection_seq: connection_number,
        address: None,
        nonce: None,
        signature: None,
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
    /// Records the keys of nodes 1 to `count` in the configuration.
    fn register_keys(&mut self, count: u8) {
        let keys: Vec<_> = (1..=count).map(|id| (member_id(id), dir_key(id).fingerprint())).collect();
        let member = |&(sender, key): &(MemberId, Fingerprint)| Member {
            key: Some(key),
            ..Member::new(sender.id, sender.incarnation, Role::Voter, "")
        };
        self.set_members(MemberList(Membership::new(keys.iter().map(member).collect())), keys);
    }
}

fn timeout_now_bytes(epoch: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    Msg::TimeoutNow { epoch: Epoch(epoch) }.encode(&mut bytes);
    bytes
}

/// Regression: with too many peers, the stage evicted the entry with the lowest id, usually a member's. It then accepted a stale
/// connection of that member as new.
#[test]
fn short_lived_connections_do_not_evict_a_connected_peer() {
    let (mut peers, _events, mut net) = setup(1_000);
    peers.accept(&mut net, conn(1));
    peers.receive(&mut net, conn(1), &hello(2, 5));
    for caller in 0..2 * INCARNATIONS_MAX as u32 {
        let from = MemberId { id: NodeId(9), incarnation: Incarnation(u64::from(caller) + 1) };
        let mut bytes = Vec::new();
        Hello {
            cluster: CLUSTER,
            from,
            to: NodeId(1),
            peer_state: PEER_STATE,
            connection_seq: 1,
            address: None,
            nonce: None,
            signature: None,
        }
        .encode(&mut bytes);
        peers.accept(&mut net, conn(10 + caller));
        peers.receive(&mut net, conn(10 + caller), &bytes);
        peers.on_net(Nanos(1), &NetEvent::Closed { conn: conn(10 + caller), reason: CloseReason::Closed }, &mut net);
    }
    assert!(peers.latest_connections.len() <= INCARNATIONS_MAX);
    peers.accept(&mut net, conn(2));
    net.closed.clear();
    peers.receive(&mut net, conn(2), &hello(2, 4));
    assert_eq!(net.closed, [conn(2)], "it is the earlier call, and not taken for a new one");
}

/// Regression: messages from an older connection were delivered after those of a newer connection. A batch that a voter had
/// already replaced was then counted as part of its log at the time of its promise.
#[test]
fn a_new_connection_replaces_earlier_ones() {
    let (mut peers, mut events, mut net) = setup(64);
    for (slot, id, connection_number) in [(1, 2, 1), (2, 3, 1), (3, 2, 2)] {
        peers.accept(&mut net, conn(slot));
        peers.receive(&mut net, conn(slot), &hello(id, connection_number));
    }
    assert_eq!(net.closed, [conn(1)]);
    for slot in 1..=3 {
        peers.receive(&mut net, conn(slot), &timeout_now_bytes(slot.into()));
    }
    let mut received = Vec::new();
    while let Some(event) = events.try_recv() {
        if let PeerOut::Message { from, msg: Msg::TimeoutNow { epoch }, .. } = event {
            received.push((from, epoch));
        }
    }
    assert_eq!(received, [(member_id(3), Epoch(2)), (member_id(2), Epoch(3))]);
}

/// Regression: when its channel was full, the stage paused existing connections but still read from new ones.
#[test]
fn new_connection_is_paused_under_backpressure() {
    let (mut peers, mut events, mut net) = setup(1);
    peers.accept(&mut net, conn(1));
    peers.receive(&mut net, conn(1), &[hello(2, 1), timeout_now_bytes(1)].concat());
    peers.turn(Nanos(2), &mut net);
    peers.accept(&mut net, conn(2));
    assert_eq!(net.paused, [(conn(1), true), (conn(2), true)]);
    while events.try_recv().is_some() {
        peers.turn(Nanos(3), &mut net);
    }
    assert_eq!(net.paused[2..], [(conn(1), false), (conn(2), false)]);
}

/// Regression: a node with a new disk accepted messages from its own old incarnation until its log reached the entry in which it
/// joined.
#[test]
fn a_peer_cannot_use_this_nodes_id() {
    let (mut peers, mut events, mut net) = setup(64);
    peers.accept(&mut net, conn(1));
    peers.receive(&mut net, conn(1), &[hello(1, 1), timeout_now_bytes(7)].concat());
    let mut drained = std::iter::from_fn(|| events.try_recv());
    assert!(!drained.any(|event| matches!(event, PeerOut::Message { .. })));
}

/// The replica needs this message to elect a new leader when the leader shuts down.
#[test]
fn a_leaving_message_is_forwarded() {
    let (mut peers, mut events, mut net) = setup(64);
    peers.accept(&mut net, conn(1));
    peers.receive(&mut net, conn(1), &hello(2, 1));
    let mut leaving_bytes = Vec::new();
    Msg::ShuttingDown.encode(&mut leaving_bytes);
    peers.receive(&mut net, conn(1), &leaving_bytes);
    let mut drained = std::iter::from_fn(|| events.try_recv());
    assert!(
        drained.any(
            |event| matches!(event, PeerOut::Message { from, msg: Msg::ShuttingDown, .. } if from == member_id(2))
        )
    );
}

#[test]
fn a_connection_without_a_hello_is_closed() {
    let (mut peers, _events, mut net) = setup(64);
    peers.accept(&mut net, conn(1));
    peers.accept(&mut net, conn(2));
    peers.receive(&mut net, conn(2), &hello(2, 1));
    let deadline = peers.turn(Nanos(2), &mut net).deadline;
    assert_eq!((deadline, &net.closed[..]), (Nanos(10_000_000_001), &[][..]));
    peers.turn(deadline, &mut net);
    assert_eq!(net.closed, [conn(1)]);
}

#[test]
fn new_connections_evict_only_unauthenticated_ones() {
    let (mut peers, _events, mut net) = setup(64);
    peers.accept(&mut net, conn(0));
    peers.receive(&mut net, conn(0), &hello(2, 1));
    (1..=1_000).for_each(|slot| peers.accept(&mut net, conn(slot)));
    assert!(peers.inbounds.len() < 100 && !net.closed.contains(&conn(0)));
    peers.receive(&mut net, conn(1_000), &hello(3, 1));
    assert_eq!(peers.inbounds[&conn(1_000)].sender, Some(member_id(3)), "a member is always accepted");
}

/// Regression: a second query crashed the process if the first response had not been read yet.
#[test]
fn the_member_list_is_sent_once_and_requires_the_secret() {
    let (mut peers, _events, mut net) = setup(64);
    peers.accept(&mut net, conn(1));
    peers.receive(&mut net, conn(1), MEMBERS_QUERY);
    assert!(decode_response(&net.sent.remove(0).1).unwrap().is_some());
    peers.receive(&mut net, conn(1), MEMBERS_QUERY);
    assert_eq!((&net.closed[..], net.sent.len()), (&[conn(1)][..], 0));

    peers.set_secrets(secrets("the secret of ours", false));
    for (slot, key, expects_response) in [(2, "the secret of ours", true), (3, "another secret, of theirs", false)] {
        peers.accept(&mut net, conn(slot));
        peers.receive(&mut net, conn(slot), MEMBERS_QUERY);
        let (_, nonce) = net.sent.pop().unwrap();
        let nonce = nonce.strip_prefix(CHALLENGE_PREFIX).unwrap().try_into().unwrap();
        let proof = PeerQuery::Members.challenge_response(NodeId(1), &nonce, Some(&secrets(key, false)), None);
        peers.receive(&mut net, conn(slot), &proof[..9]);
        peers.receive(&mut net, conn(slot), &proof[9..]);
        // The runtime has not yet reported the nonce as sent, so the response stays queued.
        assert!(net.sent.is_empty());
        peers.on_net(Nanos(1), &NetEvent::Sent { conn: conn(slot), buffer: Vec::new() }, &mut net);
        assert_eq!((net.sent.pop().is_some(), net.closed.contains(&conn(slot))), (expects_response, !expects_response));
    }

    // A client certificate from the same CA is not valid for a node.
    let (mut peers, _events, mut net) = setup(64);
    let (identity, from) = (Some(Arc::new(Identity::default())), "127.0.0.1:9".parse().unwrap());
    peers.on_net(Nanos(1), &NetEvent::Accepted { conn: conn(1), listener: Listener::PEERS, from, identity }, &mut net);
    peers.receive(&mut net, conn(1), MEMBERS_QUERY);
    assert_eq!((&net.closed[..], net.sent.len()), (&[conn(1)][..], 0));
}

#[test]
fn a_lookup_reports_the_keys_at_the_dialled_address() {
    let ((mut caller, mut events, mut net), (mut callee, _events, mut callee_net)) = (setup(64), setup(64));
    caller.set_secrets(secrets("the secret of ours", false));
    callee.set_secrets(secrets("the secret of ours", false));
    callee.set_signing_key(Some(dir_key(2)), [1; 32]);
    callee.register_keys(3);
    caller.set_join_peers(vec!["10.0.0.1:1".into()]);
    caller.look_up_keys(Nanos(1), vec![(NodeId(2), "10.0.0.2:1".into())], &mut net);
    for (token, conn) in std::mem::take(&mut net.dialled).into_iter().zip([1, 2].map(conn)) {
        caller.on_net(Nanos(1), &NetEvent::Dialled { token, conn, identity: None }, &mut net);
        callee.accept(&mut callee_net, conn);
        let sent = NetEvent::Sent { conn, buffer: Vec::new() };
        while let Some((_, request)) = net.sent.pop() {
            callee.receive(&mut callee_net, conn, &request);
            callee_net.sent.pop().unwrap().1.chunks(5).for_each(|part| caller.receive(&mut net, conn, part));
            caller.on_net(Nanos(1), &sent, &mut net);
            callee.on_net(Nanos(1), &sent, &mut callee_net);
        }
    }
    let Some(PeerOut::Keys(KeyReport::Member { key: Some(key), .. })) = events.try_recv() else { panic!() };
    let Some(PeerOut::Keys(KeyReport::Trusted { members, .. })) = events.try_recv() else { panic!() };
    assert_eq!((members.member_by_key(key).map(|member| member.id), net.closed.len()), (Some(NodeId(2)), 2));

    caller.register_keys(3);
    caller.look_up_keys(Nanos(1), Vec::new(), &mut net);
    assert!(net.dialled.is_empty(), "after joining, an address in `members` may belong to a removed member");
}

#[test]
fn admin_responses_are_relayed_to_other_nodes() {
    let (mut peers, _events, mut net) = setup(64);
    let ((request, mut queries), (mut responses, response_rx)) = (channel(2), channel(2));
    peers.set_mailbox(Mailbox { requests: request, responses: response_rx });
    peers.accept(&mut net, conn(1));
    let query = PeerQuery::Page("node".into()).encode();
    peers.receive(&mut net, conn(1), &query[..13]);
    assert!(queries.is_empty() && net.closed.is_empty());
    peers.receive(&mut net, conn(1), &query[13..]);
    let (requester, request) = queries.try_recv().unwrap();
    assert_eq!((requester, &request.page[..]), (conn(1), "node"));
    responses.send((conn(7), b"of one who is gone".to_vec()));
    responses.send((requester, b"all well".to_vec()));
    assert!(peers.has_pending_messages(), "the stage must keep polling for the response");
    peers.turn(Nanos(1), &mut net);
    let (to, sent) = net.sent.remove(0);
    assert_eq!((to, decode_response(&sent), net.sent.len()), (conn(1), Ok(Some(&b"all well"[..])), 0));
    peers.accept(&mut net, conn(2));
    peers.receive(&mut net, conn(2), &[&query[..11], &[b'x'; 600]].concat());
    assert_eq!(net.closed, [conn(2)]);
    // Regression: while the secret was optional, any client could send commands as if it were another node's admin port.
    peers.set_secrets(secrets("the secret of ours", true));
    peers.accept(&mut net, conn(3));
    peers.receive(&mut net, conn(3), &query);
    assert!(net.sent.remove(0).1.starts_with(CHALLENGE_PREFIX) && queries.is_empty());
    peers.accept(&mut net, conn(4));
    peers.receive(&mut net, conn(4), MEMBERS_QUERY);
    assert!(decode_response(&net.sent.remove(0).1).unwrap().is_some(), "a joining node may have no secret yet");
}

/// Regression: the stage kept waiting for a pending dial long after the network had recovered.
#[test]
fn slow_dial_is_retried_in_parallel_and_first_success_wins() {
    let ((mut tx, rx), (event_tx, _events)) = (channel(8), channel(64));
    let (mut peers, mut net) = (Peers::new(member_id(1), CLUSTER, PEER_STATE, rx, event_tx), FakeNet::default());
    let addresses = vec![(NodeId(2), "127.0.0.1:9".into())];
    tx.send(PeerIn::Members { peers: addresses, local_addr: None, member_list: MemberList::default(), keys: vec![] });
    let mut now = Nanos(1);
    while now < Nanos(1_000_000_000) {
        now = peers.turn(now, &mut net).deadline;
    }
    assert_eq!(net.dialled.len(), 4);
    let dial_failure = NetEvent::DialFailed { token: net.dialled[0], reason: CloseReason::Broken };
    peers.on_net(now, &dial_failure, &mut net);
    for (slot, token) in [(1, net.dialled[1]), (2, net.dialled[2])] {
        peers.on_net(now, &NetEvent::Dialled { token, conn: conn(slot), identity: None }, &mut net);
    }
    assert!(peers.is_link_up(NodeId(2)));
    assert_eq!(net.closed, [conn(2)], "a second response is invalid");
}

#[test]
fn a_new_link_forwards_no_commands_until_order_has_seen_it() {
    let (mut peers, _events, mut net) = setup(64);
    let leader = NodeId(2);
    peers.update_links(Nanos(1), vec![(leader, "127.0.0.1:9".into())], &mut net);
    peers.activate_link(leader, conn(1), Vec::new());
    let forward = Msg::Forward {
        epoch: Epoch(1),
        origin: Default::default(),
        first_sequence: 5,
        count: 0,
        commands: Arc::default(),
    };
    for (links_seen, is_dropped) in [(0, true), (1, false)] {
        peers.enqueue(leader, &forward, links_seen);
        assert_eq!(peers.links[&leader].outbox.is_empty(), is_dropped);
    }
}

/// Regression: a follower sent keep-alives on a dead link to a leader that had restarted after a power loss.
#[test]
fn the_link_to_a_member_is_replaced_when_the_member_restarts() {
    let (mut peers, _events, mut net) = setup(64);
    peers.register_keys(2);
    peers.keys.clear();
    peers.update_links(Nanos(1), vec![(NodeId(2), "127.0.0.1:9".into())], &mut net);
    peers.activate_link(NodeId(2), conn(0), Vec::new());
    let impostor = MemberId { incarnation: Incarnation(9), ..member_id(2) };
    let cases = [(impostor, 1, true), (impostor, 2, true), (member_id(2), 1, true), (member_id(2), 2, false)];
    for (slot, (from, boot, is_link_up)) in (1..).zip(cases) {
        let mut bytes = Vec::new();
        let hello = Hello::decode(&mut &hello(2, slot.into())[..]).unwrap().unwrap();
        Hello { from, peer_state: PeerState { boot: BootCount(boot), ..PEER_STATE }, ..hello }.encode(&mut bytes);
        peers.accept(&mut net, conn(slot));
        peers.receive(&mut net, conn(slot), &bytes);
        assert_eq!(peers.is_link_up(NodeId(2)), is_link_up, "boot {boot} of {from:?}");
    }
}

/// As in etcd, a certificate that the same CA issued for another host is not valid for this member.
#[test]
fn a_certificate_authenticates_the_member_whose_host_it_names() {
    let ((mut tx, rx), (event_tx, _events)) = (channel(8), channel(64));
    let (mut peers, mut net) = (Peers::new(member_id(1), CLUSTER, PEER_STATE, rx, event_tx), FakeNet::default());
    peers.enable_host_verification();
    let addresses = vec![(NodeId(2), "b.example:2380".into())];
    tx.send(PeerIn::Members { peers: addresses, local_addr: None, member_list: MemberList::default(), keys: vec![] });
    peers.turn(Nanos(1), &mut net);
    // Node 3 is not in the configuration yet, so it must connect from the host in its certificate.
    for (slot, id, host, is_accepted) in
        [(1, 2, "c.example", false), (2, 2, "b.example", true), (3, 3, "b.example", false), (4, 3, "127.0.0.1", true)]
    {
        let identity = Some(Arc::new(Identity { hosts: vec![host.into()], ..Identity::default() }));
        let (conn, from) = (conn(slot), "127.0.0.1:9".parse().unwrap());
        peers.on_net(Nanos(1), &NetEvent::Accepted { conn, listener: Listener::PEERS, from, identity }, &mut net);
        peers.receive(&mut net, conn, &hello(id, slot.into()));
        assert_eq!(!net.closed.contains(&conn), is_accepted, "{host} as node {id}");
    }
}

/// Regression: a removed member could remove other members, because it still had the secret.
#[test]
fn only_admin_commands_from_members_are_executed() {
    const COMMAND: &str = "order DELETE /member/2";
    for secret in [None, Some(secrets("the secret of ours", false))] {
        let (mut peers, _events, mut net) = setup(64);
        let ((request, mut commands), (_responses, response_rx)) = (channel(2), channel(2));
        peers.set_mailbox(Mailbox { requests: request, responses: response_rx });
        secret.iter().for_each(|secret| peers.set_secrets(secret.clone()));
        peers.register_keys(2);
        let command = PeerQuery::Page(COMMAND.into());
        let mut send_query = |slot, key: Option<u8>, signed: &PeerQuery, callee| {
            peers.accept(&mut net, conn(slot));
            peers.receive(&mut net, conn(slot), &command.encode());
            let (_, nonce) = net.sent.pop().unwrap();
            peers.on_net(Nanos(1), &NetEvent::Sent { conn: conn(slot), buffer: Vec::new() }, &mut net);
            let nonce = nonce.strip_prefix(CHALLENGE_PREFIX).unwrap().try_into().unwrap();
            let key = key.map(dir_key);
            peers.receive(
                &mut net,
                conn(slot),
                &signed.challenge_response(callee, &nonce, secret.as_ref(), key.as_deref()),
            );
            let rejection = net.sent.pop().map(|(_, sent)| decode_response(&sent).unwrap().unwrap().to_vec());
            (commands.try_recv().map(|(_, request)| request.signer), rejection.is_some())
        };
        let (local_id, other_query) = (NodeId(1), PeerQuery::Page("node".into()));
        assert_eq!(send_query(1, Some(2), &command, local_id), (Some(Some(NodeId(2))), false), "a member");
        assert_eq!(send_query(2, Some(3), &command, local_id), (None, true), "a removed one");
        assert_eq!(send_query(3, None, &command, local_id), (None, true), "one without a key");
        assert_eq!(send_query(4, Some(2), &other_query, local_id), (None, true), "it has signed another question");
        assert_eq!(send_query(5, Some(2), &command, NodeId(2)), (None, true), "and for another node");
    }
}

#[test]
fn a_removed_member_cannot_impersonate_another_member() {
    let (mut peers, _events, mut net) = setup(64);
    peers.register_keys(2);
    for (slot, id, key, is_accepted) in
        [(1, 2, Some(2), true), (2, 2, Some(3), false), (3, 2, None, false), (4, 3, Some(3), true)]
    {
        let hello = Hello {
            cluster: CLUSTER,
            from: member_id(id),
            to: NodeId(1),
            peer_state: PEER_STATE,
            connection_seq: 1,
            address: None,
            nonce: None,
            signature: None,
        };
        let mut bytes = Vec::new();
        Authenticator::new(key.map(dir_key), [0; 32]).sign_hello(hello).encode(&mut bytes);
        peers.accept(&mut net, conn(slot));
        peers.receive(&mut net, conn(slot), &bytes);
        assert_eq!(!net.closed.contains(&conn(slot)), is_accepted, "node {id} with the key of {key:?}");
    }
}

/// Regression: a node that had just joined kept the connection of a caller whose key it could not check yet.
#[test]
fn a_caller_without_its_key_is_disconnected_when_the_key_becomes_known() {
    let (mut peers, _events, mut net) = setup(10);
    for id in [2, 4] {
        peers.accept(&mut net, conn(id.into()));
        peers.receive(&mut net, conn(id.into()), &hello(id, 1));
    }
    peers.register_keys(3);
    peers.close_wrong_key_connections(&mut net);
    assert_eq!(Vec::from_iter(peers.inbounds.keys().copied()), [conn(4)]);
}

/// Regression: a process without the secret listened at the port of a stopped member. It obtained a valid proof by passing the
/// caller's nonce on to a running member.
#[test]
fn the_proof_of_a_callee_is_not_valid_for_another_node() {
    let (mut peers, _events, mut net) = setup(64);
    peers.set_secrets(secrets("the secret of ours", false));
    let mut caller = Authenticator::default();
    caller.secrets = Some(secrets("the secret of ours", false));
    let (hello, mut bytes) = (caller.sign_hello(Hello::decode(&mut &hello(2, 1)[..]).unwrap().unwrap()), Vec::new());
    hello.encode(&mut bytes);
    peers.accept(&mut net, conn(1));
    peers.receive(&mut net, conn(1), &bytes);
    assert!(caller.respond(&hello, &net.sent[0].1).is_ok());
    assert!(caller.respond(&Hello { to: NodeId(3), ..hello }, &net.sent[0].1).is_err());
}

#[test]
fn impostor_connection_does_not_lock_a_member_out() {
    let (mut peers, _events, mut net) = setup(64);
    let (real_hello, mut signed) = (Hello::decode(&mut &hello(2, 1)[..]).unwrap().unwrap(), Vec::new());
    Authenticator::new(Some(dir_key(2)), [0; 32]).sign_hello(real_hello).encode(&mut signed);
    for (slot, bytes) in [(1, hello(2, u64::MAX)), (2, signed)] {
        peers.accept(&mut net, conn(slot));
        peers.receive(&mut net, conn(slot), &bytes);
    }
    assert_eq!(net.closed, [conn(1)]);
}

#[test]
fn non_members_have_limited_connections_and_memory() {
    let mut large_frame = Vec::new();
    Msg::LeafResponse { offset: 0, bytes: vec![0; 7 << 20] }.encode(&mut large_frame);
    // The four cases are: idle non-members, incomplete frames, messages that wait for the order stage, and messages that the
    // order stage consumes at once.
    for (count, bytes, is_drained, expected_open) in [
        (40, &[][..], false, non_members::INBOUNDS_MAX),
        (5, &large_frame[..7 << 20], false, 3),
        (5, &large_frame[..], false, 3),
        (5, &large_frame[..], true, 5),
    ] {
        let (mut peers, mut events, mut net) = setup(64);
        peers.set_members(MemberList(Membership::with_voters(2)), Vec::new());
        for id in 2..=2 + count {
            peers.accept(&mut net, conn(id.into()));
            peers.receive(&mut net, conn(id.into()), &hello(id, 1));
            peers.receive(&mut net, conn(id.into()), bytes);
            while is_drained && events.try_recv().is_some() {}
        }
        assert_eq!((peers.inbounds.len(), net.closed.contains(&conn(2))), (1 + expected_open, false));
    }
}

/// Node 3 poses as node 1, so that node 2 dials it. It then relays node 2's hello to the real node 1.
#[test]
fn a_hello_for_a_non_member_cannot_be_relayed_to_another_node() {
    for (caller_key, is_accepted) in [(Some(3), false), (None, false), (Some(1), true)] {
        let (mut leader, _events, mut net) = setup(64);
        leader.member_id = member_id(2);
        leader.auth.key = Some(dir_key(2));
        leader.link_to_non_member(
            NodeId(1),
            "127.0.0.1:9".parse().unwrap(),
            caller_key.map(|id| dir_key(id).fingerprint()),
        );
        leader.on_dialled(Nanos(1), NodeId(1), conn(1), &mut net);
        let (_, hello) = net.sent.pop().unwrap();

        let (mut joiner, _events, mut net) = setup(64);
        joiner.auth.key = Some(dir_key(1));
        joiner.accept(&mut net, conn(1));
        joiner.receive(&mut net, conn(1), &hello);
        assert_eq!(net.closed.is_empty(), is_accepted, "{caller_key:?}");
    }
}

#[test]
fn a_hello_closes_older_connections_even_if_invalid_bytes_follow() {
    let (mut peers, _events, mut net) = setup(64);
    for (slot, suffix) in [(1, Vec::new()), (2, vec![0xee; 16])] {
        peers.accept(&mut net, conn(slot));
        peers.receive(&mut net, conn(slot), &[hello(2, slot.into()), suffix].concat());
    }
    assert_eq!(net.closed, [conn(1), conn(2)]);
}

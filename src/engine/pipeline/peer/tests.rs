//! Tests the stage with a network that only records calls.

use quorate_base::channel::channel;
use quorate_base::ports::Datagrams;
use quorate_base::{Epoch, Incarnation, Index, Member, Membership, Role};
use quorate_replica::KeyReport;

use super::latest_connections::INCARNATIONS_MAX;
use super::queries::MEMBERS_QUERY;
use super::*;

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

const ADDRESS: &str = "127.0.0.1:9";
const SECRET: &str = "the secret of ours";
const CLUSTER: ClusterId = ClusterId(7);
const PEER_STATE: PeerState =
    PeerState { boot: BootCount(1), promised: Epoch(1), last_index: Index(1), max_level: 5 };

fn member_id(id: u8) -> MemberId {
    MemberId { id: NodeId(id), incarnation: Incarnation(id.into()) }
}

fn conn(slot: u32) -> ConnId {
    ConnId { slot, generation: 1 }
}

/// The peer stage of node 1, with its network and its events for the order stage.
struct Node {
    peers: Peers,
    events: Rx<PeerOut>,
    net: FakeNet,
}

impl Node {
    /// Creates the stage. Its channel to the order stage holds `capacity` messages.
    fn new(capacity: usize) -> Node {
        let (_, rx) = channel(8);
        let (tx, events) = channel(capacity);
        Node {
            peers: Peers::new(member_id(1), CLUSTER, PEER_STATE, rx, tx),
            events,
            net: FakeNet::default(),
        }
    }

    fn on_net(&mut self, event: NetEvent<'_>) {
        self.peers.on_net(Nanos(1), &event, &mut self.net);
    }

    fn turn(&mut self, now: Nanos) -> Turn {
        self.peers.turn(now, &mut self.net)
    }

    fn accept_with(&mut self, slot: u32, identity: Option<Identity>) {
        let from = ADDRESS.parse().unwrap();
        let identity = identity.map(Arc::new);
        self.on_net(NetEvent::Accepted {
            conn: conn(slot),
            listener: Listener::PEERS,
            from,
            identity,
        });
    }

    fn accept(&mut self, slot: u32) {
        self.accept_with(slot, None);
    }

    fn receive(&mut self, slot: u32, bytes: &[u8]) {
        self.on_net(NetEvent::Bytes { conn: conn(slot), bytes });
    }

    /// Accepts a connection, and receives its first bytes.
    fn connect(&mut self, slot: u32, bytes: &[u8]) {
        self.accept(slot);
        self.receive(slot, bytes);
    }

    fn complete_send(&mut self, slot: u32) {
        self.on_net(NetEvent::Sent { conn: conn(slot), buffer: Vec::new() });
    }

    /// Returns the nonce of the challenge that the stage has just sent.
    fn take_nonce(&mut self) -> [u8; 32] {
        self.net.sent.pop().unwrap().1.strip_prefix(CHALLENGE_PREFIX).unwrap().try_into().unwrap()
    }

    /// Returns the messages that the stage has passed to the order stage, with their senders.
    fn take_messages(&mut self) -> Vec<(MemberId, Msg)> {
        let as_message = |event| {
            if let PeerOut::Message { from, msg, .. } = event { Some((from, msg)) } else { None }
        };
        std::iter::from_fn(|| self.events.try_recv()).filter_map(as_message).collect()
    }

    /// Adds node 2 at `address` to the nodes that the stage keeps links to.
    fn add_link(&mut self, address: &str) {
        self.peers.update_links(Nanos(1), vec![(NodeId(2), address.into())], &mut self.net);
    }

    /// Marks the link to node 2 as up, without a handshake.
    fn activate_link(&mut self, slot: u32) {
        self.peers.links.activate(NodeId(2), conn(slot), Vec::new(), &mut self.peers.reporter);
    }

    /// Records the keys of nodes 1 to `count` in the configuration.
    fn register_keys(&mut self, count: u8) {
        let keys: Vec<_> =
            (1..=count).map(|id| (member_id(id), dir_key(id).fingerprint())).collect();
        let member = |&(sender, key): &(MemberId, Fingerprint)| Member {
            key: Some(key),
            ..Member::new(sender.id, sender.incarnation, Role::Voter, "")
        };
        self.peers
            .set_members(MemberList(Membership::new(keys.iter().map(member).collect())), keys);
    }
}

/// The hello of node `id` to node 1.
pub(super) fn hello(id: u8, connection_seq: u64) -> Hello {
    let cluster = CLUSTER;
    let from = member_id(id);
    let peer_state = PEER_STATE;
    Hello {
        cluster,
        from,
        to: NodeId(1),
        peer_state,
        connection_seq,
        address: None,
        nonce: None,
        signature: None,
    }
}

fn encode_hello(hello: Hello) -> Vec<u8> {
    let mut bytes = Vec::new();
    hello.encode(&mut bytes);
    bytes
}

fn hello_bytes(id: u8, connection_seq: u64) -> Vec<u8> {
    encode_hello(hello(id, connection_seq))
}

/// The first hello of node `id`, signed with the directory key of node `signer`.
fn signed_hello_bytes(id: u8, signer: Option<u8>) -> Vec<u8> {
    encode_hello(Authenticator::new(signer.map(dir_key), [0; 32]).sign_hello(hello(id, 1)))
}

fn secrets(text: &str, is_optional: bool) -> Secrets {
    Secrets::new(text.as_bytes(), is_optional).unwrap()
}

/// The key of a node's data directory.
fn dir_key(id: u8) -> Arc<DirKey> {
    Arc::new(DirKey::from_seed(&[id; 32]))
}

fn encode(msg: Msg) -> Vec<u8> {
    let mut bytes = Vec::new();
    msg.encode(&mut bytes);
    bytes
}

/// Checks that many short-lived peers do not make the stage forget a connected peer's latest
/// connection. It would then accept a stale connection of that peer as new.
#[test]
fn short_lived_connections_do_not_evict_a_connected_peer() {
    let mut node = Node::new(1_000);
    node.connect(1, &hello_bytes(2, 5));
    for caller in 0..2 * INCARNATIONS_MAX as u32 {
        let from = MemberId { id: NodeId(9), incarnation: Incarnation(u64::from(caller) + 1) };
        node.connect(10 + caller, &encode_hello(Hello { from, ..hello(9, 1) }));
        node.on_net(NetEvent::Closed { conn: conn(10 + caller), reason: CloseReason::Closed });
    }
    assert!(node.peers.latest_connections.len() <= INCARNATIONS_MAX);
    node.accept(2);
    node.net.closed.clear();
    node.receive(2, &hello_bytes(2, 4));
    assert_eq!(node.net.closed, [conn(2)], "the stale connection is rejected");
}

/// Checks that a peer's new connection closes its older one. Otherwise older messages could arrive
/// after newer ones, and a leader could count a batch that a voter has already replaced.
#[test]
fn a_new_connection_replaces_earlier_ones() {
    let mut node = Node::new(64);
    for (slot, id, connection_number) in [(1, 2, 1), (2, 3, 1), (3, 2, 2)] {
        node.connect(slot, &hello_bytes(id, connection_number));
    }
    assert_eq!(node.net.closed, [conn(1)]);
    for slot in 1..=3 {
        node.receive(slot, &encode(Msg::ReadIndex { epoch: Epoch(1), id: slot.into() }));
    }
    let [(first, Msg::ReadIndex { id: 2, .. }), (second, Msg::ReadIndex { id: 3, .. })] =
        node.take_messages()[..]
    else {
        panic!("expected only the messages of the two open connections");
    };
    assert_eq!([first, second], [member_id(3), member_id(2)]);
}

/// Checks that a full channel to the order stage also pauses the connections that are accepted
/// later.
#[test]
fn new_connection_is_paused_under_backpressure() {
    let mut node = Node::new(1);
    node.connect(1, &[hello_bytes(2, 1), encode(Msg::ShuttingDown)].concat());
    node.turn(Nanos(2));
    node.accept(2);
    assert_eq!(node.net.paused, [(conn(1), true), (conn(2), true)]);
    while node.events.try_recv().is_some() {
        node.turn(Nanos(3));
    }
    assert_eq!(node.net.paused[2..], [(conn(1), false), (conn(2), false)]);
}

/// Checks that a node accepts no messages from a peer with its own node id, such as its previous
/// incarnation.
#[test]
fn a_peer_cannot_use_this_nodes_id() {
    let mut node = Node::new(64);
    node.connect(1, &[hello_bytes(1, 1), encode(Msg::ShuttingDown)].concat());
    assert!(node.take_messages().is_empty());
}

/// The replica needs `Msg::ShuttingDown` to elect a new leader when the leader shuts down.
#[test]
fn a_shutdown_notice_is_forwarded() {
    let mut node = Node::new(64);
    node.connect(1, &hello_bytes(2, 1));
    node.receive(1, &encode(Msg::ShuttingDown));
    assert!(
        matches!(node.take_messages()[..], [(from, Msg::ShuttingDown)] if from == member_id(2))
    );
}

#[test]
fn a_connection_without_a_hello_is_closed() {
    let mut node = Node::new(64);
    node.accept(1);
    node.connect(2, &hello_bytes(2, 1));
    let deadline = node.turn(Nanos(2)).deadline;
    assert_eq!((deadline, &node.net.closed[..]), (Nanos(10_000_000_001), &[][..]));
    node.turn(deadline);
    assert_eq!(node.net.closed, [conn(1)]);
}

#[test]
fn new_connections_evict_only_unauthenticated_ones() {
    let mut node = Node::new(64);
    node.connect(0, &hello_bytes(2, 1));
    (1..=1_000).for_each(|slot| node.accept(slot));
    assert!(node.peers.inbounds.conns().len() < 100 && !node.net.closed.contains(&conn(0)));
    node.receive(1_000, &hello_bytes(3, 1));
    assert_eq!(
        node.peers.inbounds.sender(conn(1_000)).map(|sender| sender.member),
        Some(member_id(3)),
        "a member is always accepted"
    );
}

/// Checks that a second query on the same connection closes it, and that only a node with the
/// secret gets the member list.
#[test]
fn the_member_list_is_sent_once_and_requires_the_secret() {
    let mut node = Node::new(64);
    node.connect(1, MEMBERS_QUERY);
    assert!(decode_response(&node.net.sent.remove(0).1).unwrap().is_some());
    node.receive(1, MEMBERS_QUERY);
    assert_eq!((&node.net.closed[..], node.net.sent.len()), (&[conn(1)][..], 0));

    node.peers.set_secrets(secrets(SECRET, false));
    for (slot, key, expects_response) in
        [(2, SECRET, true), (3, "another secret, of theirs", false)]
    {
        node.connect(slot, MEMBERS_QUERY);
        let nonce = node.take_nonce();
        let proof = PeerQuery::Members.challenge_response(
            NodeId(1),
            &nonce,
            Some(&secrets(key, false)),
            None,
        );
        node.receive(slot, &proof[..9]);
        node.receive(slot, &proof[9..]);
        // The runtime has not yet reported the nonce as sent, so the response stays queued.
        assert!(node.net.sent.is_empty());
        node.complete_send(slot);
        assert_eq!(node.net.sent.pop().is_some(), expects_response);
        assert_eq!(node.net.closed.contains(&conn(slot)), !expects_response);
    }

    // A client certificate from the same CA is not valid for a node.
    let mut node = Node::new(64);
    node.accept_with(1, Some(Identity::default()));
    node.receive(1, MEMBERS_QUERY);
    assert_eq!((&node.net.closed[..], node.net.sent.len()), (&[conn(1)][..], 0));
}

#[test]
fn a_lookup_reports_the_keys_at_the_dialled_address() {
    let mut caller = Node::new(64);
    let mut callee = Node::new(64);
    caller.peers.set_secrets(secrets(SECRET, false));
    callee.peers.set_secrets(secrets(SECRET, false));
    callee.peers.set_signing_key(Some(dir_key(2)), [1; 32]);
    callee.register_keys(3);
    caller.peers.set_join_peers(vec!["10.0.0.1:1".into()]);
    caller.peers.look_up_keys(Nanos(1), vec![(NodeId(2), "10.0.0.2:1".into())], &mut caller.net);
    for (slot, token) in (1..).zip(std::mem::take(&mut caller.net.dialled)) {
        caller.on_net(NetEvent::Dialled { token, conn: conn(slot), identity: None });
        callee.accept(slot);
        while let Some((_, request)) = caller.net.sent.pop() {
            callee.receive(slot, &request);
            callee.net.sent.pop().unwrap().1.chunks(5).for_each(|part| caller.receive(slot, part));
            caller.complete_send(slot);
            callee.complete_send(slot);
        }
    }
    let Some(PeerOut::Keys(KeyReport::Member { key: Some(key), .. })) = caller.events.try_recv()
    else {
        panic!()
    };
    let Some(PeerOut::Keys(KeyReport::Trusted { members, .. })) = caller.events.try_recv() else {
        panic!()
    };
    assert_eq!((members.member_by_key(key).unwrap().id, caller.net.closed.len()), (NodeId(2), 2));

    caller.register_keys(3);
    caller.peers.look_up_keys(Nanos(1), Vec::new(), &mut caller.net);
    assert!(
        caller.net.dialled.is_empty(),
        "after joining, an address in `members` may belong to a removed member"
    );
}

#[test]
fn admin_responses_are_relayed_to_other_nodes() {
    let mut node = Node::new(64);
    let (request, mut queries) = channel(2);
    let (mut responses, response_rx) = channel(2);
    node.peers.set_mailbox(Mailbox { requests: request, responses: response_rx });
    node.accept(1);
    let query = PeerQuery::Page("node".into()).encode();
    node.receive(1, &query[..13]);
    assert!(queries.is_empty() && node.net.closed.is_empty());
    node.receive(1, &query[13..]);
    let (requester, request) = queries.try_recv().unwrap();
    assert_eq!((requester, &request.page[..]), (conn(1), "node"));
    responses.send((conn(7), b"for a closed connection".to_vec()));
    responses.send((requester, b"all well".to_vec()));
    assert!(node.peers.has_pending_messages(), "the stage must keep polling for the response");
    node.turn(Nanos(1));
    let (to, sent) = node.net.sent.remove(0);
    assert_eq!(
        (to, decode_response(&sent), node.net.sent.len()),
        (conn(1), Ok(Some(&b"all well"[..])), 0)
    );
    node.connect(2, &[&query[..11], &[b'x'; 2000]].concat());
    assert_eq!(node.net.closed, [conn(2)]);
    // Even while the secret is optional, a page query needs a proof. Otherwise any client could
    // send admin commands.
    node.peers.set_secrets(secrets(SECRET, true));
    node.connect(3, &query);
    assert!(node.net.sent.remove(0).1.starts_with(CHALLENGE_PREFIX) && queries.is_empty());
    node.connect(4, MEMBERS_QUERY);
    assert!(
        decode_response(&node.net.sent.remove(0).1).unwrap().is_some(),
        "a joining node may have no secret yet"
    );
}

/// Checks that the stage does not wait for a single pending dial, which may hang long after the
/// network has recovered.
#[test]
fn slow_dial_is_retried_in_parallel_and_first_success_wins() {
    let mut node = Node::new(64);
    node.add_link(ADDRESS);
    let mut now = Nanos(1);
    while now < Nanos(1_000_000_000) {
        now = node.turn(now).deadline;
    }
    assert_eq!(node.net.dialled.len(), 4);
    let dial_failure =
        NetEvent::DialFailed { token: node.net.dialled[0], reason: CloseReason::Broken };
    node.peers.on_net(now, &dial_failure, &mut node.net);
    for (slot, token) in [(1, node.net.dialled[1]), (2, node.net.dialled[2])] {
        node.peers.on_net(
            now,
            &NetEvent::Dialled { token, conn: conn(slot), identity: None },
            &mut node.net,
        );
    }
    assert!(node.peers.is_link_up(NodeId(2)));
    assert_eq!(node.net.closed, [conn(2)], "a second response is invalid");
}

#[test]
fn a_distant_peer_gets_more_time_to_prove_an_optional_secret() {
    let mut node = Node::new(64);
    node.peers.set_secrets(secrets(SECRET, true));
    node.add_link(ADDRESS);
    for (slot, is_used_without_proof) in [(1, true), (2, false)] {
        node.turn(Nanos(1));
        let token = node.net.dialled.pop().unwrap();
        node.on_net(NetEvent::Dialled { token, conn: conn(slot), identity: None });
        node.turn(Nanos::from_millis(300));
        assert_eq!(node.peers.is_link_up(NodeId(2)), is_used_without_proof);
        // The challenge begins to arrive. The peer then closes the connection, because it gets
        // messages instead of a response.
        node.receive(slot, b"quorate?");
        node.on_net(NetEvent::Closed { conn: conn(slot), reason: CloseReason::Closed });
    }
}

#[test]
fn a_new_link_forwards_no_commands_until_the_order_stage_has_seen_it() {
    let mut node = Node::new(64);
    let leader = NodeId(2);
    node.add_link(ADDRESS);
    node.activate_link(1);
    let (origin, commands) = Default::default();
    let forward = Msg::Forward { epoch: Epoch(1), origin, first_sequence: 5, count: 0, commands };
    for (links_seen, is_dropped) in [(0, true), (1, false)] {
        node.peers.links.enqueue(Nanos(1), leader, &forward, links_seen, &mut node.peers.reporter);
        node.turn(Nanos(1));
        assert_eq!(node.net.sent.is_empty(), is_dropped);
    }
}

/// After a power loss, a member's old connections are dead but not closed. Checks that its hello
/// with a higher boot count replaces the link, and that an impostor's hello does not.
#[test]
fn the_link_to_a_member_is_replaced_when_the_member_restarts() {
    let mut node = Node::new(64);
    node.register_keys(2);
    node.peers.set_members(node.peers.members.list().clone(), Vec::new());
    node.add_link(ADDRESS);
    node.activate_link(0);
    let impostor = MemberId { incarnation: Incarnation(9), ..member_id(2) };
    let cases = [
        (impostor, 1, true),
        (impostor, 2, true),
        (member_id(2), 1, true),
        (member_id(2), 2, false),
    ];
    for (slot, (from, boot, is_link_up)) in (1..).zip(cases) {
        let peer_state = PeerState { boot: BootCount(boot), ..PEER_STATE };
        node.connect(slot, &encode_hello(Hello { from, peer_state, ..hello(2, slot.into()) }));
        assert_eq!(node.peers.is_link_up(NodeId(2)), is_link_up, "boot {boot} of {from:?}");
    }
}

/// As in etcd, a certificate that the same CA issued for another host is not valid for this member.
#[test]
fn a_certificate_authenticates_the_member_whose_host_it_names() {
    let mut node = Node::new(64);
    node.peers.enable_host_verification();
    node.add_link("b.example:2380");
    // Node 3 is not in the configuration yet, so it must connect from the host in its certificate.
    for (slot, id, host, is_accepted) in [
        (1, 2, "c.example", false),
        (2, 2, "b.example", true),
        (3, 3, "b.example", false),
        (4, 3, "127.0.0.1", true),
    ] {
        node.accept_with(slot, Some(Identity { hosts: vec![host.into()], ..Identity::default() }));
        node.receive(slot, &hello_bytes(id, slot.into()));
        assert_eq!(!node.net.closed.contains(&conn(slot)), is_accepted, "{host} as node {id}");
    }
}

/// A removed member still has the secret. Checks that an admin command also needs the signature of
/// a current member.
#[test]
fn only_admin_commands_from_members_are_executed() {
    const COMMAND: &str = "order DELETE /member/2";
    for secret in [None, Some(secrets(SECRET, false))] {
        let mut node = Node::new(64);
        let (request, mut commands) = channel(2);
        let (_responses, response_rx) = channel(2);
        node.peers.set_mailbox(Mailbox { requests: request, responses: response_rx });
        secret.iter().for_each(|secret| node.peers.set_secrets(secret.clone()));
        node.register_keys(2);
        let command = PeerQuery::Page(COMMAND.into());
        let mut send_query = |slot, key: Option<u8>, signed: &PeerQuery, callee| {
            node.connect(slot, &command.encode());
            let nonce = node.take_nonce();
            let key = key.map(dir_key);
            node.complete_send(slot);
            node.receive(
                slot,
                &signed.challenge_response(callee, &nonce, secret.as_ref(), key.as_deref()),
            );
            let rejection = node
                .net
                .sent
                .pop()
                .map(|(_, sent)| decode_response(&sent).unwrap().unwrap().to_vec());
            (commands.try_recv().map(|(_, request)| request.signer), rejection.is_some())
        };
        let local_id = NodeId(1);
        let other_query = PeerQuery::Page("node".into());
        assert_eq!(
            send_query(1, Some(2), &command, local_id),
            (Some(Some(NodeId(2))), false),
            "a member"
        );
        assert_eq!(send_query(2, Some(3), &command, local_id), (None, true), "a removed member");
        assert_eq!(send_query(3, None, &command, local_id), (None, true), "no key");
        assert_eq!(send_query(4, Some(2), &other_query, local_id), (None, true), "another query");
        assert_eq!(send_query(5, Some(2), &command, NodeId(2)), (None, true), "another callee");
    }
}

#[test]
fn a_removed_member_cannot_impersonate_another_member() {
    let mut node = Node::new(64);
    node.register_keys(2);
    for (slot, id, key, is_accepted) in
        [(1, 2, Some(2), true), (2, 2, Some(3), false), (3, 2, None, false), (4, 3, Some(3), true)]
    {
        node.connect(slot, &signed_hello_bytes(id, key));
        assert_eq!(
            !node.net.closed.contains(&conn(slot)),
            is_accepted,
            "node {id} with the key of {key:?}"
        );
    }
}

/// A node that has just joined cannot check keys yet. Checks that it disconnects an impostor as
/// soon as it learns the members' keys.
#[test]
fn a_caller_without_its_key_is_disconnected_when_the_key_becomes_known() {
    let mut node = Node::new(10);
    for id in [2, 4] {
        node.connect(id.into(), &hello_bytes(id, 1));
    }
    node.register_keys(3);
    node.peers.inbounds.close_wrong_keys(&node.peers.members, &mut node.net);
    assert_eq!(node.peers.inbounds.conns(), [conn(4)]);
}

/// An attacker may listen at the port of a stopped member, and pass the caller's nonce on to a
/// running member. Checks that the caller rejects the proof obtained in this way.
#[test]
fn the_proof_of_a_callee_is_not_valid_for_another_node() {
    let mut node = Node::new(64);
    node.peers.set_secrets(secrets(SECRET, false));
    let mut caller = Authenticator::default();
    caller.secrets = Some(secrets(SECRET, false));
    let hello = caller.sign_hello(hello(2, 1));
    node.connect(1, &encode_hello(hello));
    assert!(caller.respond(&hello, &node.net.sent[0].1).is_ok());
    assert!(caller.respond(&Hello { to: NodeId(3), ..hello }, &node.net.sent[0].1).is_err());
}

#[test]
fn impostor_connection_does_not_lock_a_member_out() {
    let mut node = Node::new(64);
    node.connect(1, &hello_bytes(2, u64::MAX));
    node.connect(2, &signed_hello_bytes(2, Some(2)));
    assert_eq!(node.net.closed, [conn(1)]);
}

#[test]
fn non_members_have_limited_connections_and_memory() {
    let large_frame = encode(Msg::LeafResponse { id: 0, bytes: vec![0; 7 << 20] });
    // The four cases are: idle non-members, incomplete frames, messages that wait for the order
    // stage, and messages that the order stage consumes at once.
    for (count, bytes, is_drained, expected_open) in [
        (40, &[][..], false, non_members::INBOUNDS_MAX),
        (5, &large_frame[..7 << 20], false, 3),
        (5, &large_frame[..], false, 3),
        (5, &large_frame[..], true, 5),
    ] {
        let mut node = Node::new(64);
        node.peers.set_members(MemberList(Membership::with_voters(2)), Vec::new());
        for id in 2..=2 + count {
            node.connect(id.into(), &hello_bytes(id, 1));
            node.receive(id.into(), bytes);
            while is_drained && node.events.try_recv().is_some() {}
        }
        assert_eq!(
            (node.peers.inbounds.conns().len(), node.net.closed.contains(&conn(2))),
            (1 + expected_open, false)
        );
    }
}

/// Node 3 poses as node 1, so that node 2 dials it. It then relays node 2's hello to the real
/// node 1.
#[test]
fn a_hello_for_a_non_member_cannot_be_relayed_to_another_node() {
    for (caller_key, is_accepted) in [(Some(3), false), (None, false), (Some(1), true)] {
        let mut leader = Node::new(64);
        let mut joiner = Node::new(64);
        leader.peers.local = LocalNode::new(member_id(2), CLUSTER, PEER_STATE);
        leader.peers.auth.key = Some(dir_key(2));
        let fingerprint = caller_key.map(|id| dir_key(id).fingerprint());
        leader.peers.links.link_to_non_member(NodeId(1), ADDRESS.parse().unwrap(), fingerprint);
        leader.turn(Nanos(1));
        let token = leader.net.dialled[0];
        leader.on_net(NetEvent::Dialled { token, conn: conn(1), identity: None });
        joiner.peers.auth.key = Some(dir_key(1));
        joiner.connect(1, &leader.net.sent[0].1);
        assert_eq!(joiner.net.closed.is_empty(), is_accepted, "{caller_key:?}");
    }
}

#[test]
fn a_hello_closes_older_connections_even_if_invalid_bytes_follow() {
    let mut node = Node::new(64);
    for (slot, suffix) in [(1, Vec::new()), (2, vec![0xee; 16])] {
        node.connect(slot, &[hello_bytes(2, slot.into()), suffix].concat());
    }
    assert_eq!(node.net.closed, [conn(1), conn(2)]);
}

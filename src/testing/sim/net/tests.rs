//! Tests of the virtual network, without nodes.

use super::*;

/// Handles all network events that are due by `until`.
fn run(net: &mut VirtualNet, until: Nanos) -> Vec<(NodeId, OwnedNetEvent)> {
    let mut events = Vec::new();
    while let Some(next_index) = (0..net.outbox.len()).min_by_key(|&index| net.outbox[index].0)
        && net.outbox[next_index].0 <= until
    {
        let (due_at, task) = net.outbox.remove(next_index);
        net.now = net.now.max(due_at);
        events.extend(net.run_task(task));
    }
    events
}

fn connected_pair(seed: u64) -> (VirtualNet, ConnId, ConnId) {
    let mut net = VirtualNet::new(Rng::new(seed));
    net.start(NodeId(1));
    net.start(NodeId(2));
    net.for_node(NodeId(1)).dial(5, address(NodeId(2)));
    let events = run(&mut net, Nanos::MAX);
    let (NodeId(2), OwnedNetEvent::Accepted { conn: server_conn, .. }) = events[0] else {
        panic!("{events:?}")
    };
    let [_, (NodeId(1), OwnedNetEvent::Dialled { token: 5, conn: client_conn })] = events[..]
    else {
        panic!("{events:?}")
    };
    (net, client_conn, server_conn)
}

fn received_bytes(events: &[(NodeId, OwnedNetEvent)]) -> Vec<u8> {
    let chunks = events.iter().filter_map(|(_, event)| match event {
        OwnedNetEvent::Bytes { bytes, .. } => Some(bytes.as_slice()),
        _ => None,
    });
    chunks.flatten().copied().collect()
}

/// The number of connections that were closed for this reason.
fn count_closed(events: &[(NodeId, OwnedNetEvent)], expected: CloseReason) -> usize {
    let is_match =
        |event: &_| matches!(event, OwnedNetEvent::Closed { reason, .. } if *reason == expected);
    events.iter().filter(|(_, event)| is_match(event)).count()
}

#[test]
fn bytes_arrive_in_order_despite_delays() {
    for seed in 0..50 {
        let (mut net, client_conn, _) = connected_pair(seed);
        net.options.loss_chance = 0.3;
        let mut bytes_received = Vec::new();
        for byte in 0..20u8 {
            net.for_node(NodeId(1)).send(client_conn, vec![byte; 3]);
            let deadline = net.now.plus(Nanos(3_000));
            bytes_received.extend(received_bytes(&run(&mut net, deadline)));
        }
        bytes_received.extend(received_bytes(&run(&mut net, Nanos::MAX)));
        let expected: Vec<u8> = (0..20).flat_map(|byte| [byte; 3]).collect();
        assert_eq!(bytes_received, expected, "seed {seed}");
    }
}

#[test]
fn short_partition_stalls_and_long_partition_disconnects() {
    let (mut net, client_conn, _) = connected_pair(1);
    net.set_cut(NodeId(1), NodeId(2), true);
    net.for_node(NodeId(1)).send(client_conn, vec![1]);
    let deadline = net.now.plus(Nanos::from_millis(500));
    assert!(received_bytes(&run(&mut net, deadline)).is_empty());
    net.now = deadline;
    net.set_cut(NodeId(1), NodeId(2), false);
    assert_eq!(received_bytes(&run(&mut net, Nanos::MAX)), [1]);
    net.set_cut(NodeId(1), NodeId(2), true);
    net.for_node(NodeId(1)).send(client_conn, vec![2]);
    let events = run(&mut net, Nanos::MAX);
    assert!(received_bytes(&events).is_empty(), "the bytes are lost with the connection");
    assert_eq!(count_closed(&events, CloseReason::Broken), 2);
}

#[test]
fn dial_is_refused_after_a_crash_and_times_out_after_a_power_loss() {
    let (mut net, _, _) = connected_pair(2);
    net.stop(NodeId(2), false);
    net.for_node(NodeId(1)).dial(6, address(NodeId(2)));
    let events = run(&mut net, Nanos::MAX);
    assert!(count_closed(&events, CloseReason::Closed) > 0, "{events:?}");
    let is_refusal = |event: &_| {
        matches!(event, OwnedNetEvent::DialFailed { token: 6, reason: CloseReason::Refused })
    };
    assert!(events.iter().any(|(_, event)| is_refusal(event)), "{events:?}");
    net.stop(NodeId(2), true);
    net.for_node(NodeId(1)).dial(7, address(NodeId(2)));
    let start = net.now;
    let events = run(&mut net, Nanos::MAX);
    assert!(matches!(
        events[..],
        [(_, OwnedNetEvent::DialFailed { token: 7, reason: CloseReason::Broken })]
    ));
    assert!(net.now.since(start) >= Nanos::from_millis(500));
}

#[test]
fn close_follows_the_last_byte() {
    let (mut net, client_conn, server_conn) = connected_pair(3);
    net.for_node(NodeId(1)).send(client_conn, vec![1, 2, 3]);
    net.for_node(NodeId(1)).close(client_conn);
    let events = run(&mut net, Nanos::MAX);
    assert_eq!(received_bytes(&events), [1, 2, 3]);
    assert!(matches!(
        events.last(),
        Some((NodeId(2), OwnedNetEvent::Closed { conn, reason: CloseReason::Closed }))
            if *conn == server_conn
    ));
}

#[test]
fn a_paused_end_gets_nothing_until_it_resumes() {
    let (mut net, client_conn, server_conn) = connected_pair(4);
    net.for_node(NodeId(2)).pause(server_conn, true);
    net.for_node(NodeId(1)).send(client_conn, vec![7]);
    assert!(received_bytes(&run(&mut net, Nanos::MAX)).is_empty());
    net.for_node(NodeId(2)).pause(server_conn, false);
    assert_eq!(received_bytes(&run(&mut net, Nanos::MAX)), [7]);
}

/// Checks that bytes that are sent after a reset are not delivered. The first message may have been
/// lost, and a client would mistake the second response for the first.
#[test]
fn no_bytes_are_delivered_after_a_loss() {
    for seed in 0..50 {
        let (mut net, client_conn, _) = connected_pair(seed);
        net.for_node(NodeId(1)).send(client_conn, vec![1]);
        let deadline = net.now.plus(Nanos(2_001));
        let mut events = run(&mut net, deadline); // The first send has completed.
        net.reset(NodeId(1), NodeId(2));
        net.for_node(NodeId(1)).send(client_conn, vec![2]);
        events.extend(run(&mut net, Nanos::MAX));
        assert!(!received_bytes(&events).contains(&2), "seed {seed}");
    }
}

#[test]
fn datagrams_can_be_reordered_duplicated_or_lost() {
    let (mut net, ..) = connected_pair(7);
    let listener = Listener { door: 9, index: 1 };
    let mut datagrams = Datagrams::default();
    (0..100).for_each(|byte| datagrams.push(address(NodeId(2)), |out| out.push(byte)));
    let send_and_receive = |net: &mut VirtualNet| {
        net.for_node(NodeId(1)).send_datagrams(listener, &datagrams);
        let events = run(net, Nanos::MAX);
        let bytes_received = events.iter().filter_map(|(to, event)| match event {
            OwnedNetEvent::Datagrams { listener: target_listener, datagrams }
                if *target_listener == listener && *to == NodeId(2) =>
            {
                let (from, bytes) = datagrams.iter().next().unwrap();
                assert_eq!((from.remote, bytes.len()), (address(NodeId(1)), 1));
                Some(bytes[0])
            }
            _ => None,
        });
        bytes_received.collect::<Vec<u8>>()
    };
    let mut bytes_received = send_and_receive(&mut net);
    assert!(!bytes_received.is_sorted(), "some datagrams must be reordered: {bytes_received:?}");
    bytes_received.sort_unstable();
    assert!(bytes_received.iter().copied().eq(0..100), "{bytes_received:?}");
    net.options.loss_chance = 0.2;
    let mut bytes_received = send_and_receive(&mut net);
    bytes_received.sort_unstable();
    let duplicate_count = bytes_received.windows(2).filter(|pair| pair[0] == pair[1]).count();
    bytes_received.dedup();
    assert!(
        duplicate_count > 0 && bytes_received.len() < 100,
        "{duplicate_count} duplicates, {} delivered",
        bytes_received.len()
    );
    net.set_cut(NodeId(1), NodeId(2), true);
    assert!(send_and_receive(&mut net).is_empty());
}

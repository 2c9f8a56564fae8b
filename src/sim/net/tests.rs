//! Tests of the virtual network, without nodes.

use super::*;

/// Handles all network events that are due by `until`.
fn run(net: &mut VirtualNet, until: Nanos) -> Vec<(NodeId, OwnedNetEvent)> {
    let mut events = Vec::new();
    loop {
        let Some(next) = (0..net.outbox.len()).min_by_key(|&n| net.outbox[n].0) else { return events };
        if net.outbox[next].0 > until {
            return events;
        }
        let (due_at, task) = net.outbox.remove(next);
        net.now = net.now.max(due_at);
        events.extend(net.run_task(task));
    }
}

fn connected_pair(seed: u64) -> (VirtualNet, ConnId, ConnId) {
    let mut net = VirtualNet::new(Rng::new(seed));
    net.start(NodeId(1));
    net.start(NodeId(2));
    net.for_node(NodeId(1)).dial(5, address(NodeId(2)));
    let events = run(&mut net, Nanos::MAX);
    let [
        (NodeId(2), OwnedNetEvent::Accepted { conn: b, .. }),
        (NodeId(1), OwnedNetEvent::Dialled { token: 5, conn: a }),
    ] = &events[..]
    else {
        panic!("{events:?}")
    };
    let (a, b) = (*a, *b);
    (net, a, b)
}

fn received_bytes(events: &[(NodeId, OwnedNetEvent)]) -> Vec<u8> {
    events
        .iter()
        .filter_map(|(_, events)| match events {
            OwnedNetEvent::Bytes { bytes, .. } => Some(bytes.as_slice()),
            _ => None,
        })
        .flatten()
        .copied()
        .collect()
}

#[test]
fn bytes_arrive_in_order_despite_delays() {
    for seed in 0..50 {
        let (mut net, a, _) = connected_pair(seed);
        net.options.loss_rate = 0.3;
        let mut received = Vec::new();
        for n in 0..20u8 {
            net.for_node(NodeId(1)).send(a, vec![n; 3]);
            let deadline = net.now.plus(Nanos(3_000));
            received.extend(received_bytes(&run(&mut net, deadline)));
        }
        received.extend(received_bytes(&run(&mut net, Nanos::MAX)));
        let expected: Vec<u8> = (0..20).flat_map(|n| [n; 3]).collect();
        assert_eq!(received, expected, "seed {seed}");
    }
}

#[test]
fn short_partition_stalls_and_long_partition_disconnects() {
    let (mut net, a, _) = connected_pair(1);
    net.set_cut(NodeId(1), NodeId(2), true);
    net.for_node(NodeId(1)).send(a, vec![1]);
    let deadline = net.now.plus(Nanos::from_millis(500));
    assert!(received_bytes(&run(&mut net, deadline)).is_empty());
    net.now = deadline;
    net.set_cut(NodeId(1), NodeId(2), false);
    assert_eq!(received_bytes(&run(&mut net, Nanos::MAX)), [1]);
    net.set_cut(NodeId(1), NodeId(2), true);
    net.for_node(NodeId(1)).send(a, vec![2]);
    let events = run(&mut net, Nanos::MAX);
    assert!(received_bytes(&events).is_empty(), "lost with the connection");
    let is_broken = |events: &&(NodeId, OwnedNetEvent)| {
        matches!(events.1, OwnedNetEvent::Closed { reason: CloseReason::Broken, .. })
    };
    assert_eq!(events.iter().filter(is_broken).count(), 2);
}

#[test]
fn a_dead_process_refuses_and_a_dead_machine_is_silent() {
    let (mut net, _, _) = connected_pair(2);
    net.stop(NodeId(2), false);
    net.for_node(NodeId(1)).dial(6, address(NodeId(2)));
    let events = run(&mut net, Nanos::MAX);
    assert!(
        events.iter().any(|(_, n)| matches!(n, OwnedNetEvent::Closed { reason: CloseReason::Closed, .. })),
        "{events:?}"
    );
    assert!(
        events.iter().any(|(_, n)| matches!(n, OwnedNetEvent::DialFailed { token: 6, reason: CloseReason::Refused })),
        "{events:?}"
    );
    net.stop(NodeId(2), true);
    net.for_node(NodeId(1)).dial(7, address(NodeId(2)));
    let start = net.now;
    let events = run(&mut net, Nanos::MAX);
    assert!(
        matches!(events[..], [(_, OwnedNetEvent::DialFailed { token: 7, reason: CloseReason::Broken })]),
        "{events:?}"
    );
    assert!(net.now.since(start) >= Nanos::from_millis(500));
}

#[test]
fn close_follows_the_last_byte() {
    let (mut net, a, b) = connected_pair(3);
    net.for_node(NodeId(1)).send(a, vec![1, 2, 3]);
    net.for_node(NodeId(1)).close(a);
    let events = run(&mut net, Nanos::MAX);
    assert_eq!(received_bytes(&events), [1, 2, 3]);
    assert!(
        matches!(events.last(), Some((NodeId(2), OwnedNetEvent::Closed { conn, reason: CloseReason::Closed })) if *conn == b)
    );
}

#[test]
fn a_paused_end_gets_nothing_until_it_resumes() {
    let (mut net, a, b) = connected_pair(4);
    net.for_node(NodeId(2)).pause(b, true);
    net.for_node(NodeId(1)).send(a, vec![7]);
    assert!(received_bytes(&run(&mut net, Nanos::MAX)).is_empty());
    net.for_node(NodeId(2)).pause(b, false);
    assert_eq!(received_bytes(&run(&mut net, Nanos::MAX)), [7]);
}

/// Regression: bytes sent after a reset were still delivered, so a client mistook the second response for the first.
#[test]
fn no_bytes_are_delivered_after_a_loss() {
    for seed in 0..50 {
        let (mut net, a, _) = connected_pair(seed);
        net.for_node(NodeId(1)).send(a, vec![1]);
        let deadline = net.now.plus(Nanos(2_001));
        let mut events = run(&mut net, deadline); // The first send has completed.
        net.reset(NodeId(1), NodeId(2));
        net.for_node(NodeId(1)).send(a, vec![2]);
        events.extend(run(&mut net, Nanos::MAX));
        assert!(!received_bytes(&events).contains(&2), "seed {seed}");
    }
}

#[test]
fn datagrams_can_be_reordered_duplicated_or_lost() {
    let (mut net, ..) = connected_pair(7);
    let listener = Listener { door: 9, index: 1 };
    let mut datagrams = Datagrams::default();
    (0..100).for_each(|n| datagrams.push(address(NodeId(2)), |out| out.push(n)));
    let send = |net: &mut VirtualNet| {
        net.for_node(NodeId(1)).send_datagrams(listener, &datagrams);
        let events = run(net, Nanos::MAX);
        let received = events.iter().filter_map(|(to, events)| match events {
            OwnedNetEvent::Datagrams { listener: target_listener, datagrams }
                if *target_listener == listener && *to == NodeId(2) =>
            {
                let (from, bytes) = datagrams.iter().next().unwrap();
                assert_eq!((from.remote, bytes.len()), (address(NodeId(1)), 1));
                Some(bytes[0])
            }
            _ => None,
        });
        received.collect::<Vec<u8>>()
    };
    let mut received = send(&mut net);
    assert!(!received.is_sorted(), "the bytes must arrive in order: {received:?}");
    received.sort_unstable();
    assert!(received.iter().copied().eq(0..100), "{received:?}");
    net.options.loss_rate = 0.2;
    let mut received = send(&mut net);
    received.sort_unstable();
    let duplicates = received.windows(2).filter(|pair| pair[0] == pair[1]).count();
    received.dedup();
    assert!(duplicates > 0 && received.len() < 100, "{duplicates} came twice, {} at all", received.len());
    net.set_cut(NodeId(1), NodeId(2), true);
    assert!(send(&mut net).is_empty());
}

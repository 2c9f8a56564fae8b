//! Contract tests for peer connections.

use super::*;

/// Starts a harness with a peer listener.
fn start_with_peer_listener(
    runtime: Runtime,
    stage: TestStage,
    clients_max: usize,
) -> (Harness, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let harness = start_harness(runtime, stage, |setup| {
        setup.limit_connections(clients_max);
        setup.listeners.push((Listener::PEERS, listener));
    });
    (harness, address)
}

/// Regression test: 10,000 idle client connections once kept a node from accepting and opening peer
/// connections.
#[test]
fn clients_cannot_take_the_slots_reserved_for_peers() {
    for runtime in RUNTIMES {
        let peer_listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stage = TestStage {
            dial_on_peer_data: Some(peer_listener.local_addr().unwrap()),
            ..TestStage::default()
        };
        let log = stage.log.clone();
        let (harness, peer_address) = start_with_peer_listener(runtime, stage, 2);
        let clients = [connect_until_served(harness.echo), connect_until_served(harness.echo)];
        connect_until_served(peer_address); // This call sends a byte, which triggers the dial.
        log.wait_for(1, "dialled");
        drop(clients);
        harness.stop();
    }
}

/// A peer that stops reading must not be treated as dead. Its kernel still sends acknowledgements,
/// although it keeps the receive window closed for longer than the timeout for unacknowledged data.
#[test]
#[ignore = "extended: outlasts a timeout with each runtime"]
fn a_peer_that_is_only_slow_keeps_its_link() {
    for runtime in RUNTIMES {
        let (harness, peer_address) = start_with_peer_listener(runtime, TestStage::default(), 2);
        let bytes = random_bytes(5, 24 << 20);
        let mut stream = connect(peer_address);
        std::thread::scope(|s| {
            let mut writer = stream.try_clone().unwrap();
            let bytes = &bytes;
            s.spawn(move || writer.write_all(bytes).unwrap());
            std::thread::sleep(Duration::from_secs(5));
            let mut echo = vec![0; bytes.len()];
            stream.read_exact(&mut echo).unwrap();
            assert!(&echo == bytes, "bytes were lost, repeated or swapped");
        });
        harness.stop();
    }
}

//! Connections with other nodes.

use super::*;

/// A rig with a listener for peers.
fn with_peers(runtime: Runtime, probe: Probe, clients_max: usize) -> (Rig, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap();
    let rig = rig(runtime, probe, |setup| {
        setup.connections_max = clients_max;
        setup.listeners.push((Listener::PEERS, listener));
    });
    (rig, at)
}

/// Regression: 10,000 idle client connections kept a node from accepting and dialling its peers.
#[test]
fn clients_cannot_take_the_slots_reserved_for_peers() {
    for runtime in EACH {
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let probe = Probe { dials_when_asked: Some(other.local_addr().unwrap()), ..Probe::default() };
        let log = probe.log.clone();
        let (rig, peers) = with_peers(runtime, probe, 2);
        let clients = [served(rig.echo), served(rig.echo)];
        served(peers); // Accepted; its byte causes the dial.
        log.wait_for(1, "dialled");
        drop(clients);
        rig.stop();
    }
}

/// The peer's kernel acknowledges but has no room for more, for longer than any link may stay unacknowledged.
#[test]
fn a_peer_that_is_only_slow_keeps_its_link() {
    for runtime in EACH {
        let (rig, peers) = with_peers(runtime, Probe::default(), 2);
        let bytes = random_bytes(5, 24 << 20);
        let mut stream = connect(peers);
        std::thread::scope(|s| {
            let mut out = stream.try_clone().unwrap();
            let bytes = &bytes;
            s.spawn(move || out.write_all(bytes).unwrap());
            std::thread::sleep(Duration::from_secs(5));
            let mut back = vec![0; bytes.len()];
            stream.read_exact(&mut back).unwrap();
            assert!(&back == bytes, "bytes were lost, repeated or swapped");
        });
        rig.stop();
    }
}

//! Contract tests for batched UDP I/O.

use std::net::UdpSocket;

use quorate_base::ports::Datagrams;

use super::*;

impl TestStage {
    /// Echoes every datagram. A datagram "ask ADDRESS" also sends a request to that address, whose
    /// response is relayed to the original sender.
    pub(super) fn on_datagrams<P: Ports>(
        &mut self,
        listener: Listener,
        datagrams: &Datagrams,
        ports: &mut P,
    ) {
        let mut replies = Datagrams::default();
        for (from, bytes) in datagrams.iter() {
            let to = if listener.is_outbound() { self.relay_client.take().unwrap() } else { from };
            replies.push(to, |out| out.extend_from_slice(bytes));
            if let Some(upstream) = bytes.strip_prefix(b"ask ") {
                let upstream: SocketAddr = std::str::from_utf8(upstream).unwrap().parse().unwrap();
                let mut request = Datagrams::default();
                request.push(upstream, |out| out.extend_from_slice(b"question"));
                self.relay_client = Some(from);
                ports.send_datagrams(Listener::outbound(0, upstream.ip()), &request);
            }
        }
        ports.send_datagrams(ECHO, &replies);
    }
}

fn socket() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn start_with_udp_socket(runtime: Runtime) -> (Harness, SocketAddr) {
    let server_socket = socket();
    let address = server_socket.local_addr().unwrap();
    (
        start_harness(runtime, TestStage::default(), |setup| {
            setup.datagrams.push((ECHO, server_socket))
        }),
        address,
    )
}

#[test]
fn datagram_responses_return_to_their_sender() {
    for runtime in RUNTIMES {
        let (harness, address) = start_with_udp_socket(runtime);
        let clients: Vec<UdpSocket> = (0..3).map(|_| socket()).collect();
        for round in 0..10u8 {
            // Send more datagrams than one system call can receive.
            for n in 0..50u8 {
                for (client, client_id) in clients.iter().zip(0..) {
                    assert_eq!(client.send_to(&[round, n, client_id], address).unwrap(), 3);
                }
            }
            for (client, client_id) in clients.iter().zip(0..) {
                let mut sequence_numbers: Vec<u8> = (0..50)
                    .map(|_| {
                        let mut bytes = [0; 9];
                        let (length, from) = client.recv_from(&mut bytes).unwrap();
                        assert_eq!(
                            (length, from, bytes[0], bytes[2]),
                            (3, address, round, client_id)
                        );
                        bytes[1]
                    })
                    .collect();
                sequence_numbers.sort_unstable();
                assert!(sequence_numbers.into_iter().eq(0..50));
            }
        }
        // A datagram that is too long is dropped, without affecting others.
        clients[0].send_to(&[1; 5000], address).unwrap();
        clients[0].send_to(&[2; 4096], address).unwrap();
        assert_eq!(clients[0].recv_from(&mut [0; 8192]).unwrap().0, 4096);
        harness.stop();
    }
}

/// A response must come from the address that the client sent to, because a client treats each
/// address of this host as a different server.
#[test]
fn responses_use_the_destination_address_of_the_request() {
    for runtime in RUNTIMES {
        let server_socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let port = server_socket.local_addr().unwrap().port();
        let harness = start_harness(runtime, TestStage::default(), |setup| {
            setup.datagrams.push((ECHO, server_socket))
        });
        let client = socket();
        for target in [[127, 0, 0, 1], [127, 0, 0, 2], [127, 9, 9, 9]] {
            let target = SocketAddr::from((target, port));
            client.send_to(b"?", target).unwrap();
            assert_eq!(client.recv_from(&mut [0]).unwrap(), (1, target));
        }
        harness.stop();
    }
}

#[test]
fn an_outgoing_datagram_request_has_its_own_port() {
    for runtime in RUNTIMES {
        let (harness, address) = start_with_udp_socket(runtime);
        let client = socket();
        let target = socket();
        client
            .send_to(format!("ask {}", target.local_addr().unwrap()).as_bytes(), address)
            .unwrap();
        let mut bytes = [0; 99];
        let (length, from) = target.recv_from(&mut bytes).unwrap();
        assert!(&bytes[..length] == b"question" && from != address, "{from}");
        client.recv_from(&mut bytes).unwrap();
        target.send_to(b"answer", from).unwrap();
        let (length, from) = client.recv_from(&mut bytes).unwrap();
        assert_eq!((&bytes[..length], from), (&b"answer"[..], address));
        harness.stop();
    }
}

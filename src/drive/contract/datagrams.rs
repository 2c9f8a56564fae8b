//! Datagrams: many at a time, each with its own address.

use std::net::UdpSocket;

use quorate_base::ports::Datagrams;

use super::*;

impl Probe {
    /// Sends every datagram back to its sender. `ask ADDRESS` also sends a question to that address, and the answer goes to the
    /// sender of `ask`.
    pub(super) fn on_datagrams<P: Ports>(&mut self, at: Listener, all: &Datagrams, ports: &mut P) {
        let mut back = Datagrams::default();
        for (from, bytes) in all.iter() {
            let to = if at.is_to_ask() { self.asker.take().unwrap() } else { from };
            back.push(to, |out| out.extend_from_slice(bytes));
            if let Some(whom) = bytes.strip_prefix(b"ask ") {
                let whom: SocketAddr = std::str::from_utf8(whom).unwrap().parse().unwrap();
                let mut question = Datagrams::default();
                question.push(whom, |out| out.extend_from_slice(b"question"));
                self.asker = Some(from);
                ports.send_datagrams(Listener::to_ask(0, whom.ip()), &question);
            }
        }
        ports.send_datagrams(ECHO, &back);
    }
}

fn socket() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

fn with_datagrams(runtime: Runtime) -> (Rig, SocketAddr) {
    let taken = socket();
    let at = taken.local_addr().unwrap();
    (rig(runtime, Probe::default(), |setup| setup.datagrams.push((ECHO, taken))), at)
}

#[test]
fn datagram_responses_return_to_their_sender() {
    for runtime in EACH {
        let (rig, at) = with_datagrams(runtime);
        let clients: Vec<UdpSocket> = (0..3).map(|_| socket()).collect();
        for round in 0..10u8 {
            // More datagrams than one system call can receive.
            for n in 0..50u8 {
                clients.iter().zip(0..).for_each(|(client, who)| {
                    assert_eq!(client.send_to(&[round, n, who], at).unwrap(), 3);
                });
            }
            for (client, who) in clients.iter().zip(0..) {
                let mut got: Vec<u8> = (0..50)
                    .map(|_| {
                        let mut bytes = [0; 9];
                        let (length, from) = client.recv_from(&mut bytes).unwrap();
                        assert_eq!((length, from, bytes[0], bytes[2]), (3, at, round, who));
                        bytes[1]
                    })
                    .collect();
                got.sort_unstable();
                assert!(got.into_iter().eq(0..50));
            }
        }
        // A datagram that is too long is dropped, without affecting others.
        clients[0].send_to(&[1; 5000], at).unwrap();
        clients[0].send_to(&[2; 4096], at).unwrap();
        assert_eq!(clients[0].recv_from(&mut [0; 8192]).unwrap().0, 4096);
        rig.stop();
    }
}

/// A client treats each address of this host as a different server.
#[test]
fn responses_use_the_destination_address_of_the_request() {
    for runtime in EACH {
        let taken = UdpSocket::bind("0.0.0.0:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let rig = rig(runtime, Probe::default(), |setup| setup.datagrams.push((ECHO, taken)));
        let client = socket();
        for asked in [[127, 0, 0, 1], [127, 0, 0, 2], [127, 9, 9, 9]] {
            let asked = SocketAddr::from((asked, port));
            client.send_to(b"?", asked).unwrap();
            assert_eq!(client.recv_from(&mut [0]).unwrap(), (1, asked));
        }
        rig.stop();
    }
}

#[test]
fn an_outgoing_datagram_request_has_its_own_port() {
    for runtime in EACH {
        let (rig, at) = with_datagrams(runtime);
        let (client, asked) = (socket(), socket());
        client.send_to(format!("ask {}", asked.local_addr().unwrap()).as_bytes(), at).unwrap();
        let mut bytes = [0; 99];
        let (length, from) = asked.recv_from(&mut bytes).unwrap();
        assert!(&bytes[..length] == b"question" && from != at, "{from}");
        client.recv_from(&mut bytes).unwrap();
        asked.send_to(b"answer", from).unwrap();
        let (length, from) = client.recv_from(&mut bytes).unwrap();
        assert_eq!((&bytes[..length], from), (&b"answer"[..], at));
        rig.stop();
    }
}

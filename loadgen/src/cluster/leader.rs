//! Finds the leader, and sends single requests to servers.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use quorate_tls::Socket;
use quorate_wire::response::read_to_close;
use serde::Serialize;
use serde_json::Value;

use crate::wire::access::Access;
use crate::wire::consul::agent::token_header;
use crate::words::Protocol;

const PATIENCE: Duration = Duration::from_secs(2);
const ELECTION: Duration = Duration::from_secs(20);
const ANSWER_MAX: u64 = 4 << 20;

/// One server of a plan.
#[derive(Clone, Debug, Serialize)]
pub struct Node {
    pub id: u64,
    pub pid: u32,
    pub address: SocketAddr,
    /// The admin port of a quorate node.
    pub admin: Option<SocketAddr>,
    /// The Consul agent beside a DNS server.
    pub agent: Option<SocketAddr>,
}

/// Returns the leader; waits for an election in progress.
pub fn leader(target: Protocol, nodes: &[Node], access: &Access) -> Result<Node, String> {
    if let [only] = nodes {
        return Ok(only.clone());
    }
    let until = Instant::now() + ELECTION;
    loop {
        if let Some(node) = nodes.iter().find(|node| leads(target, node, access)) {
            return Ok(node.clone());
        }
        if Instant::now() > until {
            return Err(format!("no server reported itself as leader within {} s", ELECTION.as_secs()));
        }
        thread::sleep(Duration::from_millis(100));
    }
}

fn leads(target: Protocol, node: &Node, access: &Access) -> bool {
    if let Some(admin) = node.admin {
        let status = http(admin, "/status", &Access::default())
            .and_then(|text| serde_json::from_str::<Value>(&text).ok());
        return status.is_some_and(|status| status["leader"].as_u64() == Some(node.id));
    }
    let said = match target {
        Protocol::Zk => exchange(node.address, b"srvr", access).map(|text| text.contains("Mode: leader")),
        Protocol::Etcd => {
            http(node.address, "/metrics", access).map(|text| text.contains("\netcd_server_is_leader 1\n"))
        }
        Protocol::Consul => http(node.address, "/v1/agent/self", access).map(|text| consul_leads(&text)),
        Protocol::Dns => {
            node.agent.and_then(|agent| http(agent, "/v1/agent/self", access)).map(|text| consul_leads(&text))
        }
        Protocol::Native => None,
    };
    said.unwrap_or(false)
}

fn consul_leads(text: &str) -> bool {
    serde_json::from_str::<Value>(text).is_ok_and(|json| json["Stats"]["consul"]["leader"] == "true")
}

pub fn http(address: SocketAddr, path: &str, access: &Access) -> Option<String> {
    let request = format!(
        "GET {path} HTTP/1.0\r\nHost: localhost\r\nConnection: close\r\n{}\r\n",
        token_header(access)
    );
    let answer = exchange(address, request.as_bytes(), access)?;
    let response = read_to_close(answer.as_bytes()).ok()?;
    (response.status == 200).then(|| String::from_utf8_lossy(&response.body).into_owned())
}

/// Sends a request and reads the answer until the server closes the connection.
pub fn exchange(address: SocketAddr, request: &[u8], access: &Access) -> Option<String> {
    let stream = TcpStream::connect_timeout(&address, PATIENCE).ok()?;
    stream.set_read_timeout(Some(PATIENCE)).ok()?;
    let (name, tls) = match &access.tls {
        Some(tls) => (tls.name(address).to_str().into_owned(), Some(&tls.plain)),
        None => (String::new(), None),
    };
    let mut socket = Socket::new(stream, &name, tls).ok()?;
    socket.write_all(request).ok()?;
    socket.push().ok()?;
    let mut answer = Vec::new();
    socket.take(ANSWER_MAX).read_to_end(&mut answer).ok()?;
    Some(String::from_utf8_lossy(&answer).into_owned())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Answers every connection with the same text.
    fn server(answer: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.expect("a guest");
                let _ = stream.read(&mut [0; 1024]);
                let _ = stream.write_all(answer.as_bytes());
            }
        });
        address
    }

    fn node(id: u64, answer: &'static str) -> Node {
        Node { id, pid: 1, address: server(answer), admin: None, agent: None }
    }

    #[test]
    fn the_leader_is_detected_for_each_system() {
        const OK: &str = "HTTP/1.1 200 OK\r\n\r\n";
        let etcd = concat!("HTTP/1.1 200 OK\r\n\r\n", "# TYPE x\netcd_server_is_leader 1\n");
        let consul = concat!("HTTP/1.1 200 OK\r\n\r\n", r#"{"Stats":{"consul":{"leader":"true"}}}"#);
        for (target, follows, leads) in [
            (Protocol::Zk, "Zxid: 0x1\nMode: follower\n", "Zxid: 0x1\nMode: leader\n"),
            (Protocol::Etcd, OK, etcd),
            (Protocol::Consul, OK, consul),
        ] {
            let nodes = [node(1, follows), node(2, leads), node(3, follows)];
            assert_eq!(leader(target, &nodes, &Access::default()).expect("one leads").id, 2, "{target:?}");
        }
        let mut nodes = [node(1, OK), node(2, "HTTP/1.1 200 OK\r\n\r\n{\"leader\":2}")];
        nodes.iter_mut().for_each(|node| node.admin = Some(node.address));
        assert_eq!(leader(Protocol::Native, &nodes, &Access::default()).expect("one leads").id, 2);
    }
}

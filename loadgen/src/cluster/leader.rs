//! Finds the leader, and sends single requests to servers.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use quorate_codecs::response::read_to_close;
use quorate_tls::Socket;
use serde_json::Value;

use crate::drivers::consul::agent::token_header;
use crate::drivers::security::SecurityConfig;
use crate::hosts::Process;
use crate::types::Protocol;

const TIMEOUT: Duration = Duration::from_secs(2);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_MAX: u64 = 4 << 20;

/// A server under test.
#[derive(Clone, Debug)]
pub struct Node {
    pub id: u64,
    pub process: Option<Process>,
    pub address: SocketAddr,
    /// The admin port of a quorate node.
    pub admin: Option<SocketAddr>,
    /// The HTTP address of the node's Consul agent, if it has one. It is needed when `address` is a
    /// DNS port.
    pub agent: Option<SocketAddr>,
}

impl Node {
    pub fn process(&self) -> Result<&Process> {
        self.process
            .as_ref()
            .with_context(|| format!("the cluster file has no pid for node {}", self.id))
    }
}

/// Returns the leader, waiting up to `ELECTION_TIMEOUT` for an election.
pub fn find_leader(target: Protocol, nodes: &[Node], security: &SecurityConfig) -> Result<Node> {
    if let [node] = nodes {
        return Ok(node.clone());
    }

    let deadline = Instant::now() + ELECTION_TIMEOUT;
    loop {
        if let Some(node) = nodes.iter().find(|node| is_leader(target, node, security)) {
            return Ok(node.clone());
        }
        if Instant::now() > deadline {
            bail!("no server reported itself as leader within {} s", ELECTION_TIMEOUT.as_secs());
        }
        thread::sleep(Duration::from_millis(100));
    }
}

pub fn is_leader(target: Protocol, node: &Node, security: &SecurityConfig) -> bool {
    if let Some(process @ Process { script: Some(script), .. }) = &node.process
        && let Some(test) = &script.is_leader
    {
        return process.is_running() && process.run(test).is_ok();
    }
    if let Some(admin) = node.admin {
        return admin_status(admin, security).is_some_and(|status| status["leader"] == node.id);
    }

    let is_consul_leader = |agent| {
        get_json(agent, "/v1/agent/self", security)
            .is_some_and(|json| json["Stats"]["consul"]["leader"] == "true")
    };
    match target {
        Protocol::Zk => exchange(node.address, b"srvr", security)
            .is_some_and(|text| text.contains("Mode: leader")),
        Protocol::Etcd => http_get(node.address, "/metrics", security)
            .is_some_and(|text| text.contains("\netcd_server_is_leader 1\n")),
        Protocol::Consul => is_consul_leader(node.address),
        Protocol::Dns => node.agent.is_some_and(is_consul_leader),
        Protocol::Native | Protocol::Nats | Protocol::Frames | Protocol::Map => false,
    }
}

/// Whether a node without TLS serves as part of a cluster that has a leader. The question changes
/// nothing in the node's state.
pub fn has_leader(target: Protocol, node: &Node) -> bool {
    let security = &SecurityConfig::default();
    if let Some(admin) = node.admin {
        let leader = admin_status(admin, security).and_then(|status| status["leader"].as_u64());
        return leader.is_some_and(|id| id > 0);
    }

    match target {
        Protocol::Zk => {
            exchange(node.address, b"srvr", security).is_some_and(|text| text.contains("Mode: "))
        }
        Protocol::Etcd => {
            get_json(node.address, "/health", security).is_some_and(|json| json["health"] == "true")
        }
        Protocol::Consul => {
            get_json(node.address, "/v1/status/leader", security).is_some_and(|leader| leader != "")
        }
        _ => TcpStream::connect_timeout(&node.address, TIMEOUT).is_ok(),
    }
}

/// Tries TLS first, because a client port may use TLS while the admin port does not.
fn admin_status(admin: SocketAddr, security: &SecurityConfig) -> Option<Value> {
    let get =
        |tls| get_json(admin, "/status", &SecurityConfig { tls, ..SecurityConfig::default() });
    security.tls.clone().and_then(|tls| get(Some(tls))).or_else(|| get(None))
}

pub fn get_json(address: SocketAddr, path: &str, security: &SecurityConfig) -> Option<Value> {
    serde_json::from_str(&http_get(address, path, security)?).ok()
}

pub fn http_get(address: SocketAddr, path: &str, security: &SecurityConfig) -> Option<String> {
    let request = format!(
        "GET {path} HTTP/1.0\r\nHost: localhost\r\nConnection: close\r\n{}\r\n",
        token_header(security)
    );
    let raw_response = exchange(address, request.as_bytes(), security)?;
    let response = read_to_close(raw_response.as_bytes()).ok()?;
    (response.status == 200).then(|| String::from_utf8_lossy(&response.body).into_owned())
}

/// Sends a request and reads the response until the server closes the connection.
pub fn exchange(address: SocketAddr, request: &[u8], security: &SecurityConfig) -> Option<String> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;

    let (name, tls) = match &security.tls {
        Some(tls) => (tls.server_name(address).to_str().into_owned(), Some(&tls.no_alpn_config)),
        None => (String::new(), None),
    };
    let mut socket = Socket::new(stream, &name, tls).ok()?;
    socket.write_all(request).ok()?;
    socket.flush_tls().ok()?;

    let mut response = Vec::new();
    // Some servers close a TLS connection without notice.
    let result = socket.take(RESPONSE_MAX).read_to_end(&mut response);
    let is_complete =
        result.err().is_none_or(|error| error.kind() == std::io::ErrorKind::UnexpectedEof);
    is_complete.then(|| String::from_utf8_lossy(&response).into_owned())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Starts a server that sends `response` on every connection.
    fn spawn_server(response: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.expect("a connection");
                let _ = stream.read(&mut [0; 1024]);
                let _ = stream.write_all(response.as_bytes());
            }
        });
        address
    }

    fn node(id: u64, response: &'static str) -> Node {
        Node { id, process: None, address: spawn_server(response), admin: None, agent: None }
    }

    #[test]
    fn the_leader_is_detected_for_each_system() {
        const EMPTY_RESPONSE: &str = "HTTP/1.1 200 OK\r\n\r\n";
        let etcd_response =
            concat!("HTTP/1.1 200 OK\r\n\r\n", "# TYPE x\netcd_server_is_leader 1\n");
        let consul_response =
            concat!("HTTP/1.1 200 OK\r\n\r\n", r#"{"Stats":{"consul":{"leader":"true"}}}"#);
        for (target, follower_response, leader_response) in [
            (Protocol::Zk, "Zxid: 0x1\nMode: follower\n", "Zxid: 0x1\nMode: leader\n"),
            (Protocol::Etcd, EMPTY_RESPONSE, etcd_response),
            (Protocol::Consul, EMPTY_RESPONSE, consul_response),
        ] {
            let nodes =
                [node(1, follower_response), node(2, leader_response), node(3, follower_response)];
            assert_eq!(
                find_leader(target, &nodes, &SecurityConfig::default()).expect("a leader").id,
                2,
                "{target:?}"
            );
        }
        let mut nodes = [node(1, EMPTY_RESPONSE), node(2, "HTTP/1.1 200 OK\r\n\r\n{\"leader\":2}")];
        nodes.iter_mut().for_each(|node| node.admin = Some(node.address));
        assert_eq!(
            find_leader(Protocol::Native, &nodes, &SecurityConfig::default()).expect("a leader").id,
            2
        );
    }
}

//! Detects which protocol a server speaks, so that the error message for a failed handshake can
//! suggest a fix.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_frames::wire::{self, Hello, RequestKind, ResponseKind};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::drivers::http2::{PREFACE, frame, put_settings};
use crate::types::Protocol;

const TIMEOUT: Duration = Duration::from_millis(700);
const RESPONSE_MAX: usize = 64 << 10;

// The types of the TLS records with which a server may respond.
const TLS_ALERT: u8 = 0x15;
const TLS_HANDSHAKE: u8 = 0x16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DetectedService {
    Protocol(Protocol),
    Tls,
    Http,
}

/// Detects which protocol `server` speaks. If that explains the connection error `error`, appends a
/// hint to it.
pub fn explain(error: String, server: SocketAddr, expected: Protocol, uses_tls: bool) -> String {
    let hint = match detect_service(server) {
        Some(DetectedService::Protocol(detected)) if uses_tls => {
            format!("it speaks {} without TLS: leave --tls-ca out", protocol_name(detected))
        }
        Some(DetectedService::Protocol(detected)) if detected != expected => {
            format!("{} answers there: pass --target {}", protocol_name(detected), detected.name())
        }
        Some(DetectedService::Tls) if !uses_tls => "the port speaks TLS: pass --tls-ca FILE".into(),
        Some(DetectedService::Http) if !uses_tls => {
            "the port serves HTTP, but is neither etcd nor Consul".into()
        }
        _ => return error,
    };
    format!("{error}; {hint}")
}

fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Zk => "ZooKeeper's protocol",
        Protocol::Native => "quorate's own protocol",
        Protocol::Etcd => "etcd",
        Protocol::Consul => "Consul",
        Protocol::Dns => "DNS",
        Protocol::Nats | Protocol::Frames | Protocol::Map => protocol.name(),
    }
}

/// Tries one protocol after the other. Like the functions that it calls, it returns `None` as soon
/// as a connection fails.
fn detect_service(server: SocketAddr) -> Option<DetectedService> {
    let response = probe_http(server, "/version")?;
    let text = String::from_utf8_lossy(&response);
    if response.starts_with(&[TLS_ALERT, 3]) || text.contains("HTTP request to an HTTPS server") {
        return Some(DetectedService::Tls);
    }

    let protocol = if text.starts_with("HTTP/1.") {
        if text.contains("etcdserver") {
            Protocol::Etcd
        } else if probe_http(server, "/v1/status/leader")?.starts_with(b"HTTP/1.1 200") {
            Protocol::Consul
        } else {
            return Some(DetectedService::Http);
        }
    } else if speaks_zk(server)? {
        Protocol::Zk
    } else if speaks_native(server)? {
        Protocol::Native
    } else if speaks_http2(server)? {
        Protocol::Etcd
    } else {
        return speaks_tls(server)?.then_some(DetectedService::Tls);
    };
    Some(DetectedService::Protocol(protocol))
}

fn probe_http(server: SocketAddr, path: &str) -> Option<Vec<u8>> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    send_probe(server, request.as_bytes(), |response| response.len() >= RESPONSE_MAX)
}

fn speaks_zk(server: SocketAddr) -> Option<bool> {
    let response = send_probe(server, b"srvr", |_| false)?;
    Some(
        response.starts_with(b"Zookeeper version") || response.starts_with(b"srvr is not executed"),
    )
}

fn speaks_native(server: SocketAddr) -> Option<bool> {
    let mut hello = Vec::new();
    wire::put_frame(&mut hello, RequestKind::Hello as u8, 0, &Hello::default().encode());

    let has_header = |response: &[u8]| response.len() >= wire::HEADER_BYTES;
    let response = send_probe(server, &hello, has_header)?;
    Some(has_header(&response) && response[5] == ResponseKind::Welcome as u8)
}

fn speaks_http2(server: SocketAddr) -> Option<bool> {
    let mut hello = PREFACE.to_vec();
    put_settings(&mut hello, &[]);

    let has_header = |response: &[u8]| response.len() >= frame::HEADER_BYTES;
    let response = send_probe(server, &hello, has_header)?;
    Some(has_header(&response) && response[3] == frame::SETTINGS && response[5..9] == [0; 4])
}

fn speaks_tls(server: SocketAddr) -> Option<bool> {
    let response = send_probe(server, &client_hello()?, |response| response.len() >= 5)?;
    Some(matches!(response[..], [TLS_ALERT | TLS_HANDSHAKE, 3, ..]))
}

/// Builds a TLS ClientHello. The message does not depend on the trusted roots, so the root store is
/// empty.
fn client_hello() -> Option<Vec<u8>> {
    let provider = quorate_tls::provider();
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().ok()?;
    let config = config.with_root_certificates(RootCertStore::empty()).with_no_client_auth();

    let name = ServerName::try_from("localhost").ok()?;
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config), name).ok()?.write_tls(&mut hello).ok()?;
    Some(hello)
}

/// Sends a request and reads until `is_complete` returns true, the connection closes or `TIMEOUT`
/// expires. Returns `None` if connecting fails.
fn send_probe(
    server: SocketAddr,
    request: &[u8],
    is_complete: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    let mut response = Vec::new();
    if stream.write_all(request).is_err() {
        return Some(response);
    }

    let deadline = Instant::now() + TIMEOUT;
    let mut buf = [0; 4096];
    while Instant::now() < deadline && !is_complete(&response) {
        match stream.read(&mut buf) {
            Ok(0) | Err(_) => break,
            Ok(count) => response.extend_from_slice(&buf[..count]),
        }
    }
    Some(response)
}

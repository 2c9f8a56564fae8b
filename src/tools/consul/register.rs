//! Registers the services and checks in agent files through the HTTP API, once the server answers.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use quorate_wire::response::read_to_close;
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(10);
const AGAIN: Duration = Duration::from_millis(500);

/// A request that registers a service or a check.
pub struct Definition {
    pub path: &'static str,
    pub token: String,
    pub body: Value,
}

/// Starts a thread that ends when all are registered.
pub fn begin(at: Option<SocketAddr>, all: Vec<Definition>) {
    let Some(at) = at.filter(|_| !all.is_empty()) else { return };
    std::thread::spawn(move || all.iter().for_each(|definition| register(at, definition)));
}

fn register(at: SocketAddr, definition: &Definition) {
    let shown = |name: &str| definition.body[name].as_str().map(str::to_owned);
    let name = shown("name").or_else(|| shown("Name")).unwrap_or_default();
    loop {
        match put(at, definition) {
            Ok((200, _)) => return tracing::info!("{name} is registered"),
            // The server has no leader yet, or does not listen yet.
            Ok((500, why)) if why.contains("No cluster leader") => {}
            Err(_) => {}
            Ok((status, why)) => return tracing::error!("{name} is not registered: {status}: {why}"),
        }
        std::thread::sleep(AGAIN);
    }
}

fn put(mut at: SocketAddr, definition: &Definition) -> io::Result<(u16, String)> {
    if at.ip().is_unspecified() {
        let own: IpAddr = if at.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        at.set_ip(own);
    }
    let mut stream = TcpStream::connect_timeout(&at, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let Definition { path, token, body } = definition;
    let body = body.to_string();
    let length = body.len();
    let token = if token.is_empty() { String::new() } else { format!("X-Consul-Token: {token}\r\n") };
    let head = format!("PUT {path} HTTP/1.1\r\nHost: {at}\r\n{token}Connection: close\r\n");
    stream.write_all(format!("{head}Content-Length: {length}\r\n\r\n{body}").as_bytes())?;
    let mut bytes = Vec::new();
    stream.take(64 << 10).read_to_end(&mut bytes)?;
    let response = read_to_close(&bytes).map_err(io::Error::other)?;
    Ok((response.status, String::from_utf8_lossy(&response.body).trim().into()))
}

//! Keeps the services and checks of agent files registered, through the HTTP API.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use quorate_doors::consul::local::ADMIN_TOKEN;
use quorate_doors::consul::secrets::SharedToken;
use quorate_wire::response::read_to_close;
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(10);
const AGAIN: Duration = Duration::from_millis(500);

#[derive(Debug, PartialEq)]
pub enum Place {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

struct Server {
    at: Place,
    admin_token: String,
}

/// A request that registers a service or a check.
#[derive(PartialEq)]
pub struct Definition {
    pub path: &'static str,
    pub token: String,
    pub body: Value,
}

impl Definition {
    pub fn id(&self) -> &str {
        let field = |wanted: &str| {
            let (_, value) =
                self.body.as_object()?.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted))?;
            value.as_str().filter(|text| !text.is_empty())
        };
        field("id").or_else(|| field("name")).unwrap_or_default()
    }
}

/// Starts a thread that registers these definitions once the server answers. Each list that it is sent replaces the last one.
/// `admin` gets the admin token once the server has bound its ports. It proves that the definitions come from the server's files.
pub fn begin(at: Option<Place>, admin: SharedToken, first: Vec<Definition>) -> mpsc::Sender<Vec<Definition>> {
    let (sender, lists) = mpsc::channel();
    let keep = move |at: Place| {
        while admin.get().is_empty() {
            std::thread::sleep(AGAIN / 10);
        }
        let server = Server { at, admin_token: admin.get() };
        let (mut registered, mut next) = (Vec::new(), Some(first));
        while let Some(wanted) = next {
            registered = replace(&server, &registered, wanted);
            next = lists.recv().ok().map(|list| lists.try_iter().last().unwrap_or(list));
        }
    };
    if let Some(at) = at {
        quorate_drive::block_signals(); // Otherwise a SIGHUP that reaches this thread would end the process.
        std::thread::spawn(move || keep(at));
    }
    sender
}

/// Returns the definitions that are in force afterwards. Those that are unchanged keep the status of their checks.
fn replace(server: &Server, old: &[Definition], mut new: Vec<Definition>) -> Vec<Definition> {
    let is_same = |one: &Definition, other: &Definition| (one.path, one.id()) == (other.path, other.id());
    for gone in old.iter().rev().filter(|one| !new.iter().any(|other| is_same(one, other))) {
        let id: String = gone.id().bytes().map(|byte| format!("%{byte:02X}")).collect();
        send(server, &format!("{}/{id}", gone.path.replace("register", "deregister")), gone, "deregistered");
    }
    new.retain(|one| {
        let path = format!("{}?replace-existing-checks=true", one.path);
        old.contains(one)
            || send(server, if old.is_empty() { one.path } else { &path }, one, "registered")
            || old.iter().any(|other| is_same(one, other))
    });
    new
}

/// Repeats the request until the server has a leader. Returns whether it has succeeded.
fn send(server: &Server, path: &str, definition: &Definition, effect: &str) -> bool {
    loop {
        match put(server, path, definition) {
            Ok((200, _)) => {
                tracing::info!("{} is {effect}", definition.id());
                return true;
            }
            // The server has no leader yet, or does not listen yet.
            Ok((500, why)) if why.contains("No cluster leader") => {}
            Err(_) => {}
            Ok((status, why)) => {
                tracing::error!("{} is not {effect}: {status}: {why}", definition.id());
                return false;
            }
        }
        std::thread::sleep(AGAIN);
    }
}

fn connect(at: &Place) -> io::Result<TcpStream> {
    match *at {
        Place::Unix(ref path) => Ok(OwnedFd::from(UnixStream::connect(path)?).into()),
        Place::Tcp(mut at) => {
            if at.ip().is_unspecified() {
                let own: IpAddr =
                    if at.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
                at.set_ip(own);
            }
            TcpStream::connect_timeout(&at, PATIENCE)
        }
    }
}

fn put(
    server: &Server,
    path: &str,
    Definition { token, body, .. }: &Definition,
) -> io::Result<(u16, String)> {
    let Server { at, admin_token } = server;
    let mut stream = connect(at)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let body = body.to_string();
    let length = body.len();
    let token = if token.is_empty() { String::new() } else { format!("X-Consul-Token: {token}\r\n") };
    let host = if let Place::Tcp(at) = at { at.to_string() } else { "localhost".into() };
    let head = format!(
        "PUT {path} HTTP/1.1\r\nHost: {host}\r\n{token}{ADMIN_TOKEN}: {admin_token}\r\nConnection: close\r\n"
    );
    stream.write_all(format!("{head}Content-Length: {length}\r\n\r\n{body}").as_bytes())?;
    let mut bytes = Vec::new();
    stream.take(64 << 10).read_to_end(&mut bytes)?;
    let response = read_to_close(&bytes).map_err(io::Error::other)?;
    Ok((response.status, String::from_utf8_lossy(&response.body).trim().into()))
}

//! Registers the services and checks from a server's configuration files through its HTTP API.

use std::cell::OnceCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use quorate_cli::http_client::{self, HttpRequest, Limits};
use quorate_consul::door::local::ADMIN_TOKEN_HEADER;
use quorate_consul::door::secrets::SharedToken;
use quorate_consul::realm::ACL_NOT_FOUND;
use quorate_tls::Socket;
use serde_json::Value;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a registration is retried while the server does not know its token. A new cluster
/// creates its initial management token only after its first election.
const UNKNOWN_TOKEN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq)]
pub enum Endpoint {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

struct Server {
    endpoint: Endpoint,
    admin_token: String,
    /// When the server first reported an unknown token.
    unknown_token_at: OnceCell<Instant>,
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
        let field = |key: &str| {
            let (_, value) =
                self.body.as_object()?.iter().find(|(name, _)| name.eq_ignore_ascii_case(key))?;
            value.as_str().filter(|text| !text.is_empty())
        };
        field("id").or_else(|| field("name")).unwrap_or_default()
    }
}

/// Starts a thread that registers `initial_definitions` once the server is up. Each set of
/// definitions that is sent on the returned channel replaces the previous set. The server fills in
/// `admin_token` once it has bound its ports. That token proves that the definitions come from the
/// server's own files.
pub fn start(
    endpoint: Option<Endpoint>,
    admin_token: SharedToken,
    initial_definitions: Vec<Definition>,
) -> mpsc::Sender<Vec<Definition>> {
    let (sender, updates) = mpsc::channel();
    let run = move |endpoint: Endpoint| {
        while admin_token.get().is_empty() {
            std::thread::sleep(RETRY_DELAY / 10);
        }
        let server =
            Server { endpoint, admin_token: admin_token.get(), unknown_token_at: OnceCell::new() };
        let mut registrations = Vec::new();
        let mut next_update = Some(initial_definitions);
        while let Some(definitions) = next_update {
            registrations = replace(&server, &registrations, definitions);
            next_update = updates.recv().ok().map(|list| updates.try_iter().last().unwrap_or(list));
        }
    };
    if let Some(endpoint) = endpoint {
        // Block signals first, or a SIGHUP that reaches the new thread would end the process.
        quorate_runtime::block_signals();
        std::thread::spawn(move || run(endpoint));
    }
    sender
}

/// Replaces `old_definitions` with `new_definitions` on the server, and returns the definitions
/// that are now registered. Unchanged definitions are not sent again, so their checks keep their
/// status.
fn replace(
    server: &Server,
    old_definitions: &[Definition],
    mut new_definitions: Vec<Definition>,
) -> Vec<Definition> {
    let is_same = |definition: &Definition, other: &Definition| {
        (definition.path, definition.id()) == (other.path, other.id())
    };
    let is_removed =
        |definition: &&Definition| !new_definitions.iter().any(|other| is_same(definition, other));
    for definition in old_definitions.iter().rev().filter(is_removed) {
        let id: String = definition.id().bytes().map(|byte| format!("%{byte:02X}")).collect();
        let path = format!("{}/{id}", definition.path.replace("register", "deregister"));
        send(server, &path, definition, "deregistered");
    }
    new_definitions.retain(|definition| {
        let path = format!("{}?replace-existing-checks=true", definition.path);
        old_definitions.contains(definition)
            || send(
                server,
                if old_definitions.is_empty() { definition.path } else { &path },
                definition,
                "registered",
            )
            || old_definitions.iter().any(|other| is_same(definition, other))
    });
    new_definitions
}

/// Sends `definition` to `path`, and retries until the server is ready for it. Returns whether the
/// request succeeded. `action` is the word for the log: "registered" or "deregistered".
fn send(server: &Server, path: &str, definition: &Definition, action: &str) -> bool {
    let error = loop {
        match put(server, path, definition) {
            Ok((200, _)) => {
                tracing::info!("{} is {action}", definition.id());
                return true;
            }
            // Retry if the server has no leader yet, has not created the token yet, or is not
            // listening yet.
            Ok((500, body)) if body.contains("No cluster leader") => {}
            Ok((403, body))
                if body.contains(ACL_NOT_FOUND)
                    && server.unknown_token_at.get_or_init(Instant::now).elapsed()
                        < UNKNOWN_TOKEN_TIMEOUT => {}
            Err(error) if error.kind() != io::ErrorKind::InvalidInput => {}
            Err(error) => break error.to_string(),
            Ok((status, body)) => break format!("{status}: {body}"),
        }
        std::thread::sleep(RETRY_DELAY);
    };
    tracing::error!("{} is not {action}: {error}", definition.id());
    false
}

fn connect(endpoint: &Endpoint) -> io::Result<TcpStream> {
    match *endpoint {
        Endpoint::Unix(ref path) => Ok(OwnedFd::from(UnixStream::connect(path)?).into()),
        Endpoint::Tcp(mut endpoint) => {
            if endpoint.ip().is_unspecified() {
                let loopback: IpAddr = if endpoint.is_ipv4() {
                    Ipv4Addr::LOCALHOST.into()
                } else {
                    Ipv6Addr::LOCALHOST.into()
                };
                endpoint.set_ip(loopback);
            }
            TcpStream::connect_timeout(&endpoint, REQUEST_TIMEOUT)
        }
    }
}

fn put(
    server: &Server,
    path: &str,
    Definition { token, body, .. }: &Definition,
) -> io::Result<(u16, String)> {
    let Server { endpoint, admin_token, .. } = server;
    let host = if let Endpoint::Tcp(address) = endpoint {
        address.to_string()
    } else {
        "localhost".into()
    };
    let mut request =
        HttpRequest { body: body.to_string().into(), ..HttpRequest::new("PUT", &host, path) };
    request.headers.push((ADMIN_TOKEN_HEADER.into(), admin_token.clone()));
    if !token.is_empty() {
        request.headers.push(("X-Consul-Token".into(), token.clone()));
    }
    let limits =
        Limits { deadline: Some(Instant::now() + REQUEST_TIMEOUT), received_bytes: Some(64 << 10) };
    let mut response = http_client::send(Socket::Plain(connect(endpoint)?), &request, limits)?;
    let text = io::read_to_string(response.body_mut().as_reader())?;
    Ok((response.status().as_u16(), text.trim().into()))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_token_that_does_not_exist_yet_is_retried() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Endpoint::Tcp(listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for (status, body) in [(403, ACL_NOT_FOUND), (200, "")] {
                let (mut stream, _) = listener.accept().unwrap();
                write!(
                    stream,
                    "HTTP/1.1 {status} \r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                )
                .unwrap();
                let _ = stream.read_to_end(&mut Vec::new());
            }
        });
        let server =
            Server { endpoint, admin_token: "admin".into(), unknown_token_at: OnceCell::new() };
        let definition = Definition { path: "/", token: "initial".into(), body: Value::Null };
        assert!(send(&server, definition.path, &definition, "registered"));
    }
}

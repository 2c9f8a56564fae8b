//! A cluster of `quorate serve` processes that listen on the loopback address and use TLS. The
//! processes end when the search exits.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use quorate_base::PAGE;
use quorate_pipeline::peer::DirKey;
use quorate_tls::Socket;
use quorate_wal::snapshot::Trailer;
use testkit::certificates::Authority;
use testkit::http::{self, Response};
use testkit::{Server, TempDir, TlsConfig};

use super::{Buffers, Cluster, Conn, INITIAL_NODES, Port, Settings};

/// The node that has no admin permissions configured, so its admin port requires the admin token.
/// The other nodes require the operator's certificate.
const TOKEN_AUTH_NODE: u8 = 1;

/// How long to wait for the cluster to start, or for all members to return snapshots at the same
/// index.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit for sending the remaining output of a closed connection. It also limits the time
/// to connect.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

pub struct ProcessCluster {
    servers: Vec<Server>,
    dir: TempDir,
    /// The TLS configuration of a client without a certificate. `operator_tls` has the operator's
    /// certificate, and `member_tls` has the certificate of the last initial member.
    pub anonymous_tls: TlsConfig,
    operator_tls: TlsConfig,
    member_tls: TlsConfig,
    started_at: Instant,
    links: BTreeMap<Conn, (Socket, Buffers)>,
    last_conn: Conn,
}

fn set_admin_permissions(server: &mut Server) {
    server
        .set("admin-viewers", "anybody")
        .set("admin-operators", "CN=operator")
        .set("admin-readers", "CN=operator");
}

/// Whether all output of a connection has been passed to the kernel.
fn is_output_sent(socket: &Socket, buffers: &Buffers) -> bool {
    let is_handshaking = matches!(socket, Socket::Tls(tls) if tls.0.is_handshaking());
    buffers.output.is_empty() && !socket.has_pending_output() && !is_handshaking
}

impl ProcessCluster {
    /// Starts the nodes in a new directory next to `program`, and waits until the membership lists
    /// the public key of each node.
    pub fn new(program: &Path, settings: &Settings) -> Result<ProcessCluster> {
        let program =
            program.canonicalize().with_context(|| format!("cannot find {}", program.display()))?;
        let dir = TempDir::new_in(program.parent().context("the program is not a file")?);
        fs::write(dir.join("peer.secret"), &settings.peer_secret)?;
        fs::write(dir.join("doors.toml"), &settings.doors_toml)?;
        settings.files.iter().try_for_each(|(name, text)| fs::write(dir.join(name), text))?;
        let authority = Authority::new(dir.path(), "authority");
        let issue_certificate = |id: u64| authority.issue_node(&format!("node-{id}"), id);
        let credentials: Vec<_> = (1..=INITIAL_NODES.into()).map(issue_certificate).collect();
        let mut servers = Server::cluster(dir.path(), INITIAL_NODES.into());
        for (server, credentials) in servers.iter_mut().zip(&credentials) {
            let program = program.clone();
            server.launcher = Box::new(move || Command::new(&program));
            for port in Port::ALL.into_iter().filter(|port| *port != Port::Peer) {
                server.listen(port.config_key());
            }
            server.set("config", "doors.toml").set("disk", "1G").set("peer-secret", "peer.secret");
            server.set_tls(credentials, &authority.ca).set("tls-client-auth", "optional");
            if server.id != u64::from(TOKEN_AUTH_NODE) {
                set_admin_permissions(server);
            }
            server.spawn();
        }
        let operator = authority.issue("operator", "/CN=operator", &["operator.quorate"], 10);
        let mut cluster = ProcessCluster {
            anonymous_tls: authority.client_config(None),
            operator_tls: authority.client_config(Some(&operator)),
            member_tls: authority.client_config(credentials.last()),
            servers,
            dir,
            started_at: Instant::now(),
            links: BTreeMap::new(),
            last_conn: 0,
        };
        cluster.retry("record the keys of its members", |cluster| {
            let status = cluster.request(2, "GET /status")?.json();
            status["members"]
                .as_array()?
                .iter()
                .all(|member| member["key"].is_string())
                .then_some(())
        })?;
        Ok(cluster)
    }

    fn server(&mut self, node: u8) -> &mut Server {
        &mut self.servers[usize::from(node) - 1]
    }

    pub fn address(&self, node: u8, port: Port) -> SocketAddr {
        self.servers[usize::from(node) - 1].address(port.config_key())
    }

    /// Keeps the data and the logs of a failed run, and adds their location to `error`.
    pub fn keep_files(&mut self, error: anyhow::Error) -> anyhow::Error {
        self.dir.keep();
        anyhow!("{error:#}\nThe data and the logs are in {}", self.dir.path().display())
    }

    /// Sends a request to the node's admin port as the operator. `call` is the method and the path,
    /// such as `GET /status`.
    fn request(&self, node: u8, call: &str) -> Option<Response> {
        http::request(self.address(node, Port::Admin), Some(&self.operator_tls), call, "", b"")
    }

    fn retry<T>(
        &mut self,
        description: &str,
        attempt: impl Fn(&ProcessCluster) -> Option<T>,
    ) -> Result<T> {
        let deadline = self.now() + TIMEOUT;
        while self.now() < deadline {
            if let Some(result) = attempt(self) {
                return Ok(result);
            }
            self.wait(Duration::from_millis(100))?;
        }
        Err(anyhow!("the cluster did not {description} within {TIMEOUT:?}"))
    }

    /// Reads from and writes to a connection's socket. Removes a closed connection once its output
    /// is sent or `LINGER_TIMEOUT` has passed.
    fn transfer(&mut self, conn: Conn) {
        let now = self.now();
        let Some((socket, buffers)) = self.links.get_mut(&conn) else { return };
        let is_fatal = |error: io::Error| error.kind() != ErrorKind::WouldBlock;
        // `read_to_end` keeps the bytes that it has read before an error.
        buffers.is_ended |= socket.read_to_end(&mut buffers.input).map_or_else(is_fatal, |_| true);
        while !buffers.output.is_empty()
            && let Ok(count @ 1..) = socket.write(&buffers.output)
        {
            buffers.output.drain(..count);
        }
        if buffers.closed_at.is_some_and(|closed_at| {
            is_output_sent(socket, buffers) || buffers.is_ended || now > closed_at + LINGER_TIMEOUT
        }) {
            self.links.remove(&conn);
        }
    }
}

impl Cluster for ProcessCluster {
    fn is_simulated(&self) -> bool {
        false
    }

    fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    fn wait(&mut self, duration: Duration) -> Result<()> {
        std::thread::sleep(duration);
        let is_busy = |(socket, buffers): &(Socket, Buffers)| {
            buffers.closed_at.is_some() || !is_output_sent(socket, buffers)
        };
        let busy_conns = self.links.iter().filter(|(_, link)| is_busy(link)).map(|(conn, _)| *conn);
        Vec::from_iter(busy_conns).into_iter().for_each(|conn| self.transfer(conn));
        self.servers.iter_mut().try_for_each(Server::check)
    }

    fn connect(&mut self, node: u8, port: Port) -> Conn {
        let tls = match port {
            Port::Zk | Port::Consul | Port::Dns => None,
            Port::Peer => Some(&self.member_tls),
            _ => Some(&self.anonymous_tls),
        };
        self.last_conn += 1;
        if let Ok(socket) = testkit::connect(self.address(node, port), tls, LINGER_TIMEOUT)
            && socket.stream().set_nonblocking(true).is_ok()
        {
            self.links.insert(self.last_conn, (socket, Buffers::default()));
        }
        self.last_conn
    }

    fn send(&mut self, conn: Conn, bytes: &[u8]) {
        if let Some((_, buffers)) = self.links.get_mut(&conn).filter(|_| !bytes.is_empty()) {
            buffers.output.extend_from_slice(bytes);
            self.transfer(conn);
        }
    }

    fn receive(&mut self, conn: Conn) -> Option<Vec<u8>> {
        self.transfer(conn);
        self.links.get_mut(&conn)?.1.take_input()
    }

    fn close(&mut self, conn: Conn) {
        let now = self.now();
        self.links.entry(conn).and_modify(|(_, buffers)| buffers.closed_at = Some(now));
        self.transfer(conn);
    }

    fn kill(&mut self, node: u8) {
        self.server(node).kill();
    }

    fn start(&mut self, node: u8) -> Result<()> {
        self.server(node).spawn();
        Ok(())
    }

    fn dir_key(&self, node: u8) -> Result<Arc<DirKey>> {
        let file = self.servers[usize::from(node) - 1].data.join("key");
        let seed = fs::read(&file).ok().and_then(|bytes| bytes.try_into().ok());
        Ok(Arc::new(DirKey::from_seed(
            &seed.with_context(|| format!("cannot read a key from {}", file.display()))?,
        )))
    }

    /// Uses snapshot hashes as digests, because equal states at the same index give equal
    /// snapshots.
    fn digests(&mut self, nodes: &[u8]) -> Result<Vec<u128>> {
        // `TOKEN_AUTH_NODE` does not let the operator download snapshots, so restart it with the
        // other nodes' permissions.
        self.kill(TOKEN_AUTH_NODE);
        set_admin_permissions(self.server(TOKEN_AUTH_NODE));
        self.start(TOKEN_AUTH_NODE)?;
        self.retry("reach the same index on all members", |cluster| {
            let fetch_trailer = |&node: &u8| {
                Trailer::decode(cluster.request(node, "GET /snapshot")?.body.last_chunk::<PAGE>()?)
                    .ok()?
            };
            let trailers: Vec<Trailer> = nodes.iter().map(fetch_trailer).collect::<Option<_>>()?;
            let is_same_index = trailers.iter().all(|trailer| trailer.index == trailers[0].index);
            is_same_index.then(|| trailers.iter().map(|trailer| trailer.data_hash).collect())
        })
    }
}

//! A cluster of `quorate serve` processes on loopback, with TLS. The processes end when this program ends.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::PAGE;
use quorate_journal::snapshot::Trailer;
use quorate_pipeline::peer::DirKey;
use quorate_tls::Socket;
use rustix::process::{Signal, set_parent_process_death_signal};
use rustls::ClientConfig;
use serde_json::Value;
use tempfile::TempDir;

use super::{Buffers, Cluster, Conn, INITIAL_NODES, Port, Settings, certificates};

/// This node has no admin permissions configured, so it requires its admin token. The other nodes require the operator's
/// certificate.
const TOKEN_AUTH_NODE: u8 = 1;

/// The time limit for the start of the cluster, and for a snapshot.
const TIMEOUT: Duration = Duration::from_secs(60);

const PERMISSIONS_TOML: &str =
    "admin-viewers = ['anybody']\nadmin-operators = ['CN=operator']\nadmin-readers = ['CN=operator']\n";

/// The time limit for sending the output of a closed connection.
const LINGER: Duration = Duration::from_secs(2);

const PORTS_PER_NODE: u16 = Port::ALL.len() as u16;

pub struct ProcessCluster {
    program: PathBuf,
    dir: TempDir,
    /// The port just below the nodes' ports. Keeping it bound reserves the range against concurrent searches.
    first_port: (u16, TcpListener),
    children: BTreeMap<u8, Child>,
    /// The client TLS configurations: without a certificate, with the operator's certificate, and with the last initial member's.
    pub anonymous_tls: Arc<ClientConfig>,
    operator_tls: Arc<ClientConfig>,
    member_tls: Arc<ClientConfig>,
    started_at: Instant,
    links: BTreeMap<Conn, (Socket, Buffers)>,
    last_conn: Conn,
}

/// Finds free ports below the range that the kernel assigns to clients.
fn reserve_ports() -> Option<(u16, TcpListener)> {
    let bind = |port| TcpListener::bind(("127.0.0.1", port)).ok();
    (30_000..32_700).step_by(50).find_map(|first| {
        let guard = bind(first)?;
        (1..=PORTS_PER_NODE * u16::from(INITIAL_NODES))
            .all(|offset| bind(first + offset).is_some())
            .then_some((first, guard))
    })
}

/// Whether all output of a connection has been passed to the kernel.
fn is_sent(socket: &Socket, buffers: &Buffers) -> bool {
    let is_handshaking = matches!(socket, Socket::Tls(tls) if tls.0.is_handshaking());
    buffers.output.is_empty() && !socket.has_pending_output() && !is_handshaking
}

impl ProcessCluster {
    /// Starts the nodes in a new directory next to `program`, and waits until the cluster has recorded their keys.
    pub fn new(program: &Path, settings: &Settings) -> Result<ProcessCluster> {
        ProcessCluster::bootstrap(program, settings)
            .with_context(|| format!("cannot start a cluster of {}", program.display()))
    }

    fn bootstrap(program: &Path, settings: &Settings) -> Result<ProcessCluster> {
        let program = program.canonicalize()?;
        let dir = TempDir::with_prefix_in("cluster-", program.parent().context("it is not a file")?)?;
        let file = |name: &str| dir.path().join(name);
        certificates::write(dir.path(), (1..=INITIAL_NODES).map(|id| format!("node-{id}")).chain(["operator".into()]))?;
        fs::write(file("peer.secret"), &settings.peer_secret)?;
        settings.files.iter().try_for_each(|(name, text)| fs::write(file(name), text))?;
        let tls_for = |name: &str| {
            let (certificate, key) = (file(&format!("{name}.pem")), file(&format!("{name}.key")));
            quorate_tls::client_config(&file("ca.pem"), Some((&certificate, &key)))
        };
        let mut cluster = ProcessCluster {
            anonymous_tls: quorate_tls::client_config(&file("ca.pem"), None)?,
            operator_tls: tls_for("operator")?,
            member_tls: tls_for(&format!("node-{INITIAL_NODES}"))?,
            first_port: reserve_ports().context("no ports between 30000 and 32700 are free")?,
            program,
            dir,
            children: BTreeMap::new(),
            started_at: Instant::now(),
            links: BTreeMap::new(),
            last_conn: 0,
        };
        for node in 1..=INITIAL_NODES {
            fs::write(cluster.file(node, ".toml"), cluster.configuration(node) + &settings.doors_toml)?;
            if !cluster.command("format", node)?.status()?.success() {
                bail!("cannot format node {node}:\n{}", cluster.log_tail(node));
            }
            cluster.start(node)?;
        }
        cluster.retry("record the keys of its members", |cluster| {
            let status = cluster.admin_json(2, "GET /status")?;
            status["members"].as_array()?.iter().all(|member| member["key"].is_string()).then_some(())
        })?;
        Ok(cluster)
    }

    fn configuration(&self, node: u8) -> String {
        let members: Vec<_> = (1..=INITIAL_NODES).map(|id| format!("{id}={}", self.address(id, Port::Peer))).collect();
        let mut text = format!(
            "node = {node}\ncluster = '{:032x}'\nmembers = {members:?}\ndata = 'node-{node}'\ndisk = '1G'\ncores = 1\n\
             pin = 'no'\npeer-secret = 'peer.secret'\ntls-ca = 'ca.pem'\ntls-cert = 'node-{node}.pem'\n\
             tls-key = 'node-{node}.key'\ntls-client-auth = 'optional'\n",
            std::process::id()
        );
        text.extend(Port::ALL.map(|port| format!("{} = '{}'\n", port.config_key(), self.address(node, port))));
        if node != TOKEN_AUTH_NODE {
            text += PERMISSIONS_TOML;
        }
        text
    }

    pub fn address(&self, node: u8, port: Port) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.first_port.0 + 1 + u16::from(node - 1) * PORTS_PER_NODE + port as u16))
    }

    /// Keeps the data and the logs of a failed run, and adds their location to its error.
    pub fn keep_files(&mut self, error: anyhow::Error) -> anyhow::Error {
        self.dir.disable_cleanup(true);
        anyhow!("{error:#}\nThe data and the logs are in {}", self.dir.path().display())
    }

    fn file(&self, node: u8, suffix: &str) -> PathBuf {
        self.dir.path().join(format!("node-{node}{suffix}"))
    }

    fn log_tail(&self, node: u8) -> String {
        let log = fs::read_to_string(self.file(node, ".log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(8)..].join("\n")
    }

    fn command(&self, subcommand: &str, node: u8) -> io::Result<Command> {
        let log = File::options().create(true).append(true).open(self.file(node, ".log"))?;
        let mut command = Command::new(&self.program);
        command.args([subcommand, "--config"]).arg(self.file(node, ".toml")).current_dir(self.dir.path());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // SAFETY: the closure makes one system call and does not allocate, so it may run between fork and exec.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        Ok(command)
    }

    fn dial(&self, node: u8, port: Port, tls: Option<&Arc<ClientConfig>>) -> io::Result<Socket> {
        let stream = TcpStream::connect_timeout(&self.address(node, port), LINGER)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT / 6))?;
        Socket::new(stream, "127.0.0.1", tls)
    }

    /// Sends a request to an admin port as the operator. Returns the body of the response.
    fn admin_json(&self, node: u8, request: &str) -> Option<Value> {
        let response = String::from_utf8(self.request(node, request)?).ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }

    fn request(&self, node: u8, request: &str) -> Option<Vec<u8>> {
        let mut socket = self.dial(node, Port::Admin, Some(&self.operator_tls)).ok()?;
        write!(socket, "{request} HTTP/1.1\r\nConnection: close\r\n\r\n").ok()?;
        let mut response = Vec::new();
        socket.read_to_end(&mut response).ok().map(|_| response)
    }

    fn retry<T>(&mut self, description: &str, attempt: impl Fn(&ProcessCluster) -> Option<T>) -> Result<T> {
        let deadline = self.now() + TIMEOUT;
        while self.now() < deadline {
            if let Some(result) = attempt(self) {
                return Ok(result);
            }
            self.wait(Duration::from_millis(100))?;
        }
        Err(anyhow!("the cluster did not {description} within {TIMEOUT:?}"))
    }

    /// Reads from and writes to a connection's socket. Removes a closed connection once its output is sent or `LINGER` has
    /// passed.
    fn pump(&mut self, conn: Conn) {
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
        if buffers.closed_at.is_some_and(|closed| is_sent(socket, buffers) || buffers.is_ended || now > closed + LINGER)
        {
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
        let busy =
            self.links.iter().filter(|(_, (socket, buffers))| buffers.closed_at.is_some() || !is_sent(socket, buffers));
        busy.map(|(conn, _)| *conn).collect::<Vec<_>>().into_iter().for_each(|conn| self.pump(conn));
        match self.children.iter_mut().find_map(|(node, child)| Some((*node, child.try_wait().ok()??))) {
            Some((node, status)) => Err(anyhow!("node {node} has ended ({status}):\n{}", self.log_tail(node))),
            None => Ok(()),
        }
    }

    fn connect(&mut self, node: u8, port: Port) -> Conn {
        let tls = match port {
            Port::Zk | Port::Consul | Port::Dns => None,
            Port::Peer => Some(&self.member_tls),
            _ => Some(&self.anonymous_tls),
        };
        self.last_conn += 1;
        if let Ok(socket) = self.dial(node, port, tls)
            && socket.stream().set_nonblocking(true).is_ok()
        {
            self.links.insert(self.last_conn, (socket, Buffers::default()));
        }
        self.last_conn
    }

    fn send(&mut self, conn: Conn, bytes: &[u8]) {
        if let Some((_, buffers)) = self.links.get_mut(&conn).filter(|_| !bytes.is_empty()) {
            buffers.output.extend_from_slice(bytes);
            self.pump(conn);
        }
    }

    fn receive(&mut self, conn: Conn) -> Option<Vec<u8>> {
        self.pump(conn);
        self.links.get_mut(&conn)?.1.take_input()
    }

    fn close(&mut self, conn: Conn) {
        let now = self.now();
        self.links.entry(conn).and_modify(|(_, buffers)| buffers.closed_at = Some(now));
        self.pump(conn);
    }

    fn kill(&mut self, node: u8) {
        if let Some(mut child) = self.children.remove(&node) {
            // Both calls fail only if the process has ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn start(&mut self, node: u8) -> Result<()> {
        let child = self.command("serve", node).and_then(|mut command| command.spawn());
        self.children.insert(node, child.with_context(|| format!("node {node} does not start"))?);
        Ok(())
    }

    fn dir_key(&self, node: u8) -> Result<Arc<DirKey>> {
        let file = self.file(node, "/key");
        let seed = fs::read(&file).ok().and_then(|bytes| bytes.try_into().ok());
        Ok(Arc::new(DirKey::from_seed(&seed.with_context(|| format!("cannot read a key from {}", file.display()))?)))
    }

    /// Uses snapshot hashes as digests, because equal states at the same index give equal snapshots.
    fn digests(&mut self, nodes: &[u8]) -> Result<Vec<u128>> {
        // `TOKEN_AUTH_NODE` denies the operator's downloads, so restart it with the same permissions as the other nodes.
        self.kill(TOKEN_AUTH_NODE);
        let configuration = self.configuration(TOKEN_AUTH_NODE) + PERMISSIONS_TOML;
        fs::write(self.file(TOKEN_AUTH_NODE, ".toml"), configuration)?;
        self.start(TOKEN_AUTH_NODE)?;
        self.retry("reach the same index on all members", |cluster| {
            let trailer =
                |&node: &u8| Trailer::decode(cluster.request(node, "GET /snapshot")?.last_chunk::<PAGE>()?).ok()?;
            let trailers: Vec<Trailer> = nodes.iter().map(trailer).collect::<Option<_>>()?;
            trailers
                .iter()
                .all(|trailer| trailer.index == trailers[0].index)
                .then(|| trailers.iter().map(|trailer| trailer.data_hash).collect())
        })
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        (1..=INITIAL_NODES).for_each(|node| self.kill(node));
    }
}

//! A cluster of `quorate serve` processes on loopback, with TLS. The processes end when this program ends.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_base::PAGE;
use quorate_base::planted::Bug;
use quorate_journal::snapshot::Trailer;
use quorate_pipeline::peer::DirKey;
use quorate_tls::Socket;
use rustix::process::{Signal, set_parent_process_death_signal};
use rustls::ClientConfig;
use serde_json::Value;
use tempfile::TempDir;

use super::{Buffers, Cluster, Conn, FOUNDERS, Port, Settings, certificates};

/// This node configures no admin rights, so it requires its admin token. The other nodes require the operator's certificate.
const OPEN_NODE: u8 = 1;

/// The time limit for the start of the cluster, and for a snapshot.
const TIMEOUT: Duration = Duration::from_secs(60);

const RIGHTS: &str = "may-see = ['anybody']\nmay-operate = ['CN=operator']\nmay-read-all = ['CN=operator']\n";

/// The time limit for sending the output of a closed connection.
const LINGER: Duration = Duration::from_secs(2);

const PORTS: u16 = Port::ALL.len() as u16;

pub struct Processes {
    program: PathBuf,
    bug: Option<Bug>,
    dir: TempDir,
    /// The ports of the nodes follow this one, which reserves them against other searches.
    first_port: (u16, TcpListener),
    children: BTreeMap<u8, Child>,
    /// The TLS configurations without a certificate, with the operator's, and with that of the last founder.
    pub anonymous: Arc<ClientConfig>,
    operator: Arc<ClientConfig>,
    founder: Arc<ClientConfig>,
    started: Instant,
    links: BTreeMap<Conn, (Socket, Buffers)>,
    serial: Conn,
}

/// Finds free ports below the range that the kernel assigns to clients.
fn reserve_ports() -> Option<(u16, TcpListener)> {
    let bind = |port| TcpListener::bind(("127.0.0.1", port)).ok();
    (30_000..32_700).step_by(50).find_map(|first| {
        let guard = bind(first)?;
        (1..=PORTS * u16::from(FOUNDERS)).all(|nth| bind(first + nth).is_some()).then_some((first, guard))
    })
}

/// Whether the kernel has all output of a connection.
fn is_sent(socket: &Socket, buffers: &Buffers) -> bool {
    let is_handshaking = matches!(socket, Socket::Tls(tls) if tls.0.is_handshaking());
    buffers.output.is_empty() && !socket.holds_back() && !is_handshaking
}

impl Processes {
    /// Starts the nodes in a new directory next to `program`, and waits until the cluster has recorded their keys.
    pub fn new(program: &Path, settings: &Settings, bug: Option<Bug>) -> Result<Processes, String> {
        Processes::found(program, settings, bug)
            .map_err(|why| format!("cannot start a cluster of {}: {why}", program.display()))
    }

    fn found(program: &Path, settings: &Settings, bug: Option<Bug>) -> Result<Processes, Box<dyn Error>> {
        let program = program.canonicalize()?;
        let dir = TempDir::with_prefix_in("cluster-", program.parent().ok_or("it is not a file")?)?;
        let file = |name: &str| dir.path().join(name);
        certificates::write(
            dir.path(),
            (1..=FOUNDERS).map(|id| format!("node-{id}")).chain(["operator".into()]),
        )?;
        fs::write(file("peer.secret"), &settings.peer_secret)?;
        settings.files.iter().try_for_each(|(name, text)| fs::write(file(name), text))?;
        let certified = |name: &str| {
            let (certificate, key) = (file(&format!("{name}.pem")), file(&format!("{name}.key")));
            quorate_tls::client(&file("ca.pem"), Some((&certificate, &key)))
        };
        let mut cluster = Processes {
            anonymous: quorate_tls::client(&file("ca.pem"), None)?,
            operator: certified("operator")?,
            founder: certified(&format!("node-{FOUNDERS}"))?,
            first_port: reserve_ports().ok_or("no ports between 30000 and 32700 are free")?,
            program,
            bug,
            dir,
            children: BTreeMap::new(),
            started: Instant::now(),
            links: BTreeMap::new(),
            serial: 0,
        };
        for node in 1..=FOUNDERS {
            fs::write(cluster.file(node, ".toml"), cluster.configuration(node) + &settings.doors)?;
            if !cluster.command("format", node)?.status()?.success() {
                return Err(cluster.log_tail(node).into());
            }
            cluster.start(node)?;
        }
        cluster.retry("record the keys of its members", |cluster| {
            let status = cluster.operate(2, "GET /status")?;
            status["members"].as_array()?.iter().all(|member| member["key"].is_string()).then_some(())
        })?;
        Ok(cluster)
    }

    fn configuration(&self, node: u8) -> String {
        let members: Vec<_> =
            (1..=FOUNDERS).map(|id| format!("{id}={}", self.address(id, Port::Peer))).collect();
        let mut text = format!(
            "node = {node}\ncluster = '{:032x}'\nmembers = {members:?}\ndata = 'node-{node}'\ndisk = '1G'\ncores = 1\n\
             pin = 'no'\npeer-secret = 'peer.secret'\ntls-ca = 'ca.pem'\ntls-cert = 'node-{node}.pem'\n\
             tls-key = 'node-{node}.key'\ntls-clients = 'optional'\n",
            std::process::id()
        );
        text.extend(Port::ALL.map(|port| format!("{} = '{}'\n", port.key(), self.address(node, port))));
        if node != OPEN_NODE {
            text += RIGHTS;
        }
        text
    }

    pub fn address(&self, node: u8, port: Port) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.first_port.0 + 1 + u16::from(node - 1) * PORTS + port as u16))
    }

    /// Keeps the data and the logs of a failed run, and adds their location to its error.
    pub fn keep_files(&mut self, why: String) -> String {
        self.dir.disable_cleanup(true);
        format!("{why}\nThe data and the logs are in {}", self.dir.path().display())
    }

    fn file(&self, node: u8, suffix: &str) -> PathBuf {
        self.dir.path().join(format!("node-{node}{suffix}"))
    }

    fn log_tail(&self, node: u8) -> String {
        let log = fs::read_to_string(self.file(node, ".log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(8)..].join("\n")
    }

    fn command(&self, verb: &str, node: u8) -> io::Result<Command> {
        let log = File::options().create(true).append(true).open(self.file(node, ".log"))?;
        let mut command = Command::new(&self.program);
        command.args([verb, "--config"]).arg(self.file(node, ".toml")).current_dir(self.dir.path());
        command.envs(self.bug.map(|bug| ("QUORATE_BUG", bug.name())));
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
    fn operate(&self, node: u8, request: &str) -> Option<Value> {
        let response = String::from_utf8(self.request(node, request)?).ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }

    fn request(&self, node: u8, request: &str) -> Option<Vec<u8>> {
        let mut socket = self.dial(node, Port::Admin, Some(&self.operator)).ok()?;
        write!(socket, "{request} HTTP/1.1\r\nConnection: close\r\n\r\n").ok()?;
        let mut response = Vec::new();
        socket.read_to_end(&mut response).ok().map(|_| response)
    }

    fn retry<T>(&mut self, what: &str, attempt: impl Fn(&Processes) -> Option<T>) -> Result<T, String> {
        let deadline = self.now() + TIMEOUT;
        while self.now() < deadline {
            if let Some(result) = attempt(self) {
                return Ok(result);
            }
            self.wait(Duration::from_millis(100))?;
        }
        Err(format!("the cluster did not {what} within {TIMEOUT:?}"))
    }

    /// Moves a connection's bytes in both directions, and removes the connection if the client is done with it.
    fn pump(&mut self, conn: Conn) {
        let now = self.now();
        let Some((socket, buffers)) = self.links.get_mut(&conn) else { return };
        let is_fatal = |why: io::Error| why.kind() != ErrorKind::WouldBlock;
        // `read_to_end` keeps the bytes that it has read before an error.
        buffers.is_ended |= socket.read_to_end(&mut buffers.input).map_or_else(is_fatal, |_| true);
        while !buffers.output.is_empty()
            && let Ok(count @ 1..) = socket.write(&buffers.output)
        {
            buffers.output.drain(..count);
        }
        if buffers
            .closed
            .is_some_and(|closed| is_sent(socket, buffers) || buffers.is_ended || now > closed + LINGER)
        {
            self.links.remove(&conn);
        }
    }
}

impl Cluster for Processes {
    fn is_simulated(&self) -> bool {
        false
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn wait(&mut self, span: Duration) -> Result<(), String> {
        std::thread::sleep(span);
        let busy = self
            .links
            .iter()
            .filter(|(_, (socket, buffers))| buffers.closed.is_some() || !is_sent(socket, buffers));
        busy.map(|(conn, _)| *conn).collect::<Vec<_>>().into_iter().for_each(|conn| self.pump(conn));
        match self.children.iter_mut().find_map(|(node, child)| Some((*node, child.try_wait().ok()??))) {
            Some((node, status)) => {
                Err(format!("node {node} has ended ({status}):\n{}", self.log_tail(node)))
            }
            None => Ok(()),
        }
    }

    fn connect(&mut self, node: u8, port: Port) -> Conn {
        let tls = match port {
            Port::Zk | Port::Consul | Port::Dns => None,
            Port::Peer => Some(&self.founder),
            _ => Some(&self.anonymous),
        };
        self.serial += 1;
        if let Ok(socket) = self.dial(node, port, tls)
            && socket.stream().set_nonblocking(true).is_ok()
        {
            self.links.insert(self.serial, (socket, Buffers::default()));
        }
        self.serial
    }

    fn send(&mut self, conn: Conn, bytes: &[u8]) {
        if let Some((_, buffers)) = self.links.get_mut(&conn).filter(|_| !bytes.is_empty()) {
            buffers.output.extend_from_slice(bytes);
            self.pump(conn);
        }
    }

    fn receive(&mut self, conn: Conn) -> Option<Vec<u8>> {
        self.pump(conn);
        self.links.get_mut(&conn)?.1.take()
    }

    fn close(&mut self, conn: Conn) {
        let now = self.now();
        self.links.entry(conn).and_modify(|(_, buffers)| buffers.closed = Some(now));
        self.pump(conn);
    }

    fn kill(&mut self, node: u8) {
        if let Some(mut child) = self.children.remove(&node) {
            // Both calls fail only if the process has ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn start(&mut self, node: u8) -> Result<(), String> {
        let child = self.command("serve", node).and_then(|mut command| command.spawn());
        self.children.insert(node, child.map_err(|why| format!("node {node} does not start: {why}"))?);
        Ok(())
    }

    fn key(&self, node: u8) -> Result<Arc<DirKey>, String> {
        let file = self.file(node, "/key");
        let seed = fs::read(&file).ok().and_then(|bytes| bytes.try_into().ok());
        Ok(Arc::new(DirKey::from_seed(&seed.ok_or(format!("cannot read a key from {}", file.display()))?)))
    }

    /// Equal states at the same index give equal snapshots.
    fn digests(&mut self, nodes: &[u8]) -> Result<Vec<u128>, String> {
        // The open node denies the operator's downloads. This function restarts it with the rights that the other nodes grant.
        self.kill(OPEN_NODE);
        let configuration = self.configuration(OPEN_NODE) + RIGHTS;
        fs::write(self.file(OPEN_NODE, ".toml"), configuration).map_err(|why| why.to_string())?;
        self.start(OPEN_NODE)?;
        self.retry("reach the same index on all members", |cluster| {
            let trailer = |&node: &u8| {
                Trailer::decode(cluster.request(node, "GET /snapshot")?.last_chunk::<PAGE>()?).ok()?
            };
            let all: Vec<Trailer> = nodes.iter().map(trailer).collect::<Option<_>>()?;
            all.iter().all(|one| one.index == all[0].index).then(|| all.iter().map(|one| one.data).collect())
        })
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        (1..=FOUNDERS).for_each(|node| self.kill(node));
    }
}

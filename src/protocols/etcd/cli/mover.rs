//! The thread that runs the mover during a live move. It also owns the mover's connections to etcd
//! and its temporary file.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use quorate_base::channel::ChannelWaker;
use quorate_base::keys::{ConfigError, config_error};
use quorate_base::{Nanos, host_of};
use quorate_checkpoint::DiskReservation;
use quorate_checkpoint::volume::VolumeStats;
use quorate_etcd::exchange::MoverChannels;
use quorate_etcd::mover::{Endpoint, IoRequest, LinkId, Mailbox, Mover, Services, Spool};
use quorate_tls::{self as tls, Socket, TlsError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConfig;

use crate::config::MoveConfig;
use crate::dir::usage::TEMP_FILE_BYTES;
use crate::{LoopWaker, clock, random, threads};

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of bytes read from one connection in a turn.
const READ_BYTES_MAX: usize = 1 << 20;
/// A connection with this much unsent output is not read, because each ping would add a response.
const UNSENT_BYTES_MAX: usize = 32 << 20;

/// The parts of the mover that are created before the node's event loops start.
pub struct PreparedMover {
    pub channels: Arc<MoverChannels>,
    pub mailbox: Arc<Mailbox>,
    waker: Arc<LoopWaker>,
    config: MoveConfig,
    user: Option<(String, String)>,
}

impl MoveConfig {
    /// Returns the paths of the CA certificate and of the optional client certificate and key.
    pub fn tls_files(&self) -> Option<(&Path, Option<(&Path, &Path)>)> {
        let (ca, client_cert) = self.tls.as_ref()?;
        Some((ca, client_cert.as_ref().map(|(cert, key)| (cert.as_path(), key.as_path()))))
    }

    /// Builds the TLS configuration for a connection to the source cluster, or returns `None` if
    /// TLS is not configured. Reads the files on every call, so that renewed certificates take
    /// effect.
    fn tls_config(&self, is_grpc: bool) -> Result<Option<Arc<ClientConfig>>, TlsError> {
        let Some((ca, client_cert)) = self.tls_files() else { return Ok(None) };
        let mut config = Arc::unwrap_or_clone(tls::client_config(ca, client_cert)?);
        config.alpn_protocols = vec![if is_grpc { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
        Ok(Some(Arc::new(config)))
    }
}

/// Reads a file that contains `NAME:PASSWORD`.
pub fn read_user(file: &Path) -> Result<(String, String), ConfigError> {
    let user_error = |reason| config_error("move-user", reason);
    let text = std::fs::read_to_string(file)
        .map_err(|error| user_error(format!("{}: {error}", file.display())))?;
    let user = text.trim_end_matches(['\r', '\n']).split_once(':');
    user.map(|(name, password)| (name.into(), password.into())).ok_or_else(|| {
        user_error(format!(
            "{} must hold NAME:PASSWORD of a user with the role root",
            file.display()
        ))
    })
}

impl PreparedMover {
    pub fn new(
        config: &MoveConfig,
        edge_count: usize,
        waker: Arc<LoopWaker>,
    ) -> Result<PreparedMover, ConfigError> {
        config.tls_config(true).map_err(|error| config_error("move-tls-ca", error.to_string()))?;
        let user = config.user_file.as_deref().map(read_user).transpose()?;
        let wake_fn = |waker: Arc<LoopWaker>| move || waker.wake();
        let channels = Arc::new(MoverChannels::new(edge_count, wake_fn(waker.clone())));
        let mailbox = Arc::new(Mailbox::new(wake_fn(waker.clone())));
        Ok(PreparedMover { channels, mailbox, waker, config: config.clone(), user })
    }

    /// Starts the mover thread, which runs until the process exits.
    pub fn start(
        self,
        data_dir: PathBuf,
        volume: Arc<VolumeStats>,
        edge_wakers: Vec<Arc<LoopWaker>>,
    ) -> io::Result<()> {
        let run = move || {
            let create_spool = Box::new(move || {
                Ok(Box::new(LimitedFile {
                    file: TempFile::new(&data_dir)?,
                    reservation: DiskReservation::new(volume.clone()),
                }) as Box<dyn Spool>)
            });
            let services = Services { user: self.user.clone(), random, create_spool };
            let mover = Mover::new(
                self.config.source.clone(),
                services,
                self.channels.clone(),
                self.mailbox.clone(),
            );
            Driver {
                mover,
                resources: self,
                edge_wakers,
                links: BTreeMap::new(),
                dial_results: mpsc::channel(),
            }
            .run();
        };
        threads::spawn("mover", run).map(drop)
    }
}

/// An unnamed file (`O_TMPFILE`) and its length. The file is deleted when it is closed or the
/// process exits.
pub struct TempFile(File, u64);

impl TempFile {
    pub fn new(dir: &Path) -> io::Result<TempFile> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .mode(0o600)
            .custom_flags(libc::O_TMPFILE)
            .open(dir)?;
        Ok(TempFile(file, 0))
    }
}

impl quorate_etcd::bolt::Source for TempFile {
    fn length(&self) -> u64 {
        self.1
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }
}

impl Spool for TempFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes).map(|()| self.1 += bytes.len() as u64)
    }
}

/// A temporary file that counts towards `--disk`.
struct LimitedFile {
    file: TempFile,
    reservation: DiskReservation,
}

impl quorate_etcd::bolt::Source for LimitedFile {
    fn length(&self) -> u64 {
        self.file.length()
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, buf)
    }
}

impl Spool for LimitedFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len = bytes.len() as u64;
        if len > 0 && !self.reservation.try_grow(len) {
            return Err(io::Error::other(
                "it does not fit; raise --disk, or defragment the source cluster",
            ));
        }
        TEMP_FILE_BYTES.fetch_add(len, Ordering::Relaxed);
        self.file.append(bytes)
    }
}

impl Drop for LimitedFile {
    fn drop(&mut self) {
        TEMP_FILE_BYTES.fetch_sub(self.reservation.bytes(), Ordering::Relaxed);
    }
}

/// A connection to a server of the source cluster.
#[derive(Default)]
struct Link {
    /// The socket, or `None` while connecting.
    socket: Option<Socket>,
    output: Vec<u8>,
    /// Whether more input may be ready. TLS can buffer input that `poll` does not report.
    may_have_input: bool,
}

type DialResult = (LinkId, io::Result<Socket>);

/// Runs the mover's turns, and performs the I/O that the mover requests.
struct Driver {
    mover: Mover,
    resources: PreparedMover,
    edge_wakers: Vec<Arc<LoopWaker>>,
    links: BTreeMap<LinkId, Link>,
    dial_results: (mpsc::Sender<DialResult>, mpsc::Receiver<DialResult>),
}

impl Driver {
    fn run(mut self) {
        let mut buffer = vec![0; 256 << 10];
        loop {
            self.resources.waker.mark_awake();
            while let Ok((id, result)) = self.dial_results.1.try_recv() {
                match (result, self.links.get_mut(&id)) {
                    (Ok(socket), Some(link)) => link.socket = Some(socket),
                    (Err(error), Some(_)) => self.close_link(id, &error.to_string()),
                    (_, None) => {}
                }
            }
            let (requests, deadline) = self.mover.turn(clock::now(), clock::wall_ms());
            for (edge_index, waker) in (0..).zip(&self.edge_wakers) {
                if self.resources.channels.has_messages(edge_index) {
                    waker.wake();
                }
            }
            requests.into_iter().for_each(|request| self.execute(request));
            let failures =
                self.links.iter_mut().filter_map(|(id, link)| Some((*id, link.write().err()?)));
            let failures: Vec<_> = failures.collect();
            failures.iter().for_each(|(id, error)| self.close_link(*id, &error.to_string()));
            for id in self.wait(if failures.is_empty() { deadline } else { Nanos(0) }) {
                if let Err(error) = self.read(id, &mut buffer) {
                    self.close_link(id, &error.to_string());
                }
            }
        }
    }

    fn close_link(&mut self, id: LinkId, reason: &str) {
        self.links.remove(&id);
        self.mover.on_closed(id, reason);
    }

    fn execute(&mut self, request: IoRequest) {
        match request {
            IoRequest::Send { link, bytes } => {
                self.links.get_mut(&link).into_iter().for_each(|link| link.output.extend(&bytes))
            }
            IoRequest::Close { link } => drop(self.links.remove(&link)),
            IoRequest::Dial { link, server, is_grpc } => {
                self.links.insert(link, Link::default());
                let config = self.resources.config.clone();
                let waker = self.resources.waker.clone();
                let sender = self.dial_results.0.clone();
                // Dial on a separate thread, because name resolution blocks.
                let dial = move || {
                    let _ = sender
                        .send((link, connect(&config, &config.source.servers[server], is_grpc)));
                    waker.wake();
                };
                if let Err(error) = threads::spawn("dial", dial) {
                    let _ = self.dial_results.0.send((link, Err(error)));
                }
            }
        }
    }

    /// Sleeps until the deadline passes, the waker fires or a connection is ready. Returns the
    /// connections that may have input.
    fn wait(&self, deadline: Nanos) -> Vec<LinkId> {
        let waker = &self.resources.waker;
        let mut ids = Vec::new();
        let mut fds = vec![PollFd::from_borrowed_fd(waker.as_fd(), PollFlags::IN)];
        let mut has_buffered_input = false;
        for (id, link) in &self.links {
            let Some(socket) = &link.socket else { continue };
            let mut flags = PollFlags::empty();
            flags.set(
                PollFlags::IN,
                self.mover.wants_input(*id) && link.output.len() < UNSENT_BYTES_MAX,
            );
            let can_send = !link.output.is_empty() && !socket.is_handshaking();
            flags.set(PollFlags::OUT, socket.has_pending_output() || can_send);
            if !flags.is_empty() {
                let is_ready = link.may_have_input && flags.contains(PollFlags::IN);
                has_buffered_input |= is_ready;
                ids.push((*id, is_ready));
                fds.push(PollFd::new(socket.stream(), flags));
            }
        }
        let timeout_ns = if !has_buffered_input && waker.try_sleep() {
            deadline.since(clock::now()).0.min(1_000_000_000)
        } else {
            0
        };
        let timeout = Timespec {
            tv_sec: (timeout_ns / 1_000_000_000) as i64,
            tv_nsec: (timeout_ns % 1_000_000_000) as i64,
        };
        let _ = poll(&mut fds, Some(&timeout)); // An interrupted call only starts a turn early.
        if !fds[0].revents().is_empty() {
            let _ = rustix::io::read(waker.as_fd(), &mut [0; 8]);
        }
        let has_input = |fd: &PollFd<'_>| !(fd.revents() - PollFlags::OUT).is_empty();
        let link_fds = ids.into_iter().zip(&fds[1..]);
        link_fds
            .filter_map(|((id, is_ready), fd)| (is_ready || has_input(fd)).then_some(id))
            .collect()
    }

    fn read(&mut self, id: LinkId, buffer: &mut [u8]) -> io::Result<()> {
        let Some(Link { socket: Some(socket), may_have_input, .. }) = self.links.get_mut(&id)
        else {
            return Ok(());
        };
        let mut total_bytes = 0;
        *may_have_input = true;
        while total_bytes < READ_BYTES_MAX && *may_have_input {
            match socket.read(buffer) {
                Ok(0) => return Err(io::Error::other("it has closed the connection")),
                Ok(count) => {
                    total_bytes += count;
                    self.mover.on_bytes(clock::now(), id, &buffer[..count]);
                    *may_have_input = count == buffer.len() || matches!(socket, Socket::Tls(_));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => *may_have_input = false,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Link {
    fn write(&mut self) -> io::Result<()> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        let mut result = socket.flush_tls();
        while result.is_ok() && !self.output.is_empty() && !socket.is_handshaking() {
            result = socket.write(&self.output).map(|count| drop(self.output.drain(..count)));
        }
        result.or_else(
            |error| if error.kind() == ErrorKind::WouldBlock { Ok(()) } else { Err(error) },
        )
    }
}

fn connect(config: &MoveConfig, server: &Endpoint, is_grpc: bool) -> io::Result<Socket> {
    let tls =
        if server.is_tls { config.tls_config(is_grpc).map_err(io::Error::other)? } else { None };
    let stream = crate::connect_any(&*server.address, DIAL_TIMEOUT)?;
    stream.set_nonblocking(true)?;
    Socket::new(stream, host_of(&server.address), tls.as_ref())
}

//! The thread that runs the mover during a live move. It also owns the mover's connections to etcd
//! and its temporary file.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use quorate_base::channel::ChannelWaker;
use quorate_base::keys::{ConfigError, config_error};
use quorate_base::meter::{CancelFlag, Meter};
use quorate_base::{Nanos, host_of};
use quorate_checkpoint::DiskReservation;
use quorate_etcd::Etcd;
use quorate_etcd::exchange::MoverChannels;
use quorate_etcd::mover::MoveConfig;
use quorate_etcd::mover::{Endpoint, IoRequest, LinkId, Mailbox, Mover, Services, Spool};
use quorate_runtime::{self as runtime, LoopWaker, TEMP_FILE_BYTES};
use quorate_server::{HelperThread, NodeSetup, StartError};
use quorate_tls::{self as tls, Socket, TlsError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConfig;

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of bytes read from one connection in a turn.
const READ_BYTES_MAX: usize = 1 << 20;
/// A connection with this much unsent output is not read, because each ping would add a response.
const UNSENT_BYTES_MAX: usize = 32 << 20;

/// Connects the mover to the etcd door and adds its thread, if the node is configured for a move.
/// Returns the mailbox for the operator's commands.
pub fn set_up(node: &mut NodeSetup<'_>) -> Result<Option<Arc<Mailbox>>, StartError> {
    let door_config = node.configs.get_mut::<Etcd>();
    let Some(mut config) = door_config.move_config.clone() else { return Ok(None) };
    config.source.forward_budget = node.host.forward_budget.clone();

    let waker = LoopWaker::new().map_err(StartError::Thread)?;
    tls_config(&config, true).map_err(|error| config_error("move-tls-ca", error.to_string()))?;
    let user = config.user_file.as_deref().map(read_user).transpose()?;

    let wake_fn = |waker: Arc<LoopWaker>| move || waker.wake();
    let channels = Arc::new(MoverChannels::new(node.edge_wakers.len(), wake_fn(waker.clone())));
    let mailbox = Arc::new(Mailbox::new(wake_fn(waker.clone())));
    door_config.mover = Some(channels.clone());

    let data_dir = node.data_dir.to_owned();
    let volume = node.volume.clone();
    let create_spool = move || -> io::Result<Box<dyn Spool>> {
        let file = TempFile::new(&data_dir)?;
        Ok(Box::new(LimitedFile { file, reservation: DiskReservation::new(volume.clone()) }))
    };

    let edge_wakers = node.edge_wakers.to_vec();
    let mover_mailbox = mailbox.clone();
    let run = move || {
        let create_spool = Box::new(create_spool);
        let new_meter = || Meter::for_job(usize::MAX, CancelFlag::default());
        let services = Services { user, random: runtime::random, new_meter, create_spool };
        let mover = Mover::new(config.source.clone(), services, channels.clone(), mover_mailbox);
        let (dial_sender, dial_results) = mpsc::channel();
        let links = BTreeMap::new();
        Driver { mover, config, channels, waker, edge_wakers, links, dial_sender, dial_results }
            .run();
    };
    node.threads.push(HelperThread { name: "mover", run: Box::new(run) });
    Ok(Some(mailbox))
}

/// Builds the TLS configuration for a connection to the source cluster, or returns `None` if TLS is
/// not configured. Reads the files on every call, so that renewed certificates take effect.
fn tls_config(config: &MoveConfig, is_grpc: bool) -> Result<Option<Arc<ClientConfig>>, TlsError> {
    let Some((ca, client_cert)) = config.tls_files() else { return Ok(None) };
    let mut config = Arc::unwrap_or_clone(tls::client_config(ca, client_cert)?);
    config.alpn_protocols = vec![if is_grpc { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
    Ok(Some(Arc::new(config)))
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

/// An unnamed file (`O_TMPFILE`), which is deleted when it is closed or the process exits.
pub struct TempFile {
    file: File,
    length: u64,
}

impl TempFile {
    pub fn new(dir: &Path) -> io::Result<TempFile> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .mode(0o600)
            .custom_flags(libc::O_TMPFILE)
            .open(dir)?;
        Ok(TempFile { file, length: 0 })
    }
}

impl quorate_etcd::bolt::Source for TempFile {
    fn length(&self) -> u64 {
        self.length
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }
}

impl Spool for TempFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes).map(|()| self.length += bytes.len() as u64)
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
    config: MoveConfig,
    channels: Arc<MoverChannels>,
    waker: Arc<LoopWaker>,
    edge_wakers: Vec<Arc<LoopWaker>>,
    links: BTreeMap<LinkId, Link>,
    dial_sender: mpsc::Sender<DialResult>,
    dial_results: mpsc::Receiver<DialResult>,
}

impl Driver {
    fn run(mut self) {
        let mut buffer = vec![0; 256 << 10];
        loop {
            self.waker.mark_awake();
            while let Ok((id, result)) = self.dial_results.try_recv() {
                match (result, self.links.get_mut(&id)) {
                    (Ok(socket), Some(link)) => link.socket = Some(socket),
                    (Err(error), Some(_)) => self.close_link(id, &error.to_string()),
                    (_, None) => {}
                }
            }

            let (requests, deadline) = self.mover.turn(runtime::now(), runtime::wall_ms());
            for (edge_index, waker) in (0..).zip(&self.edge_wakers) {
                if self.channels.has_messages(edge_index) {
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
                let config = self.config.clone();
                let waker = self.waker.clone();
                let sender = self.dial_sender.clone();

                // Dial on a separate thread, because name resolution blocks.
                let dial = move || {
                    let _ = sender
                        .send((link, connect(&config, &config.source.servers[server], is_grpc)));
                    waker.wake();
                };
                if let Err(error) = runtime::spawn("dial", dial) {
                    let _ = self.dial_sender.send((link, Err(error)));
                }
            }
        }
    }

    /// Sleeps until the deadline passes, the waker fires or a connection is ready. Returns the
    /// connections that may have input.
    fn wait(&self, deadline: Nanos) -> Vec<LinkId> {
        let waker = &self.waker;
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
            deadline.since(runtime::now()).0.min(1_000_000_000)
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
                    self.mover.on_bytes(runtime::now(), id, &buffer[..count]);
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
        if server.is_tls { tls_config(config, is_grpc).map_err(io::Error::other)? } else { None };
    let stream = runtime::connect_any(&*server.address, DIAL_TIMEOUT)?;
    stream.set_nonblocking(true)?;
    Socket::new(stream, host_of(&server.address), tls.as_ref())
}

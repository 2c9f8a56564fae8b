//! The mover's thread: its connections to the old system, and its temporary file.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use quorate_base::keys::{BadConfig, bad};
use quorate_base::{Nanos, host_of};
use quorate_doors::exchange::Exchange;
use quorate_mover::{self as mover, Desk, LinkId, Mover, Request, Server, Services, Spool};
use quorate_pipeline::lane::Bell;
use quorate_tls::{self as tls, Socket};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConfig;

use crate::{Doorbell, clock, random};

const DIAL_PATIENCE: Duration = Duration::from_secs(2);
/// The most bytes that are read from one connection in a turn.
const READ_MAX: usize = 1 << 20;

/// The checked keys of a move.
#[derive(Clone, Debug)]
pub struct Keys {
    pub old: mover::Config,
    pub user: Option<PathBuf>,
    /// The authority, and the client's certificate and key.
    pub tls: Option<(PathBuf, Option<(PathBuf, PathBuf)>)>,
}

/// The parts of a mover that exist before its node's loops do.
pub struct Prepared {
    pub exchange: Arc<Exchange>,
    pub desk: Arc<Desk>,
    bell: Arc<Doorbell>,
    keys: Keys,
    user: Option<(String, String)>,
}

impl Keys {
    /// Reads the files again for each connection, so that renewed certificates take effect.
    fn client(&self, is_grpc: bool) -> Result<Option<Arc<ClientConfig>>, String> {
        let Some((ca, own)) = &self.tls else { return Ok(None) };
        let own = own.as_ref().map(|(cert, key)| (cert.as_path(), key.as_path()));
        let mut config = Arc::unwrap_or_clone(tls::client(ca, own).map_err(|why| why.to_string())?);
        config.alpn_protocols = vec![if is_grpc { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
        Ok(Some(Arc::new(config)))
    }
}

/// Reads a file with `NAME:PASSWORD`.
pub fn read_user(file: &Path) -> Result<(String, String), String> {
    let text = std::fs::read_to_string(file).map_err(|why| format!("{}: {why}", file.display()))?;
    let user = text.trim_end_matches(['\r', '\n']).split_once(':');
    user.map(|(name, password)| (name.into(), password.into()))
        .ok_or_else(|| format!("{} must hold NAME:PASSWORD of a user with the role root", file.display()))
}

impl Prepared {
    pub fn new(keys: &Keys, lanes: usize, bell: Arc<Doorbell>) -> Result<Prepared, BadConfig> {
        keys.client(true).map_err(|why| bad("move-tls-ca", why))?;
        let user = keys.user.as_deref().map(read_user).transpose().map_err(|why| bad("move-user", why))?;
        let ring = |bell: Arc<Doorbell>| move || bell.ring();
        let (exchange, desk) = (Exchange::new(lanes, ring(bell.clone())), Desk::new(ring(bell.clone())));
        Ok(Prepared { exchange: Arc::new(exchange), desk: Arc::new(desk), bell, keys: keys.clone(), user })
    }

    /// Starts the thread, which runs until the process ends. `lanes` are the bells of the edges.
    pub fn start(self, data: PathBuf, lanes: Vec<Arc<Doorbell>>) -> io::Result<()> {
        let body = move || {
            let spool = Box::new(move || Ok(Box::new(Temporary::new(&data)?) as Box<dyn Spool>));
            let services = Services { user: self.user.clone(), random, spool };
            let mover = Mover::new(self.keys.old.clone(), services, self.exchange.clone(), self.desk.clone());
            Driver { mover, shared: self, lanes, links: BTreeMap::new(), dialled: mpsc::channel() }.run();
        };
        std::thread::Builder::new().name("mover".into()).spawn(body).map(drop)
    }
}

/// A file without a name, which disappears with its process.
pub struct Temporary(File, u64);

impl Temporary {
    pub fn new(dir: &Path) -> io::Result<Temporary> {
        let file =
            OpenOptions::new().read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(dir)?;
        Ok(Temporary(file, 0))
    }
}

impl quorate_bolt::Source for Temporary {
    fn length(&self) -> u64 {
        self.1
    }

    fn read(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(into, offset)
    }
}

impl Spool for Temporary {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes).map(|()| self.1 += bytes.len() as u64)
    }
}

#[derive(Default)]
struct Link {
    /// `None` while the connection is being made.
    socket: Option<Socket>,
    out: Vec<u8>,
    /// TLS may hold input that `poll` does not show.
    may_have_more: bool,
}

type Dialled = (LinkId, Result<Socket, String>);

struct Driver {
    mover: Mover,
    shared: Prepared,
    lanes: Vec<Arc<Doorbell>>,
    links: BTreeMap<LinkId, Link>,
    dialled: (mpsc::Sender<Dialled>, mpsc::Receiver<Dialled>),
}

impl Driver {
    fn run(mut self) {
        let mut buffer = vec![0; 256 << 10];
        loop {
            self.shared.bell.wake();
            while let Ok((id, result)) = self.dialled.1.try_recv() {
                match (result, self.links.get_mut(&id)) {
                    (Ok(socket), Some(link)) => link.socket = Some(socket),
                    (Err(why), Some(_)) => self.end(id, &why),
                    (_, None) => {}
                }
            }
            let (requests, deadline) = self.mover.turn(clock::now(), clock::wall_ms());
            for (lane, bell) in (0..).zip(&self.lanes) {
                if self.shared.exchange.has_mail(lane) {
                    bell.ring();
                }
            }
            requests.into_iter().for_each(|request| self.carry_out(request));
            let failed = self.links.iter_mut().filter_map(|(id, link)| Some((*id, link.write().err()?)));
            let failed: Vec<_> = failed.collect();
            failed.iter().for_each(|(id, why)| self.end(*id, &why.to_string()));
            for id in self.wait(if failed.is_empty() { deadline } else { Nanos(0) }) {
                if let Err(why) = self.read(id, &mut buffer) {
                    self.end(id, &why.to_string());
                }
            }
        }
    }

    fn end(&mut self, id: LinkId, why: &str) {
        self.links.remove(&id);
        self.mover.on_ended(id, why);
    }

    fn carry_out(&mut self, request: Request) {
        match request {
            Request::Send { link, bytes } => {
                self.links.get_mut(&link).into_iter().for_each(|link| link.out.extend(&bytes))
            }
            Request::Close { link } => drop(self.links.remove(&link)),
            Request::Dial { link, server, is_grpc } => {
                self.links.insert(link, Link::default());
                let (keys, bell, done) =
                    (self.shared.keys.clone(), self.shared.bell.clone(), self.dialled.0.clone());
                // Resolving a name blocks.
                let dial = move || {
                    let _ = done.send((link, connect(&keys, &keys.old.servers[server], is_grpc)));
                    bell.ring();
                };
                if let Err(why) = std::thread::Builder::new().name("dial".into()).spawn(dial) {
                    let _ = self.dialled.0.send((link, Err(why.to_string())));
                }
            }
        }
    }

    /// Sleeps until the deadline, the bell or a connection. Returns the connections that may have input.
    fn wait(&self, deadline: Nanos) -> Vec<LinkId> {
        let bell = &self.shared.bell;
        let (mut ids, mut fds) = (Vec::new(), vec![PollFd::from_borrowed_fd(bell.as_fd(), PollFlags::IN)]);
        let mut has_more = false;
        for (id, link) in &self.links {
            let Some(socket) = &link.socket else { continue };
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::IN, self.mover.wants_input(*id));
            flags
                .set(PollFlags::OUT, socket.holds_back() || !link.out.is_empty() && !socket.is_handshaking());
            if !flags.is_empty() {
                let is_ready = link.may_have_more && flags.contains(PollFlags::IN);
                has_more |= is_ready;
                ids.push((*id, is_ready));
                fds.push(PollFd::new(socket.stream(), flags));
            }
        }
        let span =
            if !has_more && bell.sleep() { deadline.since(clock::now()).0.min(1_000_000_000) } else { 0 };
        let timeout =
            Timespec { tv_sec: (span / 1_000_000_000) as i64, tv_nsec: (span % 1_000_000_000) as i64 };
        let _ = poll(&mut fds, Some(&timeout)); // An interrupted call only starts a turn early.
        if !fds[0].revents().is_empty() {
            let _ = rustix::io::read(bell.as_fd(), &mut [0; 8]);
        }
        let has_input = |fd: &PollFd<'_>| !(fd.revents() - PollFlags::OUT).is_empty();
        ids.into_iter()
            .zip(&fds[1..])
            .filter(|((_, is_ready), fd)| *is_ready || has_input(fd))
            .map(|((id, _), _)| id)
            .collect()
    }

    fn read(&mut self, id: LinkId, buffer: &mut [u8]) -> io::Result<()> {
        let Some(Link { socket: Some(socket), may_have_more, .. }) = self.links.get_mut(&id) else {
            return Ok(());
        };
        let mut total = 0;
        *may_have_more = true;
        while total < READ_MAX && *may_have_more {
            match socket.read(buffer) {
                Ok(0) => return Err(io::Error::other("it has closed the connection")),
                Ok(count) => {
                    total += count;
                    self.mover.on_bytes(clock::now(), id, &buffer[..count]);
                    *may_have_more = count == buffer.len() || matches!(socket, Socket::Tls(_));
                }
                Err(why) if why.kind() == ErrorKind::WouldBlock => *may_have_more = false,
                Err(why) => return Err(why),
            }
        }
        Ok(())
    }
}

impl Link {
    fn write(&mut self) -> io::Result<()> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        let mut result = socket.push();
        while result.is_ok() && !self.out.is_empty() && !socket.is_handshaking() {
            result = socket.write(&self.out).map(|count| drop(self.out.drain(..count)));
        }
        result.or_else(|why| if why.kind() == ErrorKind::WouldBlock { Ok(()) } else { Err(why) })
    }
}

fn connect(keys: &Keys, server: &Server, is_grpc: bool) -> Result<Socket, String> {
    let tls = if server.is_tls { keys.client(is_grpc)? } else { None };
    let open = || {
        let mut result = Err(io::Error::other("its name has no address"));
        for at in server.address.to_socket_addrs()? {
            result = result.or_else(|_| TcpStream::connect_timeout(&at, DIAL_PATIENCE));
        }
        let stream = result?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Socket::new(stream, host_of(&server.address), tls.as_ref())
    };
    open().map_err(|why| why.to_string())
}

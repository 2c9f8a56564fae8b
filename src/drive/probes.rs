//! Probes of other hosts. Each takes a thread while it runs: it waits most of the time, and loops must not wait with it.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use quorate_doors::probe::{Cancel, Event, Place, Probe, RUNNING_MAX, Reach, Step, Tls};
use quorate_tls::{self as tls, Socket};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, Shutdown, SocketFlags, SocketType};
use rustls::ClientConfig;

const STACK: usize = 256 << 10;
/// The limit on the output read from a program.
const OUTPUT_MAX: u64 = 64 << 10;

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Probe>,
    threads: usize,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue { waiting: VecDeque::new(), threads: 0 });

/// Returns at once; `done` is called with the result.
pub fn start(probe: Probe) {
    if probe.talk.is_long() {
        let started =
            std::thread::Builder::new().name("forward".into()).stack_size(STACK).spawn(|| carry_out(probe));
        return started
            .map_or_else(|why| tracing::warn!("cannot start a thread to forward a request: {why}"), drop);
    }
    let mut queue = QUEUE.lock().expect("the mutex is not poisoned");
    queue.waiting.push_back(probe);
    if queue.threads < RUNNING_MAX {
        let started = std::thread::Builder::new().name("probe".into()).stack_size(STACK).spawn(work);
        match started {
            Ok(_) => queue.threads += 1,
            Err(why) => {
                tracing::warn!("cannot start a thread for a check, so the check waits for a free one: {why}")
            }
        }
    }
}

fn work() {
    loop {
        let mut queue = QUEUE.lock().expect("the mutex is not poisoned");
        let Some(probe) = queue.waiting.pop_front() else {
            queue.threads -= 1;
            return;
        };
        drop(queue);
        carry_out(probe);
    }
}

enum Line {
    None,
    Stream(Box<Socket>),
    Datagrams(UdpSocket),
}

/// Ends the waits of a cancelled probe by shutting down its socket.
struct Interrupter {
    cancel: Option<Cancel>,
    socket: Option<Arc<OwnedFd>>,
    /// Dropping it ends the thread of `shut_down_at`.
    timer: Option<mpsc::Sender<()>>,
}

impl Interrupter {
    fn is_cancelled(&self) -> bool {
        self.cancel.as_ref().is_some_and(Cancel::is_cancelled)
    }

    /// TLS reads many times for one record, so a target that sends it slowly would never reach the socket's timeout.
    fn shut_down_at(&mut self, end: Instant) -> std::io::Result<()> {
        let Some(socket) = self.socket.clone() else { return Ok(()) };
        let (timer, stopped) = mpsc::channel();
        self.timer = Some(timer);
        let wait = move || {
            if stopped.recv_timeout(end.saturating_duration_since(Instant::now()))
                == Err(RecvTimeoutError::Timeout)
            {
                let _ = net::shutdown(socket, Shutdown::Both);
            }
        };
        std::thread::Builder::new().name("probe-timer".into()).stack_size(STACK).spawn(wait).map(drop)
    }

    fn watch(&mut self, socket: impl AsFd) -> std::io::Result<()> {
        if let Some(cancel) = &self.cancel {
            let socket = Arc::downgrade(self.socket.insert(socket.as_fd().try_clone_to_owned()?.into()));
            cancel
                .on_cancel(move || _ = socket.upgrade().map(|socket| net::shutdown(socket, Shutdown::Both)));
        }
        if self.is_cancelled() { Err(ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }
}

fn carry_out(Probe { mut talk, timeout, reach, cancel, done }: Probe) {
    let mut interrupter = Interrupter { cancel, socket: None, timer: None };
    let mut end = Instant::now() + Duration::from_nanos(timeout.0);
    let (mut line, mut step, mut buffer) = (Line::None, talk.go_on(Event::Begins), vec![0; 16 << 10]);
    while !interrupter.is_cancelled() {
        if talk.is_long() {
            end = Instant::now() + Duration::from_nanos(timeout.0);
        }
        let left = end.saturating_duration_since(Instant::now());
        step = match step {
            Step::Done(status, output) => return done(status, output),
            _ if left.is_zero() => talk.go_on(Event::Silence),
            Step::Connect(place) => match connect(&place, &reach, left, &mut interrupter) {
                Ok(connected) => {
                    line = connected;
                    talk.go_on(Event::Connected)
                }
                Err((why, answers)) => talk.go_on(Event::Failed { why, answers }),
            },
            Step::Say(bytes) => {
                match say(&mut line, &bytes, left).and_then(|()| hear(&mut line, &mut buffer, left)) {
                    Ok(length) => talk.go_on(heard(&line, &buffer[..length])),
                    Err(why) => talk.go_on(failed(&why)),
                }
            }
            Step::Listen => match hear(&mut line, &mut buffer, left) {
                Ok(length) => talk.go_on(heard(&line, &buffer[..length])),
                Err(why) => talk.go_on(failed(&why)),
            },
            Step::Run(args) => match run(&args, Duration::from_nanos(timeout.0), || {
                Instant::now() < end && !interrupter.is_cancelled()
            }) {
                Ok((code, output)) => talk.go_on(Event::Exited(code, &output)),
                Err(why) => talk.go_on(Event::Failed { why, answers: true }),
            },
        };
    }
}

fn heard<'a>(line: &Line, bytes: &'a [u8]) -> Event<'a> {
    if bytes.is_empty() && !matches!(line, Line::Datagrams(_)) { Event::Ended } else { Event::Heard(bytes) }
}

fn failed(why: &std::io::Error) -> Event<'static> {
    match why.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => Event::Silence,
        ErrorKind::ConnectionReset => Event::Ended,
        _ => Event::Failed { why: words(why), answers: true },
    }
}

/// Formats an error with Go's wording, which users know from Consul.
fn words(why: &std::io::Error) -> String {
    match why.kind() {
        ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        ErrorKind::TimedOut | ErrorKind::WouldBlock => "i/o timeout".into(),
        ErrorKind::HostUnreachable => "connect: no route to host".into(),
        ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        _ => why.to_string(),
    }
}

/// Connects to the first of the host's addresses that is allowed and answers. `Err`: why none does, and whether one has refused.
fn connect(
    place: &Place,
    reach: &Reach,
    left: Duration,
    interrupter: &mut Interrupter,
) -> Result<Line, (String, bool)> {
    let Place { host, port, is_udp, tls } = place;
    // The socket's own timeout comes first, because it gives a better message.
    let latest = Instant::now() + left + Duration::from_millis(500);
    let found = (&host[..], *port).to_socket_addrs();
    let all: Vec<SocketAddr> =
        found.map_err(|why| (format!("dial tcp: lookup {host}: {why}"), false))?.collect();
    let kind = if *is_udp { "udp" } else { "tcp" };
    let mut last = (format!("dial {kind}: {host} has no address"), false);
    for to in all {
        if !reach.allows(to.ip()) {
            last.0 = format!(
                "dial {kind} {to}: this check may not connect to this address; register it on the server's host with \
                 agent:write, or without ACLs, with the admin token, or enable loopback checks"
            );
            continue;
        }
        let connected = match is_udp {
            true => datagrams(to, interrupter).map(Line::Datagrams),
            false => stream(to, left, interrupter).and_then(|stream| {
                if tls.is_some() {
                    interrupter.shut_down_at(latest)?;
                }
                Ok(Line::Stream(Box::new(secured(stream, host, tls.as_ref())?)))
            }),
        };
        match connected {
            Ok(line) => return Ok(line),
            Err(why) => {
                let refused =
                    [ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset].contains(&why.kind());
                last = (format!("dial {kind} {to}: {}", words(&why)), refused);
            }
        }
    }
    Err(last)
}

fn stream(to: SocketAddr, left: Duration, interrupter: &mut Interrupter) -> std::io::Result<TcpStream> {
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let stream = TcpStream::from(net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?);
    stream.set_write_timeout(Some(left))?; // Linux also applies it to `connect`.
    interrupter.watch(&stream)?;
    match rustix::io::retry_on_intr(|| net::connect(&stream, &to)) {
        Ok(()) => Ok(stream),
        Err(Errno::INPROGRESS | Errno::ALREADY) => Err(ErrorKind::TimedOut.into()),
        Err(why) => Err(why.into()),
    }
}

fn datagrams(to: SocketAddr, interrupter: &mut Interrupter) -> std::io::Result<UdpSocket> {
    let any: SocketAddr = if to.is_ipv4() { ([0; 4], 0).into() } else { ([0; 16], 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(to)?;
    interrupter.watch(&socket)?;
    Ok(socket)
}

fn secured(stream: TcpStream, host: &str, tls: Option<&Tls>) -> std::io::Result<Socket> {
    let Some(Tls { name, trusts_all, is_http2 }) = tls else { return Socket::new(stream, host, None) };
    let config = if *trusts_all { tls::client_of_anybody() } else { of_system()? };
    let mut config = (*config).clone();
    config.alpn_protocols = if *is_http2 { vec![b"h2".to_vec()] } else { Vec::new() };
    Socket::new(stream, if name.is_empty() { host } else { name }, Some(&Arc::new(config)))
}

/// Trusts the authorities that this system trusts.
fn of_system() -> std::io::Result<Arc<ClientConfig>> {
    static KNOWN: OnceLock<Arc<ClientConfig>> = OnceLock::new();
    if let Some(known) = KNOWN.get() {
        return Ok(known.clone());
    }
    let places =
        ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];
    let place = places.map(Path::new).into_iter().find(|place| place.exists());
    let place =
        place.ok_or_else(|| std::io::Error::other("this system has no list of certificate authorities"))?;
    let config = tls::client(place, None).map_err(std::io::Error::other)?;
    Ok(KNOWN.get_or_init(|| config).clone())
}

fn say(line: &mut Line, bytes: &[u8], left: Duration) -> std::io::Result<()> {
    match line {
        Line::None => Err(ErrorKind::NotConnected.into()),
        Line::Datagrams(socket) => socket.send(bytes).map(drop),
        Line::Stream(socket) => {
            socket.stream().set_write_timeout(Some(left))?;
            // The handshake also reads.
            socket.stream().set_read_timeout(Some(left))?;
            socket.write_all(bytes)?;
            socket.flush()
        }
    }
}

fn hear(line: &mut Line, into: &mut [u8], left: Duration) -> std::io::Result<usize> {
    match line {
        Line::None => Err(ErrorKind::NotConnected.into()),
        Line::Datagrams(socket) => {
            socket.set_read_timeout(Some(left))?;
            socket.recv(into)
        }
        Line::Stream(socket) => {
            socket.stream().set_read_timeout(Some(left))?;
            socket.read(into)
        }
    }
}

/// Runs a program without a shell. Kills it once `may_run` returns false.
fn run(
    args: &[String],
    timeout: Duration,
    may_run: impl Fn() -> bool,
) -> Result<(Option<i32>, Vec<u8>), String> {
    let (program, rest) = args.split_first().ok_or("there is no program to run")?;
    let mut command = Command::new(program);
    command.args(rest).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    let mut child = command.spawn().map_err(|why| format!("{program}: {why}"))?;
    let (out, err) = (child.stdout.take(), child.stderr.take());
    let read = |from: Option<Box<dyn Read + Send>>| {
        std::thread::spawn(move || {
            let mut output = Vec::new();
            let _ = from.map(|from| from.take(OUTPUT_MAX).read_to_end(&mut output));
            output
        })
    };
    let both = [read(out.map(|out| Box::new(out) as _)), read(err.map(|err| Box::new(err) as _))];
    let code = loop {
        // A background process of the script may keep the pipes open. The timeout applies to that process too.
        let is_output_complete = both.iter().all(|reader| reader.is_finished());
        let status = if is_output_complete { child.try_wait() } else { Ok(None) };
        match status {
            Ok(Some(status)) => break status.code(),
            Ok(None) if may_run() => std::thread::sleep(Duration::from_millis(10)),
            _ => {
                // SAFETY: this child has not been waited for yet, so the group's id is still its own.
                unsafe { libc::killpg(child.id() as i32, libc::SIGKILL) };
                let _ = child.wait();
                return Err(format!("Timed out ({timeout:?}) running check"));
            }
        }
    };
    let output = both.into_iter().flat_map(|reader| reader.join().unwrap_or_default()).collect();
    Ok((code, output))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use quorate_base::Nanos;
    use quorate_doors::probe::{CancelGuard, Talk};

    use super::*;

    /// Takes one step, and then waits for input.
    struct Waits(Option<Step>);

    impl Talk for Waits {
        fn go_on(&mut self, event: Event<'_>) -> Step {
            match event {
                Event::Begins | Event::Connected => self.0.take().unwrap_or(Step::Listen),
                other => Step::Done("", format!("{other:?}")),
            }
        }
    }

    #[test]
    fn a_slow_tls_record_does_not_extend_the_timeout() {
        let (listener, guard) = (TcpListener::bind("127.0.0.1:0").unwrap(), CancelGuard::default());
        let (port, tls) =
            (listener.local_addr().unwrap().port(), Some(Tls { trusts_all: true, ..Tls::default() }));
        let talk = Box::new(Waits(Some(Step::Connect(Place {
            host: "127.0.0.1".into(),
            port,
            is_udp: false,
            tls,
        }))));
        let reach = Reach { is_local: true, ..Reach::default() };
        start(Probe {
            talk,
            timeout: Nanos(1_000_000_000),
            reach,
            cancel: Some(guard.cancel()),
            done: Box::new(|_, _| {}),
        });
        let (mut target, _) = listener.accept().unwrap();
        let is_closed = [22, 3, 3, 16, 0].into_iter().chain([0; 1000]).any(|byte| {
            std::thread::sleep(Duration::from_millis(20));
            target.write_all(&[byte]).is_err()
        });
        assert!(is_closed);
    }

    #[test]
    fn a_cancelled_probe_frees_its_thread() {
        let (tcp, udp) = (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        net::listen(&tcp, 0).unwrap(); // The first connection succeeds, and later ones hang.
        let connect = |is_udp| {
            let port = if is_udp { udp.local_addr() } else { tcp.local_addr() }.unwrap().port();
            Step::Connect(Place { host: "127.0.0.1".into(), port, is_udp, tls: None })
        };
        let begin = |step, millis: u64, cancel| {
            let (sender, result) = mpsc::channel();
            let (talk, done) =
                (Box::new(Waits(Some(step))), Box::new(move |_, output| _ = sender.send(output)));
            let reach = Reach { is_local: true, ..Reach::default() };
            start(Probe { talk, timeout: Nanos(millis * 1_000_000), reach, cancel, done });
            result
        };
        for step in
            [connect(false), connect(false), connect(true), Step::Run(vec!["sleep".into(), "60".into()])]
        {
            let guard = CancelGuard::default();
            let result = begin(step, 60_000, Some(guard.cancel()));
            assert_eq!(result.recv_timeout(Duration::from_millis(100)), Err(RecvTimeoutError::Timeout));
            drop(guard);
            assert_eq!(result.recv_timeout(Duration::from_secs(30)), Err(RecvTimeoutError::Disconnected));
        }
        let output = begin(connect(false), 100, None).recv().unwrap();
        assert!(output.contains("i/o timeout") || output == "Silence", "{output}");
    }

    #[test]
    fn a_background_process_does_not_extend_the_timeout() {
        let (start, timeout) = (Instant::now(), Duration::from_millis(500));
        let args = ["sh", "-c", "sleep 5 &"].map(String::from);
        assert!(run(&args, timeout, || start.elapsed() < timeout).is_err());
    }
}

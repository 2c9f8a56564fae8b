//! Runs probes, which are exchanges with other hosts such as Consul's health checks. A probe uses
//! blocking I/O, so it runs on a thread outside the event loops.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_consul::probe::{
    AddressPolicy, CancelToken, Endpoint, Event, HttpResponse, Probe, Step, TlsOptions,
};
use quorate_tls::{self as tls, Socket};
use rustix::io::Errno;
use rustix::net::{self, Shutdown};
use rustls::ClientConfig;

use quorate_cli::http_client::{self, Limits, Response};
use quorate_consul::probe::{HttpRequest, ProbeService, RUNNING_MAX};
use quorate_runtime::descriptors::{self, Purpose};
use quorate_runtime::thread_quota::ThreadQuota;

const STACK_BYTES: usize = 256 << 10;
/// The maximum number of bytes read from each output stream of a check's program.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// Reading an HTTP response stops after this many bytes, because a check needs mainly the status
/// code.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The threads for requests to other datacenters.
static FORWARDS: ThreadQuota = ThreadQuota::new(4, usize::MAX);
/// The threads for health checks. Each may start two more threads.
static CHECKS: ThreadQuota = ThreadQuota::new(8, RUNNING_MAX);

/// Returns the service through which the doors start probes.
pub fn service() -> ProbeService {
    ProbeService {
        start,
        forward_threads: Some(FORWARDS.size()),
        check_threads: Some(CHECKS.size()),
    }
}

struct ProbeQueue {
    probes: VecDeque<Probe>,
    thread_count: usize,
}

static QUEUE: Mutex<ProbeQueue> =
    Mutex::new(ProbeQueue { probes: VecDeque::new(), thread_count: 0 });

fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    std::thread::Builder::new().name(name.into()).stack_size(STACK_BYTES).spawn(move || {
        quorate_runtime::unpin();
        body()
    })
}

/// Runs a forwarded request on a thread of its own. Without a thread, all of its connection
/// attempts fail.
fn start_long_running(mut probe: Probe) {
    let (sender, receiver) = mpsc::channel();
    let thread = FORWARDS.acquire().and_then(|permit| {
        spawn("forward", move || {
            let _permit = permit;
            receiver.recv().map(run_probe)
        })
    });

    match thread {
        Ok(_) => _ = sender.send(probe),
        Err(error) => {
            let mut step = probe.protocol.on_event(Event::Started);
            while let Step::Connect(_) = step {
                step = probe
                    .protocol
                    .on_event(Event::Failed { reason: error.to_string(), is_reachable: false });
            }
        }
    }
}

/// Starts a probe in the background. The probe's `on_done` callback receives the result.
pub fn start(probe: Probe) {
    if probe.protocol.is_long_running() {
        return start_long_running(probe);
    }

    let mut queue = QUEUE.lock().expect("the mutex is not poisoned");
    queue.probes.push_back(probe);
    if queue.thread_count < CHECKS.size() {
        match spawn("probe", run_worker) {
            Ok(_) => queue.thread_count += 1,
            Err(error) => {
                tracing::warn!(
                    "cannot start a thread for a check, so the check waits for a free one: {error}"
                )
            }
        }
    }
}

fn run_worker() {
    loop {
        let mut queue = QUEUE.lock().expect("the mutex is not poisoned");
        let Some(probe) = queue.probes.pop_front() else {
            queue.thread_count -= 1;
            return;
        };
        drop(queue);
        run_probe(probe);
    }
}

enum Connection {
    None,
    Stream(Box<Socket>),
    Datagrams(UdpSocket),
}

/// Interrupts the blocking calls of a cancelled probe by shutting down its socket.
struct Interrupter {
    cancel: Option<CancelToken>,
    socket: Option<Arc<OwnedFd>>,
    /// Dropping this sender stops the timer thread of `shut_down_at`.
    timer: Option<mpsc::Sender<()>>,
}

impl Interrupter {
    fn is_cancelled(&self) -> bool {
        self.cancel.as_ref().is_some_and(CancelToken::is_cancelled)
    }

    /// Shuts the socket down at `deadline`. The socket's own timeout is not enough with TLS: it
    /// restarts with each read, so a server that sends a TLS record byte by byte would never
    /// trigger it.
    fn shut_down_at(&mut self, deadline: Instant) -> io::Result<()> {
        let Some(socket) = self.socket.clone() else { return Ok(()) };
        let (timer, stop_signal) = mpsc::channel();
        self.timer = Some(timer);
        spawn("probe-timer", move || {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if stop_signal.recv_timeout(remaining) == Err(RecvTimeoutError::Timeout) {
                let _ = net::shutdown(socket, Shutdown::Both);
            }
        })
        .map(drop)
    }

    /// Registers a new socket. Fails if the probe is cancelled, or if the node cannot spare the
    /// descriptors.
    fn watch(&mut self, socket: impl AsFd) -> io::Result<()> {
        if let Some(cancel) = &self.cancel {
            let socket =
                Arc::downgrade(self.socket.insert(socket.as_fd().try_clone_to_owned()?.into()));
            cancel.on_cancel(move || {
                _ = socket.upgrade().map(|socket| net::shutdown(socket, Shutdown::Both))
            });
        }
        if !descriptors::is_allowed(
            self.socket.as_ref().map_or(socket.as_fd(), AsFd::as_fd),
            Purpose::Client,
        ) {
            return Err(Errno::MFILE.into());
        }
        if self.is_cancelled() { Err(ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }
}

fn run_probe(Probe { mut protocol, timeout, policy, cancel, on_done }: Probe) {
    let mut interrupter = Interrupter { cancel, socket: None, timer: None };
    let mut deadline = Instant::now() + Duration::from_nanos(timeout.0);
    let mut conn = Connection::None;
    let mut step = protocol.on_event(Event::Started);
    let mut buffer = vec![0; 16 << 10];

    while !interrupter.is_cancelled() {
        if protocol.is_long_running() {
            deadline = Instant::now() + Duration::from_nanos(timeout.0);
        }
        let remaining = deadline.saturating_duration_since(Instant::now());

        step = match step {
            Step::Done(status, output) => return on_done(status, output),
            _ if remaining.is_zero() => protocol.on_event(Event::TimedOut),
            Step::Connect(endpoint) => {
                match connect(&endpoint, &policy, remaining, &mut interrupter) {
                    Ok(new_conn) => {
                        conn = new_conn;
                        protocol.on_event(Event::Connected)
                    }
                    Err((error, is_reachable)) => {
                        protocol.on_event(Event::Failed { reason: error, is_reachable })
                    }
                }
            }
            Step::Send(bytes) => protocol.on_event(match send(&mut conn, &bytes, remaining) {
                Ok(()) => receive(&mut conn, &mut buffer, remaining),
                Err(error) => error_event(&error),
            }),
            Step::Receive => protocol.on_event(receive(&mut conn, &mut buffer, remaining)),
            Step::Http(request) => {
                let conn = std::mem::replace(&mut conn, Connection::None);
                match send_http(conn, request, deadline) {
                    Ok((response, body)) => protocol.on_event(response_event(&response, &body)),
                    Err(error) => protocol.on_event(error_event(&error)),
                }
            }
            Step::Exec(args) => {
                let should_continue = || Instant::now() < deadline && !interrupter.is_cancelled();
                match run_program(&args, Duration::from_nanos(timeout.0), should_continue) {
                    Ok((code, output)) => protocol.on_event(Event::Exited(code, &output)),
                    Err(error) => protocol
                        .on_event(Event::Failed { reason: error.to_string(), is_reachable: true }),
                }
            }
        };
    }
}

fn response_event<'a>(response: &'a Response, body: &'a [u8]) -> Event<'a> {
    let status = response.status().as_u16();
    let reason = response.status().canonical_reason().unwrap_or_default();
    let location =
        response.headers().get("location").and_then(|value| str::from_utf8(value.as_bytes()).ok());
    Event::Response(HttpResponse { status, reason, location, body })
}

fn error_event(error: &io::Error) -> Event<'static> {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => Event::TimedOut,
        ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof => Event::Closed,
        _ => Event::Failed { reason: describe_error(error), is_reachable: true },
    }
}

/// Formats an error with Go's wording, which users know from Consul.
fn describe_error(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        ErrorKind::TimedOut | ErrorKind::WouldBlock => "i/o timeout".into(),
        ErrorKind::HostUnreachable => "connect: no route to host".into(),
        ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        _ => error.to_string(),
    }
}

/// Connects to the first address of the host that the policy allows and that accepts the
/// connection. On failure, returns the last error message and whether the last attempt was refused
/// or reset.
fn connect(
    endpoint: &Endpoint,
    policy: &AddressPolicy,
    remaining: Duration,
    interrupter: &mut Interrupter,
) -> Result<Connection, (String, bool)> {
    let Endpoint { host, port, is_udp, tls } = endpoint;
    // A TLS socket is shut down at this deadline. The extra 500 ms let the socket's own timeout
    // fire first, which gives a better error message.
    let deadline = Instant::now() + remaining + Duration::from_millis(500);

    let lookup_result = (&host[..], *port).to_socket_addrs();
    let addresses: Vec<SocketAddr> = lookup_result
        .map_err(|error| (format!("dial tcp: lookup {host}: {error}"), false))?
        .collect();

    let network = if *is_udp { "udp" } else { "tcp" };
    let mut last_error = (format!("dial {network}: {host} has no address"), false);
    for address in addresses {
        if !policy.allows(address.ip()) {
            last_error.0 = format!(
                "dial {network} {address}: this check may not connect to this address; register it \
                 on the server's host with agent:write, or without ACLs, with the admin token, or \
                 enable loopback checks"
            );
            continue;
        }

        let new_conn = match is_udp {
            true => connect_udp(address, interrupter).map(Connection::Datagrams),
            false => connect_tcp(address, remaining, interrupter).and_then(|stream| {
                if tls.is_some() {
                    interrupter.shut_down_at(deadline)?;
                }
                Ok(Connection::Stream(Box::new(wrap_tls(stream, host, tls.as_ref())?)))
            }),
        };
        match new_conn {
            Ok(conn) => return Ok(conn),
            Err(error) => {
                let is_refused = [ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset]
                    .contains(&error.kind());
                last_error =
                    (format!("dial {network} {address}: {}", describe_error(&error)), is_refused);
            }
        }
    }
    Err(last_error)
}

fn connect_tcp(
    address: SocketAddr,
    remaining: Duration,
    interrupter: &mut Interrupter,
) -> io::Result<TcpStream> {
    let stream = TcpStream::from(quorate_runtime::new_tcp(address)?);
    // Linux also applies the write timeout to `connect`.
    stream.set_write_timeout(Some(remaining))?;
    interrupter.watch(&stream)?;
    match rustix::io::retry_on_intr(|| net::connect(&stream, &address)) {
        Ok(()) => Ok(stream),
        Err(Errno::INPROGRESS | Errno::ALREADY) => Err(ErrorKind::TimedOut.into()),
        Err(error) => Err(error.into()),
    }
}

fn connect_udp(address: SocketAddr, interrupter: &mut Interrupter) -> io::Result<UdpSocket> {
    let socket = quorate_runtime::bind_udp_for(address)?;
    socket.connect(address)?;
    interrupter.watch(&socket)?;
    Ok(socket)
}

fn wrap_tls(stream: TcpStream, host: &str, tls: Option<&TlsOptions>) -> io::Result<Socket> {
    let Some(TlsOptions { server_name, skip_verify, is_http2 }) = tls else {
        return Socket::new(stream, host, None);
    };
    let config = if *skip_verify { tls::insecure_client_config() } else { system_tls_config()? };
    let mut config = (*config).clone();
    config.alpn_protocols = if *is_http2 { vec![b"h2".to_vec()] } else { Vec::new() };
    Socket::new(
        stream,
        if server_name.is_empty() { host } else { server_name },
        Some(&Arc::new(config)),
    )
}

/// Returns a client configuration that trusts the system's CA certificates.
fn system_tls_config() -> io::Result<Arc<ClientConfig>> {
    static CACHE: OnceLock<Arc<ClientConfig>> = OnceLock::new();
    if let Some(config) = CACHE.get() {
        return Ok(config.clone());
    }
    let path = tls::system_ca_file()
        .ok_or_else(|| io::Error::other("this system has no list of certificate authorities"))?;
    let config = tls::client_config(path, None).map_err(io::Error::other)?;
    Ok(CACHE.get_or_init(|| config).clone())
}

fn send(conn: &mut Connection, bytes: &[u8], remaining: Duration) -> io::Result<()> {
    match conn {
        Connection::None => Err(ErrorKind::NotConnected.into()),
        Connection::Datagrams(socket) => socket.send(bytes).map(drop),
        Connection::Stream(socket) => {
            socket.stream().set_write_timeout(Some(remaining))?;
            // Set the read timeout too, because a write can start the TLS handshake, which also
            // reads.
            socket.stream().set_read_timeout(Some(remaining))?;
            socket.write_all(bytes)?;
            socket.flush()
        }
    }
}

fn receive<'a>(conn: &mut Connection, buf: &'a mut [u8], remaining: Duration) -> Event<'a> {
    let result = match conn {
        Connection::None => Err(ErrorKind::NotConnected.into()),
        Connection::Datagrams(socket) => {
            socket.set_read_timeout(Some(remaining)).and_then(|()| socket.recv(buf))
        }
        Connection::Stream(socket) => {
            socket.stream().set_read_timeout(Some(remaining)).and_then(|()| socket.read(buf))
        }
    };
    match result {
        Ok(0) if matches!(conn, Connection::Stream(_)) => Event::Closed,
        Ok(length) => Event::Received(&buf[..length]),
        Err(error) => error_event(&error),
    }
}

/// Sends a request over a connection that `connect` has opened under the probe's policy. Returns
/// the response and its body.
fn send_http(
    conn: Connection,
    request: HttpRequest,
    deadline: Instant,
) -> io::Result<(Response, Vec<u8>)> {
    let Connection::Stream(socket) = conn else { return Err(ErrorKind::NotConnected.into()) };
    let limits = Limits { deadline: Some(deadline), received_bytes: Some(RESPONSE_BYTES_MAX) };

    let mut response = http_client::send(*socket, &request, limits)?;

    let mut body = Vec::new();
    let result = response.body_mut().as_reader().read_to_end(&mut body);
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            Err(error)
        }
        // The status decides the result, so a truncated or malformed body is not a failure.
        _ => Ok((response, body)),
    }
}

/// Runs a program without a shell, and returns its exit code and output. Kills the program once
/// `should_continue` returns false. `timeout` appears only in the error message.
fn run_program(
    args: &[String],
    timeout: Duration,
    should_continue: impl Fn() -> bool,
) -> io::Result<(Option<i32>, Vec<u8>)> {
    let (program, program_args) =
        args.split_first().ok_or_else(|| io::Error::other("there is no program to run"))?;
    let mut command = Command::new(program);
    command.args(program_args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    let mut child = command
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;

    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let spawn_reader = |pipe: Option<Box<dyn Read + Send>>| {
        spawn("probe-output", move || {
            let mut output = Vec::new();
            let _ = pipe.map(|pipe| pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut output));
            output
        })
    };
    let readers = [
        spawn_reader(stdout.map(|stdout| Box::new(stdout) as _)),
        spawn_reader(stderr.map(|stderr| Box::new(stderr) as _)),
    ];
    let readers = readers.into_iter().collect::<io::Result<Vec<_>>>().inspect_err(|_| {
        let _ = child.kill().and_then(|()| child.wait());
    })?;

    let code = loop {
        // A background process of the script may keep the pipes open. The timeout applies to that
        // process too.
        let is_output_complete = readers.iter().all(|reader| reader.is_finished());
        let status = if is_output_complete { child.try_wait() } else { Ok(None) };
        match status {
            Ok(Some(status)) => break status.code(),
            Ok(None) if should_continue() => std::thread::sleep(Duration::from_millis(10)),
            _ => {
                // SAFETY: the child has not been reaped yet, so its process group id cannot have
                // been reused.
                unsafe { libc::killpg(child.id() as i32, libc::SIGKILL) };
                let _ = child.wait();
                return Err(io::Error::other(format!("Timed out ({timeout:?}) running check")));
            }
        }
    };

    let output = readers.into_iter().flat_map(|reader| reader.join().unwrap_or_default()).collect();
    Ok((code, output))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use quorate_base::Nanos;
    use quorate_consul::probe::{CancelGuard, ProbeProtocol};

    use super::*;

    /// A probe protocol that performs the given step, and then waits for input.
    struct IdleProtocol(Option<Step>);

    impl ProbeProtocol for IdleProtocol {
        fn on_event(&mut self, event: Event<'_>) -> Step {
            match event {
                Event::Started | Event::Connected => self.0.take().unwrap_or(Step::Receive),
                other => Step::Done("", format!("{other:?}")),
            }
        }
    }

    /// Starts a probe that performs `step`. Returns the channel that receives the probe's output.
    fn start_probe(
        step: Step,
        timeout_ms: u64,
        cancel: Option<CancelToken>,
    ) -> mpsc::Receiver<String> {
        let (sender, receiver) = mpsc::channel();
        let protocol = Box::new(IdleProtocol(Some(step)));
        let on_done = Box::new(move |_, output| _ = sender.send(output));
        let policy = AddressPolicy { allows_all: true, ..AddressPolicy::default() };
        start(Probe { protocol, timeout: Nanos::from_millis(timeout_ms), policy, cancel, on_done });
        receiver
    }

    #[test]
    fn a_slow_tls_record_does_not_extend_the_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let guard = CancelGuard::default();
        let port = listener.local_addr().unwrap().port();
        let tls = Some(TlsOptions { skip_verify: true, ..TlsOptions::default() });
        let endpoint = Endpoint { host: "127.0.0.1".into(), port, is_udp: false, tls };
        start_probe(Step::Connect(endpoint), 1_000, Some(guard.token()));
        let (mut target, _) = listener.accept().unwrap();
        let is_closed = [22, 3, 3, 16, 0].into_iter().chain([0; 1000]).any(|byte| {
            std::thread::sleep(Duration::from_millis(20));
            target.write_all(&[byte]).is_err()
        });
        assert!(is_closed);
    }

    #[test]
    fn a_cancelled_probe_frees_its_thread() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        net::listen(&tcp, 0).unwrap(); // The first connection succeeds, and later ones hang.
        let connect = |is_udp| {
            let port = if is_udp { udp.local_addr() } else { tcp.local_addr() }.unwrap().port();
            Step::Connect(Endpoint { host: "127.0.0.1".into(), port, is_udp, tls: None })
        };
        for step in [
            connect(false),
            connect(false),
            connect(true),
            Step::Exec(vec!["sleep".into(), "60".into()]),
        ] {
            let guard = CancelGuard::default();
            let result = start_probe(step, 60_000, Some(guard.token()));
            assert_eq!(
                result.recv_timeout(Duration::from_millis(100)),
                Err(RecvTimeoutError::Timeout)
            );
            drop(guard);
            assert_eq!(
                result.recv_timeout(Duration::from_secs(30)),
                Err(RecvTimeoutError::Disconnected)
            );
        }
        let output = start_probe(connect(false), 100, None).recv().unwrap();
        assert!(output.contains("i/o timeout") || output == "TimedOut", "{output}");
    }

    #[test]
    fn a_background_process_does_not_extend_the_timeout() {
        let start = Instant::now();
        let timeout = Duration::from_millis(500);
        let args = ["sh", "-c", "sleep 5 &"].map(String::from);
        assert!(run_program(&args, timeout, || start.elapsed() < timeout).is_err());
    }
}

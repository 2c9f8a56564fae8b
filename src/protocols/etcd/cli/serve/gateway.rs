//! `etcd gateway start` and `etcd grpc-proxy start`: one local address for all members of a
//! cluster.
//!
//! Both commands run a plain TCP proxy to a member. etcd's gRPC proxy also coalesces watches and
//! caches reads to offload its servers, which quorate's servers do not need.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use clap::Parser;

use quorate_cli::serve;

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The stack size of a connection's two threads. The stacks can be small, because the threads only
/// copy bytes.
const STACK_BYTES: usize = 128 << 10;
/// Tuning flags of the gRPC proxy, which are accepted and ignored.
const IGNORED_FLAGS: [&str; 12] = [
    "advertise-client-url",
    "data-dir",
    "endpoints-auto-sync-interval",
    "dial-keepalive-time",
    "dial-keepalive-timeout",
    "grpc-keepalive-min-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "max-send-bytes",
    "max-recv-bytes",
    "max-concurrent-streams",
    "resolver-ttl",
];

/// Forward each connection to a member of a cluster. TLS passes through unchanged. Namespaces,
/// discovery and TLS termination are not supported.
#[derive(Parser)]
struct Args {
    #[arg(value_parser = ["start"])]
    action: String,
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// The client addresses or URLs of the members.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// How long a failed member is tried only as a last resort.
    #[arg(long, default_value = "1m", value_parser = quorate_base::parse_duration)]
    retry_delay: quorate_base::Nanos,
}

/// Each member's address, and the time until which it is tried only as a last resort because a
/// connection to it has failed.
type Members = Vec<(String, Mutex<Instant>)>;

pub fn run(command: &str, flags: &[String]) -> Result<()> {
    let ignored_args = IGNORED_FLAGS.map(|name| clap::Arg::new(name).long(name).hide(true));
    let argv = [format!("etcd {command}")].into_iter().chain(flags.iter().cloned());
    let matches =
        <Args as clap::CommandFactory>::command().args(ignored_args).get_matches_from(argv);
    let args: Args = clap::FromArgMatches::from_arg_matches(&matches)?;
    if command == "grpc-proxy" && args.endpoints.iter().any(|url| url.starts_with("https://")) {
        bail!(
            "this proxy does not make TLS connections; use `etcd gateway`, and give the \
             certificates to the clients"
        );
    }

    serve::init_logging(tracing::Level::INFO, &[]);
    let address =
        |url: &String| url.rsplit("://").next().unwrap_or(url).trim_end_matches('/').to_owned();
    let members: Arc<Members> = Arc::new(
        args.endpoints.iter().map(|url| (address(url), Mutex::new(Instant::now()))).collect(),
    );

    let listener = TcpListener::bind(&args.listen_addr).map_err(|error| {
        anyhow!("cannot listen at {}: {error}; check --listen-addr", args.listen_addr)
    })?;
    let local_addr = listener.local_addr()?;
    let is_self = |host: &String| {
        host.to_socket_addrs().is_ok_and(|mut addrs| addrs.any(|addr| addr == local_addr))
    };
    if members.iter().any(|(address, _)| is_self(address)) {
        bail!("--endpoints names {local_addr}, which is this proxy itself");
    }

    serve::raise_file_limit();
    let message =
        if command == "gateway" { "ready to proxy client requests" } else { "started gRPC proxy" };
    tracing::info!("{message} at {local_addr}");
    accept(&listener, &members, Duration::from_nanos(args.retry_delay.0));
    Ok(())
}

/// Relays each client to a member, on a thread of its own.
fn accept(listener: &TcpListener, members: &Arc<Members>, delay: Duration) {
    for (index, client) in listener.incoming().enumerate() {
        let members = members.clone();
        let serve = |client| {
            thread_builder()
                .spawn(move || dial(&members, index, delay).map(|member| relay(&client, &member)))
        };
        if let Err(error) = client.and_then(serve) {
            tracing::warn!("cannot accept a connection: {error}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

fn thread_builder() -> std::thread::Builder {
    std::thread::Builder::new().stack_size(STACK_BYTES)
}

/// Connects to a member, chosen round-robin by `connection_index`. A member that has failed within
/// the last `retry_delay` is tried last rather than skipped, so that a recovered cluster is
/// reachable immediately.
fn dial(members: &Members, connection_index: usize, retry_delay: Duration) -> Option<TcpStream> {
    let now = Instant::now();
    let is_backing_off =
        |member: &&(String, Mutex<Instant>)| member.1.lock().is_ok_and(|retry_at| *retry_at > now);
    let (failed_members, healthy_members): (Vec<_>, Vec<_>) =
        members.iter().partition(is_backing_off);
    let rotation = healthy_members
        .iter()
        .cycle()
        .skip(connection_index % healthy_members.len().max(1))
        .take(healthy_members.len());
    rotation.chain(&failed_members).find_map(|(address, retry_at)| {
        let mut candidates = address.to_socket_addrs().ok()?;
        let stream = candidates
            .find_map(|candidate| TcpStream::connect_timeout(&candidate, DIAL_TIMEOUT).ok());
        let mut retry_at = retry_at.lock().ok()?;
        if stream.is_none() && *retry_at <= now {
            tracing::warn!("{address} does not respond; new connections go to the other members");
        }
        *retry_at = if stream.is_some() { now } else { Instant::now() + retry_delay };
        stream
    })
}

/// Copies bytes in both directions until the member closes the connection. If the client
/// half-closes its side, responses still flow.
fn relay(client: &TcpStream, member: &TcpStream) {
    for stream in [client, member] {
        let _ = stream.set_nodelay(true);
        let _ = rustix::net::sockopt::set_socket_keepalive(stream, true);
    }
    std::thread::scope(|scope| {
        let copy_requests = || {
            let is_clean_eof = io::copy(&mut &*client, &mut &*member).is_ok();
            member.shutdown(if is_clean_eof { Shutdown::Write } else { Shutdown::Both })
        };
        if thread_builder().spawn_scoped(scope, copy_requests).is_ok() {
            let _ = io::copy(&mut &*member, &mut &*client);
        }
        let _ = [client, member].map(|stream| stream.shutdown(Shutdown::Both));
    });
}

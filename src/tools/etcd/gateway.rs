//! `etcd gateway start` and `etcd grpc-proxy start`: one local address for all members of a cluster.
//!
//! Both pass each connection to a member, byte for byte. etcd's gRPC proxy also merges watches and caches reads to spare its
//! servers. quorate's servers do not need that.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::Parser;

use crate::tools::serve;

const DIAL_PATIENCE: Duration = Duration::from_secs(2);
/// Each connection has two threads, which only copy bytes.
const STACK_BYTES: usize = 128 << 10;
/// Flags of the gRPC proxy that only tune it.
const IDLE: [&str; 12] = [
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

/// Pass each connection to a member of a cluster. TLS passes through unchanged. Namespaces, discovery and certificates of the
/// proxy's own are not supported.
#[derive(Parser)]
struct Args {
    #[arg(value_parser = ["start"])]
    action: String,
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// The client addresses or URLs of the members.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// How long a member that has failed is tried last.
    #[arg(long, default_value = "1m", value_parser = quorate_base::span)]
    retry_delay: quorate_base::Nanos,
}

/// Each member's address, and until when it is tried last.
type Members = Vec<(String, Mutex<Instant>)>;

pub fn run(command: &str, flags: &[String]) -> Result<(), String> {
    let idle = IDLE.map(|name| clap::Arg::new(name).long(name).hide(true));
    let words = [format!("etcd {command}")].into_iter().chain(flags.iter().cloned());
    let matches = <Args as clap::CommandFactory>::command().args(idle).get_matches_from(words);
    let args: Args = clap::FromArgMatches::from_arg_matches(&matches).map_err(|why| why.to_string())?;
    if command == "grpc-proxy" && args.endpoints.iter().any(|url| url.starts_with("https://")) {
        return Err("this proxy does not make TLS connections; use `etcd gateway`, and give the certificates to the clients".into());
    }
    serve::log(tracing::Level::INFO);
    let address = |url: &String| url.rsplit("://").next().unwrap_or(url).trim_end_matches('/').to_owned();
    let members: Arc<Members> =
        Arc::new(args.endpoints.iter().map(|url| (address(url), Mutex::new(Instant::now()))).collect());
    let listener = TcpListener::bind(&args.listen_addr)
        .map_err(|why| format!("cannot listen at {}: {why}; check --listen-addr", args.listen_addr))?;
    let at = listener.local_addr().map_err(|why| why.to_string())?;
    if members
        .iter()
        .any(|member| member.0.to_socket_addrs().is_ok_and(|mut all| all.any(|other| other == at)))
    {
        return Err(format!("--endpoints names {at}, which is this proxy itself"));
    }
    serve::allow_many_files();
    tracing::info!(
        "{} at {at}",
        if command == "gateway" { "ready to proxy client requests" } else { "started gRPC proxy" }
    );
    let delay = Duration::from_nanos(args.retry_delay.0);
    for (nth, client) in listener.incoming().enumerate() {
        let members = members.clone();
        let serve =
            |client| thread().spawn(move || dial(&members, nth, delay).map(|member| relay(&client, &member)));
        if let Err(why) = client.and_then(serve) {
            tracing::warn!("cannot take a connection: {why}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    Ok(())
}

fn thread() -> std::thread::Builder {
    std::thread::Builder::new().stack_size(STACK_BYTES)
}

/// Connects to the members in turn. Those that have failed lately come last, so a cluster that is back is found at once.
fn dial(members: &Members, nth: usize, delay: Duration) -> Option<TcpStream> {
    let now = Instant::now();
    let rests = |member: &&(String, Mutex<Instant>)| member.1.lock().is_ok_and(|until| *until > now);
    let (resting, well): (Vec<_>, Vec<_>) = members.iter().partition(rests);
    let turn = well.iter().cycle().skip(nth % well.len().max(1)).take(well.len());
    turn.chain(&resting).find_map(|(address, until)| {
        let found = address
            .to_socket_addrs()
            .ok()?
            .find_map(|at| TcpStream::connect_timeout(&at, DIAL_PATIENCE).ok());
        let mut until = until.lock().ok()?;
        if found.is_none() && *until <= now {
            tracing::warn!("{address} does not answer; new connections go to the other members");
        }
        *until = if found.is_some() { now } else { Instant::now() + delay };
        found
    })
}

/// Copies in both directions. A client may half-close its side. The connection ends when the member closes it.
fn relay(client: &TcpStream, member: &TcpStream) {
    for stream in [client, member] {
        let _ = stream.set_nodelay(true);
        let _ = rustix::net::sockopt::set_socket_keepalive(stream, true);
    }
    std::thread::scope(|scope| {
        let requests = || {
            let is_whole = io::copy(&mut &*client, &mut &*member).is_ok();
            member.shutdown(if is_whole { Shutdown::Write } else { Shutdown::Both })
        };
        if thread().spawn_scoped(scope, requests).is_ok() {
            let _ = io::copy(&mut &*member, &mut &*client);
        }
        let _ = [client, member].map(|stream| stream.shutdown(Shutdown::Both));
    });
}

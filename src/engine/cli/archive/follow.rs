//! `quorate archive follow` runs the archiver, and serves its metrics.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use quorate_archive::archiver::{self, Archiver, Members, Metrics, Options};

use super::{ArchiveArgs, parse_span};
use crate::nodes::{self, AdminTargets};
use crate::{http, signals};

/// How often the archiver asks for the admin addresses of the current members.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);

/// The time that a client of the metrics port has for its request.
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// How far back the archive reaches. Older objects are removed.
    #[arg(long, value_name = "SPAN", default_value = "7d", value_parser = parse_span)]
    retention: Duration,
    /// The time between two snapshots. A restore replays the log of at most this time.
    #[arg(long, value_name = "SPAN", default_value = "6h", value_parser = parse_span)]
    snapshot_interval: Duration,
    /// The time between two writes of the log. A restore can lack the writes of about this time.
    #[arg(long, value_name = "SPAN", default_value = "1s", value_parser = parse_span)]
    sync_interval: Duration,
    /// Serve metrics for Prometheus at this address, over plain HTTP.
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics: Option<SocketAddr>,
    #[command(flatten)]
    nodes: AdminTargets,
}

pub fn run(args: Args) -> Result<()> {
    let metrics = Arc::new(Metrics::starting_now());
    if let Some(address) = args.metrics {
        let listener = TcpListener::bind(address)
            .with_context(|| format!("cannot listen on {address}, which --metrics names"))?;
        let metrics = metrics.clone();
        std::thread::spawn(move || serve_metrics(&listener, &metrics));
    }

    let archiver = Archiver {
        members: AdminPorts::discover(args.nodes)?,
        options: Options {
            sync_interval: args.sync_interval,
            snapshot_interval: args.snapshot_interval,
            retention: args.retention,
        },
        metrics,
        should_stop: signals::register_flag(&[libc::SIGTERM, libc::SIGINT])?,
    };
    archiver::run(archiver, &args.archive.archive, args.archive.key()?)
}

/// The addresses that the operator has named, and those that the members report.
struct AdminPorts {
    named: AdminTargets,
    addresses: Mutex<Vec<String>>,
}

impl AdminPorts {
    fn discover(named: AdminTargets) -> Result<Arc<AdminPorts>> {
        let named_addresses = named.addresses()?;
        let addresses = Mutex::new(named_addresses.clone());
        let ports = Arc::new(AdminPorts { named, addresses });

        let shared_ports = ports.clone();
        std::thread::spawn(move || {
            loop {
                shared_ports.refresh(&named_addresses);
                std::thread::sleep(DISCOVERY_INTERVAL);
            }
        });
        Ok(ports)
    }

    /// Keeps the current list if no member responds.
    fn refresh(&self, named_addresses: &[String]) {
        let ask = |address: &String| {
            let endpoint = self.named.endpoint(address).ok()?;
            let cluster = nodes::fetch_json(&endpoint, "/cluster", "members").ok()?;

            let mut addresses = named_addresses.to_vec();
            nodes::add_member_addresses(&mut addresses, &cluster, endpoint.address);
            Some(addresses)
        };

        if let Some(addresses) = self.addresses().iter().find_map(ask) {
            *self.addresses.lock().expect("no holder of this lock can panic") = addresses;
        }
    }
}

impl Members for AdminPorts {
    fn addresses(&self) -> Vec<String> {
        self.addresses.lock().expect("no holder of this lock can panic").clone()
    }

    fn get(&self, address: &str, target: &str, timeout: Duration) -> Result<Option<Box<dyn Read>>> {
        let endpoint = self.named.endpoint(address)?;
        let (code, body) = http::open(&endpoint, "GET", target, timeout)
            .map_err(|error| nodes::unreachable_error(endpoint.address, &error))?;

        match code {
            200 => Ok(Some(body)),
            410 => Ok(None),
            404 => bail!("{address} is no admin port, or runs a release without archives"),
            _ => Err(nodes::rejection_error(endpoint.address, body)),
        }
    }
}

/// Answers each request with the metrics.
fn serve_metrics(listener: &TcpListener, metrics: &Metrics) {
    let respond = |mut stream: TcpStream| {
        stream.set_read_timeout(Some(SCRAPE_TIMEOUT))?;
        let _request_len = stream.read(&mut [0; 8 << 10])?;

        let body = metrics.render();
        let head =
            "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nConnection: close";
        stream
            .write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
    };

    for stream in listener.incoming() {
        let _: io::Result<()> = stream.and_then(respond);
    }
}

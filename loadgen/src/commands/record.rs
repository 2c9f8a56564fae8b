//! `loadgen record`.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use loadgen_trace::file::Block;
use loadgen_trace::{Event, Masker, Recording, StartingState};
use quorate_tls::TlsOptions;
use ring::rand::SystemRandom;
use rustls::ServerConfig;

use crate::clock::{Clock, SECOND};
use crate::cluster::caller::BlockingCaller;
use crate::cluster::file::resolve;
use crate::drivers::poll::raise_file_limit;
use crate::drivers::security::{Credentials, SecurityConfig};
use crate::load::shared::stop_flag;
use crate::record::proxy::{Proxy, ProxyReport, ProxySettings};
use crate::record::writer::{TraceFile, Writer};
use crate::types::{Exit, Failure, OrExit, Protocol};

const LISTEN_BACKLOG: i32 = 4096;

#[derive(Args, Debug)]
pub struct RecordArgs {
    /// The trace to create
    file: PathBuf,
    /// The protocol of the servers: zk, etcd or consul
    #[arg(long, value_enum, hide_possible_values = true)]
    target: Protocol,
    /// The servers' addresses, separated by commas
    #[arg(long, value_name = "LIST", value_delimiter = ',', required = true)]
    servers: Vec<String>,
    /// Where the clients connect instead: one address, or one for each server
    #[arg(long, value_name = "LIST", value_delimiter = ',', required = true)]
    listen: Vec<String>,
    /// Stop after this many seconds, instead of at Ctrl-C. Stopping closes the clients' connections
    #[arg(long)]
    secs: Option<u32>,

    /// Keep all names of keys and services readable. Values and credentials are never kept
    #[arg(long)]
    keep_names: bool,
    /// Keep the first N levels of each key readable
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "keep_names")]
    keep_levels: u8,
    /// Do not read the servers' data first. A replay then begins without it
    #[arg(long)]
    no_state: bool,

    /// Serve the clients over TLS, with this certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "listen_tls_key")]
    listen_tls_cert: Option<PathBuf>,
    /// The private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "listen_tls_cert")]
    listen_tls_key: Option<PathBuf>,
    /// Accept only clients with a certificate from one of these CAs (PEM)
    #[arg(long, value_name = "FILE", requires = "listen_tls_cert")]
    listen_tls_ca: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Towards the servers (a login only reads their data)")]
    credentials: Credentials,
}

pub fn run_command(args: &RecordArgs) -> Result<Exit, Failure> {
    raise_file_limit();
    let (settings, security) = prepare(args).or_exit(Exit::Usage)?;
    let mut recording = Recording::new(new_masker(args).or_exit(Exit::Usage)?);

    let path = &args.file;
    let file = create_file(path).or_exit(Exit::Usage)?;
    let file = record_state(args, &settings, &security, file, &mut recording);
    let file = file.inspect_err(|_| _ = std::fs::remove_file(path)).or_exit(Exit::CannotConnect)?;

    // The clients can connect from now on, and a signal ends the trace properly.
    stop_flag();
    for listener in &settings.listeners {
        println!("listening on {}", listener.local_addr().or_exit(Exit::Usage)?);
    }
    record_traffic(args, settings, Writer::start(file), recording).or_exit(Exit::Partial)
}

fn prepare(args: &RecordArgs) -> Result<(ProxySettings, SecurityConfig)> {
    let protocol = args.target.traced().context("--target must be zk, etcd or consul")?;
    let resolve_named = |name: &String| Ok((name.clone(), resolve(name)?));
    let servers: Vec<_> = args.servers.iter().map(resolve_named).collect::<Result<_>>()?;
    let security = SecurityConfig::load(&args.credentials, args.target, &servers)?;

    let servers = Vec::from_iter(servers.into_iter().map(|(_, address)| address));
    let addresses: Vec<_> = args.listen.iter().map(|name| resolve(name)).collect::<Result<_>>()?;
    check_addresses(args, &addresses, &servers)?;

    let settings = ProxySettings {
        protocol,
        listener_tls: listener_tls(args)?,
        listeners: addresses.into_iter().map(listen).collect::<Result<_>>()?,
        servers,
        server_tls: security.tls.clone(),
    };
    Ok((settings, security))
}

fn check_addresses(
    args: &RecordArgs,
    addresses: &[SocketAddr],
    servers: &[SocketAddr],
) -> Result<()> {
    ensure!(
        addresses.len() == 1 || addresses.len() == servers.len(),
        "--listen needs one address, or one for each of the {} servers",
        servers.len()
    );
    ensure!(
        !addresses.iter().any(|address| servers.contains(address)),
        "--listen names the address of a server; choose a free port, and point the clients to it"
    );

    let is_public = addresses.iter().any(|address| !address.ip().is_loopback());
    ensure!(
        !is_public || args.credentials.tls_cert.is_none() || args.listen_tls_ca.is_some(),
        "every client of the proxy would get the rights of --tls-cert; pass --listen-tls-ca, or \
         listen on a loopback address"
    );
    Ok(())
}

fn listen(address: SocketAddr) -> Result<TcpListener> {
    let listener =
        TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    rustix::net::listen(&listener, LISTEN_BACKLOG)?;
    Ok(listener)
}

fn listener_tls(args: &RecordArgs) -> Result<Option<Arc<ServerConfig>>> {
    let Some((cert, key)) = args.listen_tls_cert.clone().zip(args.listen_tls_key.clone()) else {
        return Ok(None);
    };
    let options = TlsOptions { cert, key, ca: args.listen_tls_ca.clone(), ..TlsOptions::default() };

    // Consul's clients fall back to HTTP/1.1, which the parser knows.
    let offers_http2 = args.target == Protocol::Etcd;
    Ok(Some(quorate_tls::Credentials::load(&options)?.server_config(true, offers_http2)?))
}

fn new_masker(args: &RecordArgs) -> Result<Masker> {
    let secret = ring::rand::generate(&SystemRandom::new());
    let secret = secret.map_err(|_| anyhow!("the system provides no random numbers"))?;
    let kept_levels = if args.keep_names { Masker::ALL_LEVELS } else { args.keep_levels.into() };
    Ok(Masker::new(&secret.expose(), kept_levels))
}

fn create_file(path: &Path) -> Result<File> {
    File::create_new(path).with_context(|| format!("cannot create the new file {}", path.display()))
}

/// Unlike the traffic, the starting state waits for the disk, and an error ends the recording.
fn record_state(
    args: &RecordArgs,
    settings: &ProxySettings,
    security: &SecurityConfig,
    file: File,
    recording: &mut Recording,
) -> Result<TraceFile<File>> {
    let context = || format!("cannot write {}", args.file.display());
    let mut file = TraceFile::new(file, settings.protocol).with_context(context)?;
    let mut write = |block: Block| file.append(block.encode()).with_context(context);

    if !args.no_state {
        let caller = &mut BlockingCaller::new(args.target, &settings.servers, security);
        let denied_count = StartingState::record(settings.protocol, caller, recording, &mut write)
            .context("cannot record the starting state, which --no-state leaves out")?;
        if denied_count > 0 {
            eprintln!("loadgen: the children of {denied_count} znodes are hidden; pass --user");
        }
    }

    recording.push(&Event::Start);
    recording.end_block();
    std::iter::from_fn(|| recording.take_block()).try_for_each(write)?;
    Ok(file)
}

fn record_traffic(
    args: &RecordArgs,
    settings: ProxySettings,
    mut writer: Writer,
    mut recording: Recording,
) -> Result<Exit> {
    let path = args.file.display();
    let state_request_count = recording.request_count();
    let clock = Clock::start();
    let end = args.secs.map_or(u64::MAX, |secs| u64::from(secs) * SECOND);

    let run = |proxy: Proxy<'_>| proxy.run(&mut writer, clock, end);
    let report =
        Proxy::new(settings, &mut recording).and_then(run).context("the proxy has failed")?;
    let ProxyReport { conn_count, time_us, failure_count, last_failure } = report;
    let (len, dropped_count) =
        writer.finish(time_us).with_context(|| format!("cannot write {path}"))?;

    println!(
        "{path}: {} requests of {conn_count} connections in {:.1} s, {len} bytes",
        recording.request_count() - state_request_count,
        time_us as f64 / 1e6
    );
    if let Some(reason) = last_failure {
        println!("{failure_count} connections reached no server; the last reason: {reason}");
    }
    if dropped_count > 0 {
        println!(
            "PARTIAL: {dropped_count} records were dropped, because the disk was slow or full"
        );
    }
    Ok(Exit::for_run(dropped_count > 0, false))
}

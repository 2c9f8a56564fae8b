//! `quorate doctor`: checks that this host has what a node needs, and reports problems of the
//! cluster that its node belongs to.

mod bundle;
mod disk;
mod host;
mod ports;
mod report;
mod secrets;
mod tuning;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};

pub use ports::{has_socket, listening_sockets};
use quorate_observe::date;
use quorate_runtime::{self as runtime, DataDir, DirError};
use quorate_server::admin::json;
use quorate_server::config::Config;
use quorate_server::{Registry, admin};
use quorate_tls as tls;
use serde_json::{Value, json};

use self::ports::RunningNode;
use self::report::Report;
use crate::config_file::ConfigArgs;
use crate::http::{self, AdminEndpoint};
use crate::status::exit_code;

#[derive(clap::Args)]
pub struct Args {
    /// Print the findings as one JSON object.
    #[arg(long)]
    json: bool,
    /// Write an archive for support: these findings, status and metrics, the configuration and the
    /// newest lines of the log, without passwords, secrets and keys.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// A log file to add to the archive. Repeat the flag for more files.
    #[arg(long, value_name = "FILE", requires = "bundle")]
    logs: Vec<PathBuf>,
    #[command(flatten)]
    node: ConfigArgs,
}

/// Runs the checks. The exit status reflects the most severe finding, as for `quorate status`.
pub fn run(registry: &Registry, args: &Args) -> Result<ExitCode> {
    let mut config = args.node.load(registry)?;
    let mut report = Report::default();
    if let Some(note) = quorate_server::limit_edges(&mut config) {
        report.info("threads", note, "");
    }

    let endpoint = admin_endpoint(&config);
    let fetch = |path: &str| fetch_page(endpoint.as_ref().context("it has no admin port")?, path);
    let running_node = find_running_node(&config, endpoint.as_ref());
    check_host(&config, running_node.as_ref(), &mut report);
    check_cluster(fetch("/cluster"), running_node.is_some(), &mut report);

    let findings = report.to_json();
    if args.json {
        println!("{:#}", json!({ "findings": findings }));
    } else {
        print!("{}", report.render());
    }

    if let Some(file) = &args.bundle {
        let pages = ["/status", "/cluster", "/metrics", "/log"].map(|path| {
            (path, fetch(path).unwrap_or_else(|error| format!("unavailable: {error}\n")))
        });
        bundle::write(file, &config, args.node.config.as_deref(), &findings, &pages, &args.logs)?;
        eprintln!("{} is written; review it before you share it", file.display());
    }
    Ok(exit_code(&findings))
}

fn check_host(config: &Config, running_node: Option<&RunningNode>, report: &mut Report) {
    let pid = running_node.and_then(|node| node.pid);
    if running_node.is_some() {
        let process = pid.map_or("another user's process".into(), |pid| format!("process {pid}"));
        report.ok("node", format!("node {} runs here, as {process}", config.node));
    }

    disk::check_latency(config, report);
    disk::check_space(config, report);

    let layout = config.describe_layout();
    report.ok("threads", format!("a node that is started from here runs {layout}"));
    host::check_clock(report);
    host::check_io_uring(config, report);
    host::check_limits(config, pid, report);
    tuning::check(config, pid, report);

    ports::check(config, running_node, report);
    check_credentials(config, report);
}

/// `overview` is the response to `GET /cluster`.
fn check_cluster(overview: Result<String>, is_node_running: bool, report: &mut Report) {
    match overview {
        Ok(text) => add_cluster_findings(&serde_json::from_str(&text).unwrap_or_default(), report),
        Err(error) if error.is::<Denied>() => {
            let message =
                "the node's certificate may not view the status: only the host was checked";
            report.info("cluster", message, error.to_string());
        }
        Err(error) if is_node_running => {
            let message = format!("the node does not report its status: {error}");
            report.warn("cluster", message, "See its log.");
        }
        Err(_) => {
            let message = "no node of this configuration runs here: only the host was checked";
            report.info("cluster", message, "");
        }
    }
}

/// Detects a running node by the lock on its data directory. Also queries the admin port,
/// because only the node's user and root can see the lock.
fn find_running_node(config: &Config, endpoint: Option<&AdminEndpoint>) -> Option<RunningNode> {
    let status = endpoint.and_then(|endpoint| fetch_page(endpoint, "/status").ok());
    let status: Option<Value> = status.and_then(|text| serde_json::from_str(&text).ok());
    let is_responding = status.is_some_and(|status| status["node"] == config.node.0);

    let listener_pid =
        config.admin.filter(|_| is_responding).and_then(ports::owner).map(|(pid, _)| pid);
    match DataDir::open_read_only(&config.data_dir) {
        // Prefer the pid of the admin port's owner, because the pid in the lock file may be
        // from a container's pid namespace.
        Err(DirError::InUse { pid, .. }) => {
            Some(RunningNode { pid: listener_pid.or_else(|| pid.trim().parse().ok()) })
        }
        _ => is_responding.then_some(RunningNode { pid: listener_pid }),
    }
}

/// Returns the endpoint of the node's admin port. With TLS, the node's certificate serves as the
/// client certificate.
fn admin_endpoint(config: &Config) -> Option<AdminEndpoint> {
    let address = config.admin?;
    let is_wildcard = address.ip().is_unspecified();
    let address = if is_wildcard {
        SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), address.port())
    } else {
        address
    };

    let Some((options, _)) = &config.tls else { return Some(AdminEndpoint::plain(address)) };
    let host = if is_wildcard { tls::node_name(config.node) } else { address.ip().to_string() };
    let tls = tls::client_config(options.ca.as_ref()?, Some((&options.cert, &options.key))).ok()?;
    Some(AdminEndpoint { address, host, tls: Some(tls) })
}

/// The timeout for one request to the admin port.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The admin port's explanation of a missing permission.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Denied(String);

fn fetch_page(endpoint: &AdminEndpoint, path: &str) -> Result<String> {
    match http::request(endpoint, "GET", path, REQUEST_TIMEOUT) {
        Ok((200, text)) => Ok(text),
        Ok((403, text)) => {
            let body: Value = serde_json::from_str(&text).unwrap_or_default();
            Err(Denied(body["error"].as_str().unwrap_or(text.trim()).into()).into())
        }
        Ok((code, text)) => bail!("{code} {}", text.trim()),
        Err(error) => bail!("{} does not respond: {error}", endpoint.address),
    }
}

/// Checks the members' shared secret and the node's certificates.
fn check_credentials(config: &Config, report: &mut Report) {
    match quorate_server::load_secrets(config) {
        Err(error) => report.error("secret", "critical", &error),
        Ok(None) => {}
        Ok(Some(_)) => report.ok("secret", "the members' secret can be read"),
    }

    let Some((options, _)) = &config.tls else { return };
    let certs = tls::Credentials::load(options)
        .and_then(|credentials| credentials.check().map(|()| credentials.describe()));
    let certs = match certs {
        Ok(certs) => certs,
        Err(error) => return report.error("certificates", "critical", &error),
    };

    let now_ms = runtime::wall_ms();
    let warning_cutoff_ms = runtime::wall_ms() + admin::EXPIRY_WARNING_MS;
    for tls::CertInfo { kind, file, expires_at, .. } in certs {
        let message = format!("the {kind} in {} is valid until {expires_at}", file.display());
        let remedy = "Renew it: a running node reloads it automatically.";
        match date::parse(&expires_at) {
            Some(expiry_ms) if expiry_ms < now_ms => {
                report.critical("certificates", format!("{message}: it has expired"), remedy)
            }
            Some(expiry_ms) if expiry_ms < warning_cutoff_ms => {
                report.warn("certificates", message, remedy)
            }
            _ => report.ok("certificates", message),
        }
    }
}

/// Adds the findings that the cluster reports, and the maximum clock skew between this node and the
/// others.
fn add_cluster_findings(cluster: &Value, report: &mut Report) {
    for finding in json::items(&cluster["findings"]) {
        let text = |key: &str| json::text(&finding[key]);
        report.add("cluster", text("severity"), text("message"), text("remedy"));
    }

    let clock_offsets =
        json::items(&cluster["members"]).filter_map(|member| member["clock_ahead_ms"].as_i64());
    if let Some(max_skew_ms) = clock_offsets.map(i64::unsigned_abs).max() {
        report.ok(
            "clock",
            format!(
                "the other members' clocks differ from this one by {max_skew_ms} ms at the most"
            ),
        );
    }

    if json::items(&cluster["findings"]).next().is_none() {
        report.ok("cluster", "all members respond, and report no problems");
    }
}

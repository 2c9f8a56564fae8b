//! `quorate doctor`: checks that this host has what a node needs, and reports problems of the cluster that its node belongs to.

mod bundle;
mod disk;
mod host;
mod ports;
mod secrets;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use quorate_base::date;
use quorate_drive::config::{self, Config};
use quorate_drive::{self as drive, Dir, DirError, admin};
use quorate_tls as tls;
use serde_json::{Value, json};

use crate::tools::http::{self, Door};
use crate::tools::status::{list, verdict};

#[derive(clap::Args)]
pub struct Args {
    /// The node's configuration file.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Print one JSON object, for programs.
    #[arg(long)]
    json: bool,
    /// Write an archive for support: these findings, status and metrics, the configuration and the newest lines of the log,
    /// without passwords, secrets and keys.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// A log file to add to the archive. Repeat the flag for more files.
    #[arg(long, value_name = "FILE", requires = "bundle")]
    logs: Vec<PathBuf>,
    #[command(flatten)]
    keys: config::Args,
}

/// All findings, including good ones.
#[derive(Default)]
struct Report(Vec<Value>);

impl Report {
    fn good(&mut self, about: &str, what: impl Into<String>) {
        self.add(about, "good", what, "");
    }

    fn note(&mut self, about: &str, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(about, "note", what, remedy);
    }

    fn warn(&mut self, about: &str, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(about, "warning", what, remedy);
    }

    fn bad(&mut self, about: &str, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(about, "bad", what, remedy);
    }

    fn add(&mut self, about: &str, grade: &str, what: impl Into<String>, remedy: impl Into<String>) {
        let (what, remedy) = (what.into(), remedy.into());
        self.0.push(json!({ "about": about, "grade": grade, "what": what, "remedy": remedy }));
    }

    /// Splits an error message at the first semicolon: the problem comes before it, the remedy after it.
    fn error(&mut self, about: &str, grade: &str, why: &dyn std::fmt::Display) {
        let why = why.to_string();
        let (what, remedy) = why.split_once("; ").unwrap_or((&why, "See the log of the node."));
        self.add(about, grade, what, remedy);
    }

    fn shown(&self) -> String {
        let line = |finding: &Value| {
            let text = |key: &str| finding[key].as_str().unwrap_or_default();
            let remedy = if text("remedy").is_empty() { "" } else { "\n" };
            format!(
                "{:<8} {}: {}{remedy}{:9}{}",
                text("grade"),
                text("about"),
                text("what"),
                "",
                text("remedy")
            )
            .trim_end()
            .to_owned()
                + "\n"
        };
        self.0.iter().map(line).collect()
    }
}

/// The exit status is the same as that of `status`.
pub fn run(args: Args) -> Result<ExitCode, String> {
    let config = super::serve::checked(args.config.as_deref(), args.keys, config::Args::default())?;
    let mut report = Report::default();
    let node = door(&config).ok_or("it has no admin door".to_owned());
    let running = Running::find(&config, node.as_ref().ok());
    if let Some(Running { pid }) = &running {
        let process = pid.map_or("another user's process".into(), |pid| format!("process {pid}"));
        report.good("node", format!("node {} runs here, as {process}", config.node));
    }
    disk::latency(&config, &mut report);
    disk::space(&config, &mut report);
    host::clock(&mut report);
    host::ring(&config, &mut report);
    host::limits(&config, running.as_ref().and_then(|node| node.pid), &mut report);
    ports::all(&config, running.as_ref(), &mut report);
    papers(&config, &mut report);
    let cluster = node.as_ref().map_err(String::clone).and_then(|door| page(door, "/cluster"));
    match &cluster {
        Ok(text) => of_cluster(&serde_json::from_str(text).unwrap_or_default(), &mut report),
        Err(why) if running.is_some() => {
            report.warn("cluster", format!("the node does not report its status: {why}"), "See its log.");
        }
        Err(_) => {
            report.note("cluster", "no node of this configuration runs here: only the host was checked", "")
        }
    }
    let findings = Value::Array(report.0.clone());
    if args.json {
        println!("{:#}", json!({ "findings": findings }));
    } else {
        print!("{}", report.shown());
    }
    if let Some(file) = &args.bundle {
        let pages = ["/status", "/cluster", "/metrics", "/log"].map(|path| {
            let text = node.as_ref().map_err(String::clone).and_then(|door| page(door, path));
            (path, text.unwrap_or_else(|why| format!("unavailable: {why}\n")))
        });
        bundle::write(file, &config, args.config.as_deref(), &findings, &pages, &args.logs)?;
        eprintln!("{} is written; review it before you share it", file.display());
    }
    Ok(verdict(&findings))
}

/// The node of this configuration, if it runs on this host.
struct Running {
    /// `None`: this user may not see which process it is.
    pid: Option<u32>,
}

impl Running {
    /// A running node locks its data directory. Only its own user and root can see that, so its admin door is asked, too.
    fn find(config: &Config, door: Option<&Door>) -> Option<Running> {
        let status = door.and_then(|door| page(door, "/status").ok());
        let status: Option<Value> = status.and_then(|text| serde_json::from_str(&text).ok());
        let answers = status.is_some_and(|status| status["node"] == config.node.0);
        let at_door = config.admin.filter(|_| answers).and_then(ports::owner).map(|(pid, _)| pid);
        match Dir::open_read_only(&config.data) {
            // A node in a container has written a process id that is only valid there.
            Err(DirError::InUse { pid, .. }) => {
                Some(Running { pid: at_door.or_else(|| pid.trim().parse().ok()) })
            }
            _ => answers.then_some(Running { pid: at_door }),
        }
    }
}

/// The node's own admin door. With TLS the node's certificate serves as the client's.
fn door(config: &Config) -> Option<Door> {
    let at = config.admin?;
    let everywhere = at.ip().is_unspecified();
    let at = if everywhere { SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), at.port()) } else { at };
    let Some((paths, _)) = &config.tls else { return Some(Door::plain(at)) };
    let host = if everywhere { tls::node_name(config.node) } else { at.ip().to_string() };
    let tls = tls::client(paths.ca.as_ref()?, Some((&paths.cert, &paths.key))).ok()?;
    Some(Door { at, host, tls: Some(tls) })
}

/// The time limit for a page.
const PATIENCE: Duration = Duration::from_secs(5);

fn page(door: &Door, path: &str) -> Result<String, String> {
    match http::ask(door, "GET", path, PATIENCE) {
        Ok((200, text)) => Ok(text),
        Ok((code, text)) => Err(format!("{code} {}", text.trim())),
        Err(why) => Err(format!("{} does not answer: {why}", door.at)),
    }
}

/// Checks the members' secret and the certificates.
fn papers(config: &Config, report: &mut Report) {
    match drive::secrets(config) {
        Err(why) => report.error("secret", "bad", &why),
        Ok(None) => {}
        Ok(Some(_)) => report.good("secret", "the members' secret can be read"),
    }
    let Some((paths, _)) = &config.tls else { return };
    let shown = tls::Papers::load(paths).and_then(|papers| papers.check().map(|()| papers.shown()));
    let shown = match shown {
        Ok(shown) => shown,
        Err(why) => return report.error("certificates", "bad", &why),
    };
    let (now, soon) = (drive::wall_ms(), drive::wall_ms() + admin::SOON_MS);
    for tls::Shown { what, file, until, .. } in shown {
        let told = format!("the {what} in {} is valid until {until}", file.display());
        let renew = "Renew it: a running node reloads it automatically.";
        match date::read(&until) {
            Some(end) if end < now => report.bad("certificates", format!("{told}: it has expired"), renew),
            Some(end) if end < soon => report.warn("certificates", told, renew),
            _ => report.good("certificates", told),
        }
    }
}

/// Adds the members' findings, and the differences of their clocks.
fn of_cluster(cluster: &Value, report: &mut Report) {
    for finding in list(&cluster["findings"]) {
        let text = |key: &str| finding[key].as_str().unwrap_or_default();
        report.add("cluster", text("grade"), text("what"), text("remedy"));
    }
    let clocks = list(&cluster["members"]).filter_map(|member| member["clock_ahead_ms"].as_i64());
    if let Some(most) = clocks.map(i64::unsigned_abs).max() {
        report.good(
            "clock",
            format!("the other members' clocks differ from this one by {most} ms at the most"),
        );
    }
    if list(&cluster["findings"]).next().is_none() {
        report.good("cluster", "all members answer, and nothing is wrong");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_have_a_remedy_below_them() {
        let mut report = Report::default();
        report.good("disk", "it is fast");
        report.error("port", "bad", &"port 1 is taken; pass another");
        assert_eq!(
            report.shown(),
            "good     disk: it is fast\nbad      port: port 1 is taken\n         pass another\n"
        );
    }
}

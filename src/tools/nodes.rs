//! Finds the admin doors of the cluster's nodes, and the leader among them.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_base::host_of;
use quorate_tls as tls;
use serde_json::Value;

use crate::tools::http::{self, Door};

#[derive(Clone, clap::Args)]
pub struct Nodes {
    /// Admin doors of the cluster's nodes [default: 127.0.0.1:7470]
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS:PORT")]
    admin: Vec<String>,
    /// The cluster.json of a `quorate dev`, which lists all its admin doors.
    #[arg(long, value_name = "FILE", conflicts_with = "admin")]
    cluster: Option<PathBuf>,
    /// PEM file of the authorities of the admin doors' certificates, if the doors use TLS.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// PEM files of the client certificate for these doors, and of its key.
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    tls_cert: Option<PathBuf>,
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

/// The time limit for a node to answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// The time limit for a cluster to elect a leader, or to carry out an accepted change.
pub const SETTLES: Duration = Duration::from_secs(15);

/// The status of a node, or why there is none.
pub struct NodeStatus {
    pub door: Door,
    pub status: Result<Value, String>,
}

impl NodeStatus {
    pub fn number(&self, key: &str) -> Option<u64> {
        self.status.as_ref().ok()?[key].as_u64()
    }

    /// The epoch in which this node leads, if it says that it does.
    fn leads(&self) -> Option<u64> {
        let node = self.number("node")?;
        (self.number("leader") == Some(node)).then(|| self.number("epoch")).flatten()
    }
}

/// The addresses of the doors with this name, from a `quorate dev`'s cluster.json.
pub fn named_in(file: &Path, door: &str) -> Result<Vec<String>, String> {
    let at = |why: String| format!("{}: {why}; check --cluster", file.display());
    let text = std::fs::read_to_string(file).map_err(|e| at(e.to_string()))?;
    let value: Value = serde_json::from_str(&text).map_err(|e| at(e.to_string()))?;
    let nodes = value["nodes"].as_array().cloned().unwrap_or_default();
    let doors: Vec<_> = nodes.iter().filter_map(|node| node[door].as_str().map(str::to_owned)).collect();
    if doors.is_empty() { Err(at(format!("it names no {door} door"))) } else { Ok(doors) }
}

impl Nodes {
    fn named(&self) -> Result<Vec<String>, String> {
        match &self.cluster {
            None if self.admin.is_empty() => Ok(vec!["127.0.0.1:7470".to_owned()]),
            None => Ok(self.admin.clone()),
            Some(file) => named_in(file, "admin"),
        }
    }

    pub fn doors(&self) -> Result<Vec<Door>, String> {
        let named = self.named()?;
        let tls = match &self.tls_ca {
            None => None,
            Some(ca) => {
                let own = self.tls_cert.as_deref().zip(self.tls_key.as_deref());
                Some(tls::client(ca, own).map_err(|e| e.to_string())?)
            }
        };
        let resolve = |name: &String| {
            let found = name.to_socket_addrs().ok().and_then(|mut all| all.next());
            let host = host_of(name).to_owned();
            found
                .map(|at| Door { at, host, tls: tls.clone() })
                .ok_or_else(|| format!("--admin {name}: not an ADDRESS:PORT, such as 127.0.0.1:7470"))
        };
        named.iter().map(resolve).collect()
    }

    /// Asks all nodes at once, so that one that hangs does not delay the others.
    pub fn ask_all(&self) -> Result<Vec<NodeStatus>, String> {
        let ask = |door: Door| std::thread::spawn(move || NodeStatus { status: status(&door), door });
        let asked: Vec<_> = self.doors()?.into_iter().map(ask).collect();
        asked
            .into_iter()
            .map(|thread| thread.join().map_err(|_| "a request thread panicked".into()))
            .collect()
    }

    /// The status of all members, from the first node that answers. That node is asked first from now on. If it dies, the others
    /// are asked, including those whose doors it has reported.
    pub fn overview(&mut self) -> Result<Value, String> {
        let (mut names, mut failures) = (self.named()?, Vec::new());
        for (nth, door) in self.doors()?.iter().enumerate() {
            match page(door, "/cluster", "members") {
                Ok(cluster) => {
                    names[..=nth].rotate_right(1);
                    let told = cluster["members"].as_array().into_iter().flatten();
                    for (_, other) in told.filter_map(|one| one["admin"].as_str()?.split_once("://")) {
                        let at = other.to_socket_addrs().ok().and_then(|mut all| all.next());
                        // Another host's loopback address cannot be reached from here.
                        let is_near = |at: SocketAddr| door.at.ip().is_loopback() || !at.ip().is_loopback();
                        if at.is_some_and(is_near) && !names.iter().any(|name| name == other) {
                            names.push(other.to_owned());
                        }
                    }
                    (self.admin, self.cluster) = (names, None);
                    return Ok(cluster);
                }
                Err(why) => failures.push(why),
            }
        }
        Err(failures.join("\n"))
    }

    /// Waits until there is a leader, and returns its door and status. If several nodes claim to lead, it is the one with the
    /// highest epoch.
    pub fn leader(&self) -> Result<NodeStatus, String> {
        self.await_one(|said| {
            said.into_iter().filter(|said| said.leads().is_some()).max_by_key(NodeStatus::leads)
        })
    }

    /// Waits until some node knows a leader, and returns that node.
    pub fn led(&self) -> Result<NodeStatus, String> {
        self.await_one(|said| said.into_iter().find(|said| said.number("leader").is_some()))
    }

    fn await_one(
        &self,
        choose: impl Fn(Vec<NodeStatus>) -> Option<NodeStatus>,
    ) -> Result<NodeStatus, String> {
        let begin = Instant::now();
        loop {
            let said = self.ask_all()?;
            let why = whereabouts(&said);
            if let Some(chosen) = choose(said) {
                return Ok(chosen);
            }
            // Waiting is useless if no node answers, or if the leader's door is not known.
            if begin.elapsed() > SETTLES || !why.may_change {
                return Err(why.text);
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Sends an order to the leader, and returns its answer.
    pub fn order(&self, method: &str, target: &str) -> Result<(NodeStatus, Value), String> {
        let leader = self.leader()?;
        let answer = order(&leader.door, method, target)?;
        Ok((leader, answer))
    }

    /// Asks the nodes until `done` accepts their answers.
    pub fn await_said(
        &self,
        what: &str,
        done: impl Fn(&[NodeStatus]) -> bool,
    ) -> Result<Vec<NodeStatus>, String> {
        let begin = Instant::now();
        loop {
            let said = self.ask_all()?;
            if done(&said) {
                return Ok(said);
            }
            if begin.elapsed() > SETTLES {
                return Err(format!(
                    "{what} was accepted, but has not taken effect after {SETTLES:?}; see `quorate status`"
                ));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Sends an order to a node, and returns its answer.
pub fn order(door: &Door, method: &str, target: &str) -> Result<Value, String> {
    let asked = http::ask(door, method, target, PATIENCE);
    let (code, body) = asked.map_err(|e| unreached(door.at, &e))?;
    let value: Value = serde_json::from_str(&body).unwrap_or_default();
    match code {
        200 => Ok(value),
        _ => Err(format!("{} refuses: {}", door.at, value["error"].as_str().unwrap_or(body.trim()))),
    }
}

pub fn status(door: &Door) -> Result<Value, String> {
    page(door, "/status", "node")
}

/// Gets a page in JSON. `key` is a field that the right page has.
fn page(door: &Door, path: &str, key: &str) -> Result<Value, String> {
    let at = door.at;
    let (code, body) = http::ask(door, "GET", path, PATIENCE).map_err(|e| unreached(at, &e))?;
    let value: Option<Value> = serde_json::from_str(&body).ok();
    match (code, value) {
        (200, Some(value)) if !value[key].is_null() => Ok(value),
        (404, Some(_)) => Err(format!(
            "{at} runs an older release, which has no page {path}; name the admin door of a newer member"
        )),
        (_, Some(value)) if value["error"].is_string() => {
            Err(format!("{at}: {}", value["error"].as_str().unwrap_or_default()))
        }
        _ => Err(format!(
            "{at} answers, but it is not a quorate admin door; check --admin (usually port 7470)"
        )),
    }
}

pub fn unreached(at: SocketAddr, why: &std::io::Error) -> String {
    match why.kind() {
        std::io::ErrorKind::InvalidData => format!("{at}: no TLS: {why}; check --tls-ca and --tls-cert"),
        _ => format!(
            "{at} does not answer: {why}; check --admin, whether the node runs, and whether it needs --tls-ca"
        ),
    }
}

struct Whereabouts {
    text: String,
    may_change: bool,
}

/// Explains why none of these nodes leads.
fn whereabouts(said: &[NodeStatus]) -> Whereabouts {
    let failures: Vec<&str> =
        said.iter().filter_map(|said| said.status.as_ref().err()).map(|why| &why[..]).collect();
    if failures.len() == said.len() {
        return Whereabouts { text: failures.join("\n"), may_change: false };
    }
    let followed = said.iter().filter_map(|said| said.number("leader")).next();
    if let Some(leader) = followed {
        let known = said.iter().any(|said| said.number("node") == Some(leader));
        let text = format!("node {leader} leads; name its admin door too, with --admin");
        // If the door of the leader is known and it does not claim to lead, an election is under way. A node that does not answer
        // may be a leader that has just died.
        return Whereabouts { text, may_change: known || !failures.is_empty() };
    }
    let text = format!(
        "there is no leader: {} of {} nodes named answer; a majority of the voters must run and reach each other",
        said.len() - failures.len(),
        said.len()
    );
    Whereabouts { text, may_change: true }
}

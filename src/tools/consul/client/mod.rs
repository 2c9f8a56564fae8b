//! `quorate consul agent` without `-server`: a client agent, which runs on the host of an application.
//!
//! | file | owns |
//! |---|---|
//! | `plan` | the agent's settings |
//! | `link`, `servers` | connections to the servers, and the choice among them |
//! | `presence` | probes the servers, and sends the heartbeat |
//! | `sync` | runs the checks, and keeps the catalog in line with the host's registrations |
//! | `http`, `own`, `cache` | the HTTP port: forwarding, the requests that concern the agent itself, answers without a server |
//! | `dns` | the DNS port |
//! | `connections` | the limits on the connections of each port |
//!
//! Each connection has a thread. An agent serves the few programs of one host, so it does not need the server's event loops.

mod cache;
mod connections;
mod dns;
mod http;
mod link;
mod own;
mod plan;
mod presence;
mod servers;
mod sync;

use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub use plan::Plan;
use quorate_doors::consul::local::Registry;
use quorate_doors::consul::secrets::SharedToken;
use quorate_drive as drive;
use serde_json::{Map, Value};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use self::cache::Cache;
use self::connections::{Connection, Connections};
use self::servers::Servers;
use crate::tools::private_file;

const STACK_BYTES: usize = 512 << 10;
/// The maximum number of threads for one port.
const THREADS_MAX: usize = 4096;
/// The remaining threads belong to evicted connections that are still ending.
const CONNECTIONS_MAX: usize = THREADS_MAX - 256;
/// The memory for the requests of one port.
const BUFFERED_BYTES_MAX: usize = 32 << 20;
const REGISTRY: &str = "registrations.json";

type Reread = Box<dyn Fn() -> Result<Plan, String> + Send + Sync>;

struct Agent {
    /// The settings at the start. A reload changes only the fields below.
    plan: Plan,
    reread: Reread,
    id: String,
    meta: Mutex<Map<String, Value>>,
    default_token: SharedToken,
    agent_token: SharedToken,
    servers: Servers,
    registry: Mutex<Registry>,
    /// Held while the catalog is changed on the registry's behalf, so that both see the changes in the same order.
    changing: Mutex<()>,
    chores: sync::Chores,
    is_leaving: AtomicBool,
    /// The node's name belongs to another host, so this agent must not touch that node.
    is_name_taken: AtomicBool,
    /// Held during a heartbeat, which must not register the node again after it has left.
    beating: Mutex<()>,
    responses: Cache<link::Whole>,
    names: Cache<Vec<u8>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics while holding the lock")
}

fn spawn(work: impl FnOnce() + Send + 'static) {
    if let Err(why) = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(work) {
        tracing::warn!("cannot start a thread: {why}");
    }
}

/// Runs the work on a new thread, unless too many threads hold a reference to `running`.
fn spawn_one_of(running: &Arc<()>, work: impl FnOnce() + Send + 'static) {
    if Arc::strong_count(running) <= THREADS_MAX {
        let running = running.clone();
        spawn(move || {
            work();
            drop(running);
        });
    }
}

/// Replaces a file that only this user may read.
fn store(path: &Path, bytes: &[u8]) -> Result<(), String> {
    let write = || {
        let new = path.with_extension("new");
        let mut file = private_file::create(&new)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(new, path)?;
        std::fs::File::open(path.parent().unwrap_or(path))?.sync_all()
    };
    write().map_err(|why: std::io::Error| format!("cannot write {}: {why}; check data_dir", path.display()))
}

/// Reads the node's id from the file in which Consul keeps it, or draws one.
fn node_id(data: &Path) -> Result<String, String> {
    let path = data.join("node-id");
    if let Some(id) = std::fs::read_to_string(&path).ok().filter(|id| !id.trim().is_empty()) {
        return Ok(id.trim().into());
    }
    let id = quorate_realms::catalog::uuid(
        &(u128::from(drive::random()) << 64 | u128::from(drive::random())).to_be_bytes(),
    );
    store(&path, id.as_bytes()).map(|()| id)
}

pub fn run(mut plan: Plan, reread: Reread) -> Result<(), String> {
    let mut signals =
        signal_hook::iterator::Signals::new([SIGHUP, SIGINT, SIGTERM]).map_err(|why| why.to_string())?;
    crate::tools::serve::allow_many_files();
    let data = plan.data.display();
    let directory = std::fs::create_dir_all(&plan.data).and_then(|()| std::fs::File::open(&plan.data));
    let directory = directory.map_err(|why| format!("cannot open {data}: {why}; check data_dir"))?;
    directory
        .try_lock()
        .map_err(|_| format!("another agent is using {data}; stop it, or change data_dir"))?;
    let path = plan.data.join(REGISTRY);
    let registry = match std::fs::read(&path) {
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(Registry::default()),
        read => read.map_err(|why| why.to_string()).and_then(|bytes| Registry::load(&bytes, plan.scripts)),
    };
    let mut registry =
        registry.map_err(|why| format!("{}: {why}; remove the file to start without it", path.display()))?;
    registry.replace_files(std::mem::take(&mut plan.definitions));
    let unable = |at| move |why| format!("cannot listen at {at}: {why}; check client_addr and ports");
    let http = plan.http.map(|at| TcpListener::bind(at).map_err(unable(at))).transpose()?;
    let names = plan.dns.map(|at| dns::bind(at).map_err(unable(at))).transpose()?;
    let agent = Arc::new(Agent {
        reread,
        id: plan.id.clone().map_or_else(|| node_id(&plan.data), Ok)?,
        meta: Mutex::default(),
        default_token: SharedToken::default(),
        agent_token: SharedToken::default(),
        servers: Servers::new(&plan),
        registry: registry.into(),
        changing: Mutex::default(),
        chores: sync::Chores::default(),
        is_leaving: false.into(),
        is_name_taken: false.into(),
        beating: Mutex::default(),
        responses: Cache::default(),
        names: Cache::default(),
        plan,
    });
    agent.adopt(&agent.plan);
    // Clients wait in the listen queue meanwhile, so that their first requests find the node in the catalog.
    let mut presence = presence::Presence::default();
    presence.round(&agent);
    agent.start(move |agent| presence.keep(agent));
    agent.start(|agent| sync::repair(agent));
    agent.start(sync::probe);
    if let Some(listener) = http {
        agent.start(move |agent| agent.accept(&listener, http::serve));
    }
    if let Some((socket, listener)) = names {
        agent.start(move |agent| dns::serve_datagrams(agent, socket));
        agent.start(move |agent| agent.accept(&listener, dns::serve_stream));
    }
    tracing::info!("the client agent of node {} is running", agent.plan.name);
    for signal in signals.forever() {
        match signal {
            SIGHUP => agent
                .reload()
                .unwrap_or_else(|why| tracing::error!("the configuration stays as it was: {why}")),
            SIGINT if !agent.plan.leaves_on_interrupt => break,
            SIGTERM if !agent.plan.leaves_on_terminate => break,
            _ => return agent.leave(),
        }
    }
    Ok(())
}

impl Agent {
    fn start(self: &Arc<Agent>, work: impl FnOnce(&Arc<Agent>) + Send + 'static) {
        let agent = self.clone();
        spawn(move || work(&agent));
    }

    fn accept(
        self: &Arc<Agent>,
        listener: &TcpListener,
        serve: fn(&Agent, &Connection) -> std::io::Result<()>,
    ) {
        let running = Arc::default();
        let connections = Connections::new(CONNECTIONS_MAX, BUFFERED_BYTES_MAX);
        for stream in listener.incoming() {
            let agent = self.clone();
            match stream {
                Ok(stream) => {
                    let connection = connections.add(stream);
                    spawn_one_of(&running, move || drop(serve(&agent, &connection)));
                }
                Err(why) => {
                    tracing::warn!("cannot take a connection: {why}");
                    std::thread::sleep(Duration::from_millis(100));
                }
            }
        }
    }

    /// Applies the settings that a reload can change, apart from the registrations.
    fn adopt(&self, plan: &Plan) {
        self.default_token.set(&plan.default_token);
        self.agent_token.set(&plan.agent_token);
        lock(&self.meta).clone_from(&plan.meta);
    }

    fn reload(&self) -> Result<(), String> {
        let plan = (self.reread)()?;
        self.adopt(&plan);
        let changing = lock(&self.changing);
        lock(&self.registry).replace_files(plan.definitions);
        tracing::info!("the configuration was read again: services, checks, tokens and node_meta apply now");
        sync::once(self, &changing);
        self.save()
    }

    /// Call this while `changing` is held.
    fn save(&self) -> Result<(), String> {
        let bytes = lock(&self.registry).save();
        store(&self.plan.data.join(REGISTRY), &bytes)
    }

    /// The token of the agent's own calls.
    fn own_token(&self) -> String {
        Some(self.agent_token.get())
            .filter(|token| !token.is_empty())
            .unwrap_or_else(|| self.default_token.get())
    }
}

//! `quorate consul agent` without `-server`: a client agent, which runs on the host of an
//! application.
//!
//! | module | purpose |
//! |---|---|
//! | `config` | the agent's settings |
//! | `connection`, `servers` | connections to the servers, and server selection |
//! | `heartbeat` | probes the servers, and sends the heartbeat |
//! | `sync` | runs the checks, and syncs the host's registrations to the catalog |
//! | `http`, `agent_api`, `cache` | the HTTP port: forwarding, own endpoints, cached responses |
//! | `dns` | the DNS port |
//! | `connections` | the limits on the connections of each port |
//!
//! Each connection has a thread. An agent serves the few programs of one host, so it does not need
//! the server's event loops.

mod agent_api;
mod cache;
mod config;
mod connection;
mod connections;
mod dns;
mod heartbeat;
mod http;
mod servers;
mod sync;

use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
pub use config::AgentConfig;
use quorate_api::door::Budget;
use quorate_consul::door::local::Registry;
use quorate_consul::door::secrets::SharedToken;
use quorate_runtime as runtime;
use serde_json::{Map, Value};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use self::cache::Cache;
use self::connections::{Connection, Connections};
use self::servers::ServerPool;
use quorate_cli::error::Hint;
use quorate_cli::private_file;

const STACK_BYTES: usize = 512 << 10;
/// The maximum number of threads for one port.
const THREADS_MAX: usize = 4096;
/// The maximum number of connections for one port. It leaves 256 threads for evicted connections
/// that have not ended yet.
const CONNECTIONS_MAX: usize = THREADS_MAX - 256;
/// The memory limit for the buffered requests of one port.
const BUFFERED_BYTES_MAX: usize = 32 << 20;
/// The memory limit for buffered HTTP responses. Further responses are streamed.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// The memory limit for the requests that wait for `Agent::change_lock`.
const CHANGE_BYTES_MAX: usize = 32 << 20;
const REGISTRY_FILE: &str = "registrations.json";

type ReloadFn = Box<dyn Fn() -> Result<AgentConfig> + Send + Sync>;

struct Agent {
    /// The configuration at startup. A reload updates only `meta`, the tokens and `registry`.
    config: AgentConfig,
    reload_config: ReloadFn,
    id: String,
    meta: Mutex<Map<String, Value>>,
    default_token: SharedToken,
    agent_token: SharedToken,
    servers: ServerPool,
    registry: Mutex<Registry>,
    /// Held while a registry change is written to the catalog, so that the registry and the catalog
    /// apply changes in the same order.
    change_lock: Mutex<()>,
    /// Bounds the requests that wait for that lock. Evicting their connections does not free them.
    change_budget: Budget,
    sync_tasks: sync::SyncTasks,
    is_leaving: AtomicBool,
    /// Whether another host has registered this node name. If so, this agent must not modify that
    /// node in the catalog.
    is_name_taken: AtomicBool,
    /// Held during a heartbeat, so that a heartbeat cannot re-register the node after the agent has
    /// left.
    heartbeat_lock: Mutex<()>,
    response_budget: Budget,
    http_cache: Cache<connection::BufferedResponse>,
    dns_cache: Cache<Vec<u8>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics while holding the lock")
}

fn spawn(work: impl FnOnce() + Send + 'static) {
    if let Err(error) = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(work) {
        tracing::warn!("cannot start a thread: {error}");
    }
}

/// Runs `work` on a new thread, or drops `work` if `THREADS_MAX` threads are running. Each running
/// thread holds a clone of `thread_count`, so its reference count tracks the threads.
fn spawn_limited(thread_count: &Arc<()>, work: impl FnOnce() + Send + 'static) {
    if Arc::strong_count(thread_count) <= THREADS_MAX {
        let thread_count = thread_count.clone();
        spawn(move || {
            work();
            drop(thread_count);
        });
    }
}

/// Atomically and durably replaces a file, with mode 0600.
fn write_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    let write_file = || -> std::io::Result<()> {
        let temp_path = path.with_extension("new");
        let mut file = private_file::create(&temp_path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(temp_path, path)?;
        std::fs::File::open(path.parent().unwrap_or(path))?.sync_all()
    };
    write_file()
        .map_err(|error| anyhow!("cannot write {}: {error}; check data_dir", path.display()))
}

/// Reads the node id from Consul's `node-id` file, or generates and saves a random id.
fn load_node_id(data_dir: &Path) -> Result<String> {
    let path = data_dir.join("node-id");
    if let Some(id) = std::fs::read_to_string(&path).ok().filter(|id| !id.trim().is_empty()) {
        return Ok(id.trim().into());
    }
    let id = quorate_consul::realm::format_uuid(&runtime::random_bytes::<16>());
    write_atomically(&path, id.as_bytes()).map(|()| id)
}

pub fn run(mut config: AgentConfig, reload_config: ReloadFn) -> Result<()> {
    let mut signals = signal_hook::iterator::Signals::new([SIGHUP, SIGINT, SIGTERM])?;
    quorate_cli::serve::raise_file_limit();
    let _lock = lock_data_dir(&config.data_dir)?;
    let mut registry = load_registry(&config)?;
    registry.replace_files(std::mem::take(&mut config.definitions));

    let listen_error = |address| {
        move |error| anyhow!("cannot listen at {address}: {error}; check client_addr and ports")
    };
    let http_listener = config
        .http
        .map(|address| TcpListener::bind(address).map_err(listen_error(address)))
        .transpose()?;
    let dns_sockets =
        config.dns.map(|address| dns::bind(address).map_err(listen_error(address))).transpose()?;

    let agent = Arc::new(Agent::new(config, reload_config, registry)?);
    agent.apply_config(&agent.config);

    // Send the first heartbeat before accepting clients, so that their first requests find the node
    // in the catalog.
    let mut heartbeat = heartbeat::Heartbeat::default();
    heartbeat.tick(&agent);

    agent.spawn_task(move |agent| heartbeat.run(agent));
    agent.spawn_task(|agent| sync::run_anti_entropy(agent));
    agent.spawn_task(sync::run_probes);
    if let Some(listener) = http_listener {
        agent.spawn_task(move |agent| agent.accept(&listener, http::serve));
    }
    if let Some((socket, listener)) = dns_sockets {
        agent.spawn_task(move |agent| dns::serve_datagrams(agent, socket));
        agent.spawn_task(move |agent| agent.accept(&listener, dns::serve_stream));
    }

    tracing::info!("the client agent of node {} is running", agent.config.name);
    for signal in signals.forever() {
        match signal {
            SIGHUP => agent.reload().unwrap_or_else(|error| {
                tracing::error!("the configuration was not reloaded: {error:#}")
            }),
            SIGINT if !agent.config.leaves_on_interrupt => break,
            SIGTERM if !agent.config.leaves_on_terminate => break,
            _ => return agent.leave(),
        }
    }
    Ok(())
}

/// Creates and locks the data directory. The lock lasts until the returned file is closed.
fn lock_data_dir(path: &Path) -> Result<std::fs::File> {
    let data_dir = path.display();
    let directory = std::fs::create_dir_all(path).and_then(|()| std::fs::File::open(path));
    let directory =
        directory.map_err(|error| anyhow!("cannot open {data_dir}: {error}; check data_dir"))?;

    directory
        .try_lock()
        .map_err(|_| anyhow!("another agent is using {data_dir}; stop it, or change data_dir"))?;
    Ok(directory)
}

/// Reads the registrations that the agent has saved.
fn load_registry(config: &AgentConfig) -> Result<Registry> {
    let path = config.data_dir.join(REGISTRY_FILE);
    let registry = match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Registry::default()),
        Err(error) => Err(anyhow!(error)),
        Ok(bytes) => Registry::load(&bytes, config.allows_scripts).map_err(anyhow::Error::from),
    };
    registry
        .with_context(|| format!("cannot read {}", path.display()))
        .hint("remove the file to start without it")
}

impl Agent {
    fn new(config: AgentConfig, reload_config: ReloadFn, registry: Registry) -> Result<Agent> {
        Ok(Agent {
            reload_config,
            id: config.id.clone().map_or_else(|| load_node_id(&config.data_dir), Ok)?,
            meta: Mutex::default(),
            default_token: SharedToken::default(),
            agent_token: SharedToken::default(),
            servers: ServerPool::new(&config),
            registry: registry.into(),
            change_lock: Mutex::default(),
            change_budget: Budget::new(CHANGE_BYTES_MAX),
            sync_tasks: sync::SyncTasks::default(),
            is_leaving: false.into(),
            is_name_taken: false.into(),
            heartbeat_lock: Mutex::default(),
            response_budget: Budget::new(RESPONSE_BYTES_MAX),
            http_cache: Cache::default(),
            dns_cache: Cache::default(),
            config,
        })
    }

    fn spawn_task(self: &Arc<Agent>, work: impl FnOnce(&Arc<Agent>) + Send + 'static) {
        let agent = self.clone();
        spawn(move || work(&agent));
    }

    fn accept(
        self: &Arc<Agent>,
        listener: &TcpListener,
        serve: fn(&Agent, &Connection) -> std::io::Result<()>,
    ) {
        let thread_count = Arc::default();
        let connections = Connections::new(CONNECTIONS_MAX, BUFFERED_BYTES_MAX);
        for stream in listener.incoming() {
            let agent = self.clone();
            match stream {
                Ok(stream) => {
                    let connection = connections.add(stream);
                    spawn_limited(&thread_count, move || drop(serve(&agent, &connection)));
                }
                Err(error) => {
                    tracing::warn!("cannot accept a connection: {error}");
                    std::thread::sleep(Duration::from_millis(100));
                }
            }
        }
    }

    /// Applies the settings that a reload can change, except for the definitions of services and
    /// checks.
    fn apply_config(&self, config: &AgentConfig) {
        self.default_token.set(&config.default_token);
        self.agent_token.set(&config.agent_token);
        lock(&self.meta).clone_from(&config.meta);
    }

    fn reload(&self) -> Result<()> {
        let config = (self.reload_config)()?;
        self.apply_config(&config);
        let change_lock = lock(&self.change_lock);
        lock(&self.registry).replace_files(config.definitions);
        tracing::info!(
            "the configuration was reloaded: services, checks, tokens and node_meta apply now"
        );
        sync::reconcile(self, &change_lock);
        self.save()
    }

    /// Writes the registry to disk. The caller must hold `change_lock`.
    fn save(&self) -> Result<()> {
        let bytes = lock(&self.registry).save();
        write_atomically(&self.config.data_dir.join(REGISTRY_FILE), &bytes)
    }

    /// Returns the token for the agent's own requests: the agent token if there is one, and
    /// otherwise the default token.
    fn internal_token(&self) -> String {
        Some(self.agent_token.get())
            .filter(|token| !token.is_empty())
            .unwrap_or_else(|| self.default_token.get())
    }
}

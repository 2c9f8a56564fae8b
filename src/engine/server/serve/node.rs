//! Builds the stages of a node, and starts the threads that run them.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

use quorate_api::door::{Host, NodeAdmission};
use quorate_api::{Realms, Servers, WorkLimits};
use quorate_base::channel::{ChannelWaker, noop_waker};
use quorate_base::ports::Listener;
use quorate_base::{Nanos, Origin};
use quorate_checkpoint::BackgroundTask;
use quorate_observe::{LoopCounters, Task};
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::edge::{ConnectionLimits, Edge, EdgeChannels};
use quorate_pipeline::layout::{self, Endpoint, Stage};
use quorate_pipeline::loop_stages::LoopStages;
use quorate_pipeline::node::{AdminChannels, CoreStages, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::peer::{DirKey, Peers};
use quorate_replica::Replica;
use quorate_runtime::balancer::Balancer;
use quorate_runtime::entropy::{random, random_bytes};
use quorate_runtime::loop_threads::LoopThreads;
use quorate_runtime::{DataDir, LoopSetup, LoopWaker, Runtime, budget, clock, memory, threads};
use quorate_wal::Params;

use super::Storage;
use super::security::Security;
use crate::admin::token::Token;
use crate::admin::{self, MetricsSource};
use crate::config::Config;
use crate::registry::{HelperThread, NodeSetup};
use crate::resolver::Resolver;
use crate::start::{self, Listeners};
use crate::start_error::{StartError, wal_error};
use crate::{disk_space, metric_sources};

/// About how long one job of a paced worker uses the disk.
const PACED_JOB_TIME: Nanos = Nanos(300_000);

/// A node whose stages are connected but not running yet.
pub struct Node<'a> {
    config: &'a Config,
    security: Security,
    dir: Arc<DataDir>,
    dir_key: Option<Arc<DirKey>>,
    core: CoreStages,
    edges: Vec<Edge>,
    balancers: Vec<Balancer>,
    doors: Arc<Servers>,
    account: Arc<MemoryAccount>,
    helper_threads: Vec<HelperThread>,
    /// The wakers and counters of the event loops, in the order of `config.loops`.
    wakers: Vec<Arc<LoopWaker>>,
    counters: Vec<Arc<LoopCounters>>,
}

/// The parts of a new node that only the admin port uses.
pub struct AdminParts {
    channels: AdminChannels,
    extensions: admin::Extensions,
}

impl<'a> Node<'a> {
    /// Creates the stages and the doors.
    pub fn build(
        config: &'a Config,
        storage: Storage,
        security: Security,
    ) -> Result<(Node<'a>, AdminParts), StartError> {
        let dir = storage.dir.clone();
        let params = storage.params;
        if !dir.uses_direct_io() {
            tracing::warn!(
                "O_DIRECT is not available in the data directory. Writes are as durable without \
                 it, but slower"
            );
        }

        let memory_budget = config.memory_limit.unwrap_or_else(budget::default);
        let tuning = tuning(config, &params, memory_budget);
        let realms = config.protocols.realms();
        let wakers = config.loops.iter().map(|_| new_waker()).collect::<Result<Vec<_>, _>>()?;
        let (mut core, edge_channels, channels) =
            build_core(config, storage, &tuning, &realms, &wakers)?;

        let dir_key = load_directory_key(&mut core, &dir)?;
        configure_peers(&mut core.peers, config, &security)?;
        configure_disk(&core, config, &dir, params, memory_budget)?;

        let edge_wakers = &wakers[..edge_channels.len()];
        let account = Arc::new(MemoryAccount::new(tuning.client_bytes, edge_wakers.len()));
        let OpenedProtocols { doors, extensions, helper_threads } =
            open_protocols(config, &core, edge_wakers, &account)?;

        let balancers = Balancer::for_edges(edge_wakers, start::clients_max(config));
        let replica = core.order.replica();
        let mut edges = build_edges(edge_channels, &balancers, replica, &doors, &realms, &account);
        share_admission(&mut edges, config);
        connect_edges(&mut core, &edges, &doors);

        let node = Node {
            config,
            security,
            dir,
            dir_key,
            core,
            edges,
            balancers,
            doors: Arc::new(doors),
            account,
            helper_threads,
            wakers,
            counters: config.loops.iter().map(|_| Arc::default()).collect(),
        };
        Ok((node, AdminParts { channels, extensions }))
    }

    /// Connects the admin port to the stages. The queries of other members arrive in the mailbox.
    pub fn connect_admin(
        &mut self,
        AdminParts { channels, extensions }: AdminParts,
        token: Token,
        runtime: Runtime,
    ) -> (admin::Backend, admin::Mailbox) {
        let (mailbox, peer_mailbox) =
            admin::Mailbox::open(self.waker(Endpoint::Stage(Stage::Peer)));
        self.core.peers.set_mailbox(peer_mailbox);

        let Security { tls, peer_secrets, reload_errors } = &self.security;
        let order_waker = self.waker(Endpoint::Stage(Stage::Order));
        let cluster = admin::Cluster {
            node: admin::NodeClient::new(channels.requests, channels.responses, order_waker),
            peers: admin::PeerClient {
                keys: tls.clone(),
                secrets: peer_secrets.clone(),
                key: self.dir_key.clone(),
            },
        };

        let latencies = self.edges.iter().flat_map(Edge::latencies).collect();
        let trackers = metric_sources::latency_trackers(latencies, &self.core.order);
        let reporter = admin::Reporter::new(
            self.config.admin,
            tls.clone(),
            reload_errors.clone(),
            trackers,
            self.doors.clone(),
        );

        let edge_handles = self.edges.iter().map(Edge::admin_handle).collect();
        let channel_metrics = metric_sources::channel_metrics(channels.depths);
        let backend = admin::Backend {
            access: admin::Access::new(self.config, token, tls.is_some()),
            tls: tls.clone(),
            cluster,
            reporter,
            pages: admin::Pages::new(self.doors.clone(), self.wakers.clone()),
            edges: admin::Edges::new(edge_handles, self.wakers.clone()),
            admission: self.edges[0].admission(),
            downloads: admin::Downloads::default(),
            realms: self.config.registry.protocols.realms(),
            metrics_sources: self.metrics_sources(channel_metrics, runtime),
            extensions,
        };
        (backend, mailbox)
    }

    fn metrics_sources(
        &self,
        channel_metrics: MetricsSource,
        runtime: Runtime,
    ) -> Vec<MetricsSource> {
        let process_metrics: MetricsSource = Box::new(metric_sources::write_process_metrics);
        let mut sources =
            vec![process_metrics, metric_sources::memory_metrics(self.account.clone())];

        for (index, edge) in self.edges.iter().enumerate() {
            sources.push(metric_sources::edge_metrics(index, edge));
        }
        sources.push(metric_sources::order_metrics(&self.core.order));
        sources.push(metric_sources::peer_metrics(&self.core.peers));
        sources.push(channel_metrics);

        sources.push(metric_sources::io_metrics(runtime, self.dir.uses_direct_io()));
        for (spec, counters) in self.config.loops.iter().zip(&self.counters) {
            sources.push(metric_sources::loop_metrics(spec.name.clone(), counters.clone()));
        }

        let doors = self.doors.clone();
        sources.push(Box::new(move |writer| doors.write_metrics(clock::now(), writer)));
        sources
    }

    /// Starts the helper threads and the event loops.
    pub fn start(mut self, runtime: Runtime, listeners: Listeners) -> io::Result<LoopThreads> {
        self.start_helper_threads()?;

        let loops = &self.config.loops;
        let setups = (0..loops.len()).map(|index| self.loop_setup(index, runtime, &listeners));
        let mut setups = setups.collect::<io::Result<Vec<_>>>()?;
        for (index, balancer) in self.balancers.into_iter().enumerate() {
            setups[Endpoint::Edge(index).loop_index(loops)].balancer = balancer;
        }

        let stage_groups = LoopStages::distribute(loops, self.core, self.edges, self.doors);
        let mut start_order: Vec<_> =
            loops.iter().zip(setups).zip(stage_groups).enumerate().collect();
        // Loops stop in the order in which they were started. The loop that runs the `order` stage
        // must stop first, because that stage needs the other loops to transfer leadership.
        start_order.rotate_left(Endpoint::Stage(Stage::Order).loop_index(loops));

        let mut threads = LoopThreads::new(runtime);
        for (index, ((spec, setup), stages)) in start_order {
            let tls = self.security.tls.clone();
            // Only the first loops have an edge. The others have no client connections.
            let handshake_budget =
                self.account.handshake_budgets.get(index).cloned().unwrap_or_default();
            threads.spawn(spec, setup, stages, tls, handshake_budget)?;
        }
        Ok(threads)
    }

    /// Starts the doors' workers, the setup hooks' threads, and those that manage the heap.
    fn start_helper_threads(&mut self) -> io::Result<()> {
        let edge_wakers: Vec<_> =
            (0..self.edges.len()).map(|index| self.waker(Endpoint::Edge(index))).collect();
        let pacer = self.core.order.volume().pacer.clone();
        quorate_runtime::worker_threads::start(&self.account.workers, &edge_wakers, move || {
            pacer.mark(Task::Scan, clock::now());
            sleep(pacer.pause_after(clock::now(), PACED_JOB_TIME));
        })?;

        for mut worker in self.doors.workers() {
            let wakers = edge_wakers.clone();
            threads::spawn(worker.name, move || {
                loop {
                    let edge_index = (worker.work)();
                    wakers[usize::from(edge_index)].wake();
                }
            })?;
        }

        for HelperThread { name, run } in self.helper_threads.drain(..) {
            threads::spawn(name, run)?;
        }
        memory::start_prefault_thread()?;
        budget::start_trim_thread()
    }

    fn loop_setup(
        &self,
        index: usize,
        runtime: Runtime,
        listeners: &Listeners,
    ) -> io::Result<LoopSetup> {
        let spec = &self.config.loops[index];
        // The first edge accepts all client connections, and its `Balancer` distributes them. Every
        // edge receives datagrams.
        let accepts = |listener: Listener| {
            let owner = if listener == Listener::PEERS {
                Endpoint::Stage(Stage::Peer)
            } else {
                Endpoint::Edge(0)
            };
            owner.loop_index(&self.config.loops) == index
        };

        Ok(LoopSetup {
            listeners: duplicate_sockets(&listeners.doors, accepts, |socket| socket.try_clone())?,
            datagrams: duplicate_sockets(
                &listeners.datagrams,
                |_| spec.runs(Stage::Edge),
                |socket| socket.try_clone(),
            )?,
            dir: (spec.runs(Stage::Wal) || spec.runs(Stage::Checkpoint)).then(|| self.dir.clone()),
            counters: self.counters[index].clone(),
            buffer_count: start::buffer_count(runtime, self.config.loops.len()),
            busy_poll: if spec.stages == [Stage::Checkpoint] {
                Nanos(0)
            } else {
                self.config.busy_poll
            },
            ..LoopSetup::new(self.wakers[index].clone())
        })
    }

    /// Returns the waker of the loop that runs `endpoint`.
    fn waker(&self, endpoint: Endpoint) -> Arc<LoopWaker> {
        self.wakers[endpoint.loop_index(&self.config.loops)].clone()
    }
}

fn sleep(time: Nanos) {
    std::thread::sleep(std::time::Duration::from_nanos(time.0));
}

/// Runs `task` on a new thread, or on this one if the system has no thread to spare.
fn spawn(task: BackgroundTask) {
    let (sender, receiver) = mpsc::channel::<BackgroundTask>();
    let _ = threads::spawn("load", move || receiver.into_iter().for_each(|task| task()));
    if let Err(mpsc::SendError(task)) = sender.send(task) {
        task();
    }
}

fn new_waker() -> Result<Arc<LoopWaker>, StartError> {
    LoopWaker::new().map_err(StartError::Thread)
}

fn build_core(
    config: &Config,
    Storage { mut disk, wal, .. }: Storage,
    tuning: &Tuning,
    realms: &Realms,
    wakers: &[Arc<LoopWaker>],
) -> Result<(CoreStages, Vec<EdgeChannels>, AdminChannels), StartError> {
    let _span = tracing::error_span!("recovery").entered();
    let waker = |from: Endpoint, to: Endpoint| -> Arc<dyn ChannelWaker> {
        let from = from.loop_index(&config.loops);
        let to = to.loop_index(&config.loops);
        if from == to { noop_waker() } else { wakers[to].clone() }
    };

    let edge_count = layout::edge_count(&config.loops);
    CoreStages::with_wakers(clock::now(), wal, &mut disk, tuning, realms, edge_count, waker)
        .map_err(|error| wal_error(config, error))
}

fn tuning(config: &Config, params: &Params, memory_budget: u64) -> Tuning {
    let mut tuning =
        Tuning { seed: random(), order: OrderLimits::from_params(params), ..Tuning::default() };
    tuning.timing.heartbeat = config.heartbeat;
    tuning.timing.election_timeout = config.election_timeout;
    tuning.timing.margin_min = config.suspicion_margin;
    // A write must outlast an election that needs several rounds.
    tuning.order.proposal_timeout.0 =
        tuning.order.proposal_timeout.0.max(3 * config.election_timeout.0);
    tuning.timing.lease = config.lease_reads;
    tuning.level_cap = config.hold_feature_level;

    budget::apply(memory_budget, &mut tuning);
    tuning.checkpoints.sleep = sleep;
    tuning.checkpoints.spawn = spawn;
    tuning.order.replay_bytes = config.replay_bytes.unwrap_or(tuning.order.replay_bytes);
    tuning.order.work_limits = config
        .atomic_records_max
        .map(|atomic_records_max| WorkLimits { atomic_records_max, ..WorkLimits::default() });
    tuning
}

/// Gives the stages the key with which this node proves its identity, and returns that key.
fn load_directory_key(
    core: &mut CoreStages,
    dir: &DataDir,
) -> Result<Option<Arc<DirKey>>, StartError> {
    let key = dir.key()?.map(Arc::new);
    core.set_signing_key(key.clone(), random_bytes());
    check_directory_key(core.order.replica(), key.as_deref());
    Ok(key)
}

/// Logs an error if the cluster's membership records a key for this node that differs from `key`,
/// the key in the data directory. Other members will then reject this node.
fn check_directory_key(replica: &Replica, key: Option<&DirKey>) {
    let member_id = replica.member_id();
    let fingerprint = key.map(DirKey::fingerprint);
    if replica.keys().iter().any(|(member, key)| *member == member_id && Some(*key) != fingerprint)
    {
        tracing::error!(
            "the configuration records another key for this data directory, so other members will \
             reject this node: restore its file `key` from a copy, or format a new directory and \
             replace the member"
        );
    }
}

fn configure_peers(
    peers: &mut Peers,
    config: &Config,
    security: &Security,
) -> Result<(), StartError> {
    if let Some(secrets) = &security.peer_secrets {
        peers.set_secrets(secrets.clone());
    }
    if let Some((_, address)) =
        config.listen.iter().find(|(listener, _)| *listener == Listener::PEERS)
    {
        peers.set_listen_port(address.port());
    }

    peers.set_resolver(Box::new(Resolver::start().map_err(StartError::Thread)?));
    if config.trusted_peers.is_empty() {
        peers.set_join_peers(config.members.iter().map(|(_, address)| address.clone()).collect());
    } else {
        peers.set_trusted_peers(config.trusted_peers.clone());
    }

    if config.host_tls.is_some() {
        peers.enable_host_verification();
    }
    Ok(())
}

/// Sets the limits of background I/O, and starts to watch the free space.
fn configure_disk(
    core: &CoreStages,
    config: &Config,
    dir: &Arc<DataDir>,
    params: Params,
    memory_budget: u64,
) -> Result<(), StartError> {
    let volume = core.order.volume();
    volume.checkpoints.memory_budget_bytes.set(memory_budget);

    let pacer = dir.pacer.get_or_init(|| volume.pacer.clone());
    pacer.is_disabled.store(!config.paces_background_io, Ordering::Relaxed);

    disk_space::watch(config, dir.clone(), params, volume).map_err(StartError::Thread)
}

/// The node-wide parts of the protocols, and what their setup hooks have added to the node.
struct OpenedProtocols {
    doors: Servers,
    extensions: admin::Extensions,
    helper_threads: Vec<HelperThread>,
}

fn open_protocols(
    config: &Config,
    core: &CoreStages,
    edge_wakers: &[Arc<LoopWaker>],
    account: &MemoryAccount,
) -> Result<OpenedProtocols, StartError> {
    let forward_budget = account.forward_budget.clone();
    let mut host = Host { forward_budget, ..start::host(edge_wakers.to_vec()) };
    let mut configs = config.protocols.clone();
    let mut extensions = admin::Extensions::default();
    let mut helper_threads = Vec::new();

    let mut setup = NodeSetup {
        data_dir: &config.data_dir,
        volume: core.order.volume(),
        edge_wakers,
        configs: &mut configs,
        host: &mut host,
        admin: &mut extensions,
        threads: &mut helper_threads,
    };
    config.registry.setup_hooks.iter().try_for_each(|hook| hook(&mut setup))?;

    // A Unix socket has no IP address, so the doors see it as a loopback listener.
    let unix_listeners =
        config.listen_unix.iter().map(|(door, _)| (*door, ([127, 0, 0, 1], 0).into()));
    let listeners: Vec<_> = config.listen.iter().copied().chain(unix_listeners).collect();
    let doors = Servers::open(&configs, &listeners, &host)?;
    Ok(OpenedProtocols { doors, extensions, helper_threads })
}

fn share_admission(edges: &mut [Edge], config: &Config) {
    let admission = Arc::new(NodeAdmission::new(edges.len()).with_weights(config.weights.clone()));
    for (index, edge) in edges.iter_mut().enumerate() {
        edge.set_admission(admission.clone(), index);
    }
}

/// Shares the edges' counters with the apply stage and the protocols.
fn connect_edges(core: &mut CoreStages, edges: &[Edge], doors: &Servers) {
    core.apply.set_abandoned_reads(edges.iter().map(Edge::abandoned_reads).collect());
    core.apply.set_read_barriers(edges.iter().map(Edge::read_barrier).collect());
    core.apply.set_client_account(edges[0].account());

    let edge_counters = edges.iter().map(Edge::counters).collect();
    let metrics = metric_sources::node_metrics(&core.order, &core.peers, edge_counters);
    doors.set_node_metrics(&Arc::new(metrics));
}

fn build_edges(
    channels: Vec<EdgeChannels>,
    balancers: &[Balancer],
    replica: &Replica,
    doors: &Servers,
    realms: &Realms,
    account: &Arc<MemoryAccount>,
) -> Vec<Edge> {
    let build_edge = |(index, channels): (usize, EdgeChannels)| {
        let origin = Origin::new(replica.node_id(), index as u8, replica.boot());
        let limits = ConnectionLimits {
            connections_max: balancers[index].connections_max(),
            ..Default::default()
        };

        let mut edge = Edge::new(
            origin,
            account.edge_limits(),
            limits,
            doors.new_door(origin),
            realms,
            channels,
        );
        edge.set_account(account.clone(), index);
        edge
    };
    channels.into_iter().enumerate().map(build_edge).collect()
}

/// Duplicates the sockets that `is_selected` accepts.
fn duplicate_sockets<S>(
    sockets: &[(Listener, S)],
    is_selected: impl Fn(Listener) -> bool,
    duplicate: fn(&S) -> io::Result<S>,
) -> io::Result<Vec<(Listener, S)>> {
    let own_sockets = sockets.iter().filter(|(listener, _)| is_selected(*listener));
    own_sockets.map(|(listener, socket)| Ok((*listener, duplicate(socket)?))).collect()
}

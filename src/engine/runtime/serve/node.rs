//! Builds the stages of a node, and starts the threads that run them.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_api::{Realms, WorkLimits};
use quorate_base::channel::{ChannelWaker, noop_waker};
use quorate_base::ports::Listener;
use quorate_base::{Nanos, Origin};
use quorate_doors::{Host, Servers};
use quorate_observe::{LoopCounters, Task};
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::edge::{ConnectionLimits, Edge, EdgeChannels};
use quorate_pipeline::layout::{self, Endpoint, Stage};
use quorate_pipeline::loop_stages::LoopStages;
use quorate_pipeline::node::{AdminChannels, CoreStages, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::peer::{DirKey, Peers};
use quorate_replica::Replica;
use quorate_wal::Params;

use super::Storage;
use super::security::Security;
use crate::admin::token::Token;
use crate::admin::{self, MetricsSource};
use crate::balancer::Balancer;
use crate::config::{Config, Runtime};
use crate::entropy::{random, random_bytes};
use crate::exit::LoopError;
use crate::loop_threads::LoopThreads;
use crate::mover::PreparedMover;
use crate::resolver::Resolver;
use crate::start::{self, Listeners};
use crate::start_error::{StartError, wal_error};
use crate::threads;
use crate::tls_layer::TlsLayer;
use crate::{DataDir, LoopSetup, LoopWaker, budget, clock, disk_space, memory, metric_sources};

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
    mover: Option<PreparedMover>,
    /// The wakers and counters of the event loops, in the order of `config.loops`.
    wakers: Vec<Arc<LoopWaker>>,
    counters: Vec<Arc<LoopCounters>>,
}

impl<'a> Node<'a> {
    /// Creates the stages and the doors. Also returns the admin port's channels to the `order`
    /// stage.
    pub fn build(
        config: &'a Config,
        storage: Storage,
        security: Security,
    ) -> Result<(Node<'a>, AdminChannels), StartError> {
        let Storage { dir, mut disk, params, wal } = storage;
        if !dir.uses_direct_io() {
            tracing::warn!(
                "O_DIRECT is not available in the data directory. Writes are as durable without \
                 it, but slower"
            );
        }
        let memory_budget = config.memory_limit.unwrap_or_else(budget::default);
        let tuning = tuning(config, &params, memory_budget);
        let realms = realms(config, memory_budget);
        let loops = &config.loops;
        let edge_count = layout::edge_count(loops);
        let wakers = loops.iter().map(|_| new_waker()).collect::<Result<Vec<_>, _>>()?;
        let channel_waker = |from: Endpoint, to: Endpoint| -> Arc<dyn ChannelWaker> {
            let from = from.loop_index(loops);
            let to = to.loop_index(loops);
            if from == to { noop_waker() } else { wakers[to].clone() }
        };
        let (mut core, edge_channels, admin_channels) = tracing::error_span!("recovery")
            .in_scope(|| {
                CoreStages::with_wakers(
                    clock::now(),
                    wal,
                    &mut disk,
                    &tuning,
                    &realms,
                    edge_count,
                    channel_waker,
                )
            })
            .map_err(|error| wal_error(config, error))?;

        let dir_key = dir.key()?.map(Arc::new);
        core.set_signing_key(dir_key.clone(), random_bytes());
        check_directory_key(core.order.replica(), dir_key.as_deref());
        configure_peers(&mut core.peers, config, &security)?;
        core.order.volume().checkpoints.memory_budget_bytes.set(memory_budget);
        let pacer = dir.pacer.get_or_init(|| core.order.volume().pacer.clone());
        pacer.is_disabled.store(!config.paces_background_io, Ordering::Relaxed);
        disk_space::watch(config, dir.clone(), params, core.order.volume())
            .map_err(StartError::Thread)?;

        let mover = match &config.move_config {
            Some(move_config) => Some(PreparedMover::new(move_config, edge_count, new_waker()?)?),
            None => None,
        };
        let account = Arc::new(MemoryAccount::new(tuning.client_bytes, edge_count));
        let host = Host {
            forward_budget: account.forward_budget.clone(),
            ..start::host(wakers[..edge_count].to_vec())
        };
        let doors = open_doors(config, &host, mover.as_ref())?;
        let balancers = Balancer::for_edges(&wakers[..edge_count], start::clients_max(config));
        let edges =
            build_edges(edge_channels, &balancers, core.order.replica(), &doors, &realms, &account);
        core.apply.set_abandoned_reads(edges.iter().map(Edge::abandoned_reads).collect());
        let edge_counters = edges.iter().map(Edge::counters).collect();
        doors.set_node_metrics(&Arc::new(metric_sources::node_metrics(
            &core.order,
            &core.peers,
            edge_counters,
        )));

        let doors = Arc::new(doors);
        let counters = loops.iter().map(|_| Arc::default()).collect();
        let node = Node {
            config,
            security,
            dir,
            dir_key,
            core,
            edges,
            balancers,
            doors,
            account,
            mover,
            wakers,
            counters,
        };
        Ok((node, admin_channels))
    }

    /// Connects the admin port to the stages.
    pub fn admin_backend(
        &mut self,
        channels: AdminChannels,
        token: Token,
        runtime: Runtime,
    ) -> admin::Backend {
        let (mailbox, peer_mailbox) =
            admin::Mailbox::open(self.waker(Endpoint::Stage(Stage::Peer)));
        self.core.peers.set_mailbox(peer_mailbox);
        let Security { tls, peer_secrets, reload_errors } = &self.security;
        let order_waker = self.waker(Endpoint::Stage(Stage::Order));
        let peer_client = admin::PeerClient {
            keys: tls.clone(),
            secrets: peer_secrets.clone(),
            key: self.dir_key.clone(),
        };
        let latencies = self.edges.iter().flat_map(Edge::latencies).collect();
        admin::Backend {
            node_client: admin::NodeClient::new(channels.requests, channels.responses, order_waker),
            doors: self.doors.clone(),
            wakers: self.wakers.clone(),
            metrics_sources: self
                .metrics_sources(metric_sources::channel_metrics(channels.depths), runtime),
            downloads: Arc::default(),
            tls: tls.clone(),
            permissions: self.config.permissions.clone(),
            token,
            reload_errors: reload_errors.clone(),
            dashboard_writes: self.config.admin_write,
            admin_address: self.config.admin,
            trackers: RefCell::new(metric_sources::latency_trackers(latencies, &self.core.order)),
            peer_client,
            mailbox: RefCell::new(Some(mailbox)),
            connections: admin::ConnectionLister::new(
                self.edges.iter().map(Edge::admin_handle).collect(),
            ),
            mover: self.mover.as_ref().map(|mover| mover.mailbox.clone()),
            notify_ready: true,
            exit_on_removal: self.config.exit_on_removal,
            is_removed: Arc::default(),
        }
    }

    fn metrics_sources(
        &self,
        channel_metrics: MetricsSource,
        runtime: Runtime,
    ) -> Vec<MetricsSource> {
        let process_metrics: MetricsSource = Box::new(metric_sources::write_process_metrics);
        let mut sources =
            vec![process_metrics, metric_sources::memory_metrics(self.account.clone())];
        sources.extend(
            self.edges
                .iter()
                .enumerate()
                .map(|(index, edge)| metric_sources::edge_metrics(index, edge)),
        );
        sources.push(metric_sources::order_metrics(&self.core.order));
        sources.push(metric_sources::peer_metrics(&self.core.peers));
        sources.push(channel_metrics);
        let is_direct = self.dir.uses_direct_io();
        sources.push(Box::new(move |writer| {
            writer.gauge(
                "io_uring",
                "1 if the node uses io_uring, and 0 if it uses epoll.",
                &[],
                u64::from(runtime != Runtime::Epoll),
            );
            writer.gauge(
                "direct_io",
                "1 if the node's files bypass the page cache.",
                &[],
                u64::from(is_direct),
            );
        }));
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
            let counters = setup.counters.clone();
            // Only the first loops have an edge. The others have no client connections.
            let handshake_budget =
                self.account.handshake_budgets.get(index).cloned().unwrap_or_default();
            threads.spawn(
                spec,
                setup,
                move || TlsLayer::new(stages, tls, counters, handshake_budget),
                exit_result,
            )?;
        }
        Ok(threads)
    }

    /// Starts the doors' workers, the mover, and the thread that prefaults memory.
    fn start_helper_threads(&mut self) -> io::Result<()> {
        let edge_wakers: Vec<_> =
            (0..self.edges.len()).map(|index| self.waker(Endpoint::Edge(index))).collect();
        for mut worker in self.doors.workers() {
            let wakers = edge_wakers.clone();
            let pacer = self.core.order.volume().pacer.clone();
            threads::spawn(worker.name, move || {
                loop {
                    let edge_index = (worker.work)();
                    wakers[usize::from(edge_index)].wake();
                    if worker.is_paced {
                        pacer.mark(Task::Scan, clock::now());
                        sleep(pacer.pause_after(clock::now(), PACED_JOB_TIME));
                    }
                }
            })?;
        }
        if let Some(mover) = self.mover.take() {
            mover.start(self.config.data_dir.clone(), self.core.order.volume(), edge_wakers)?;
        }
        memory::start_prefault_thread()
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

fn new_waker() -> Result<Arc<LoopWaker>, StartError> {
    LoopWaker::new().map_err(StartError::Thread)
}

fn realms(config: &Config, memory_budget: u64) -> Realms {
    let mut settings = quorate_doors::RealmSettings::default();
    settings.kv.auto_compact_limit = config.kv_auto_compact.then_some(memory_budget / 8);
    settings.realms()
}

fn tuning(config: &Config, params: &Params, memory_budget: u64) -> Tuning {
    let mut tuning =
        Tuning { seed: random(), order: OrderLimits::from_params(params), ..Tuning::default() };
    tuning.timing.heartbeat = config.heartbeat;
    tuning.timing.election_timeout = config.election_timeout;
    // A write must outlast an election that needs several rounds.
    tuning.order.proposal_timeout.0 =
        tuning.order.proposal_timeout.0.max(3 * config.election_timeout.0);
    tuning.timing.lease = config.lease_reads;
    tuning.level_cap = config.hold_feature_level;

    budget::apply(memory_budget, &mut tuning);
    tuning.checkpoints.sleep = sleep;
    tuning.order.replay_bytes = config.replay_bytes.unwrap_or(tuning.order.replay_bytes);
    tuning.order.work_limits = config
        .atomic_records_max
        .map(|atomic_records_max| WorkLimits { atomic_records_max, ..WorkLimits::default() });
    tuning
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

fn open_doors(
    config: &Config,
    host: &Host,
    mover: Option<&PreparedMover>,
) -> Result<Servers, StartError> {
    // A Unix socket has no IP address, so the doors see it as a loopback listener.
    let unix_listeners =
        config.listen_unix.iter().map(|(door, _)| (*door, ([127, 0, 0, 1], 0).into()));
    let listeners: Vec<_> = config.listen.iter().copied().chain(unix_listeners).collect();

    let mut configs = config.doors.clone();
    configs.etcd.mover = mover.map(|mover| mover.channels.clone());
    Ok(Servers::open(&configs, &listeners, host)?)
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

fn exit_result(tls_layer: TlsLayer<LoopStages>) -> Result<(), LoopError> {
    let stages = tls_layer.into_inner();
    let Some(reason) = stages.halt_reason() else { return Ok(()) };
    Err(LoopError::Halted { reason: reason.to_owned(), is_data_damaged: stages.is_data_damaged() })
}

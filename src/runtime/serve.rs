//! Runs a node: opens the data directory, connects the stages and starts the loops.

use std::cell::RefCell;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_base::checksum::hash128;
use quorate_base::ports::{BlockingDisk, File, Listener};
use quorate_base::{
    BlockMut, BootCount, Chain, ClusterId, Incarnation, Member, MemberId, Membership, NodeId, Origin, Permissions, Role,
};
use quorate_doors::{Host, Servers};
use quorate_journal::message::Base;
use quorate_journal::snapshot::{self, Trailer, VerifiedSnapshot};
use quorate_journal::{self as journal, ExpectedOwner, OpenError, OpenedJournal, Params, superblock};
use quorate_observe::LoopCounters;
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::channel::{ChannelWaker, noop_waker};
use quorate_pipeline::edge::{ConnectionLimits, Edge};
use quorate_pipeline::layout::{Endpoint, Stage};
use quorate_pipeline::node::{CoreStages, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::peer::DirKey;
use quorate_pipeline::stages::LoopStages;
use quorate_replica::Replica;

use crate::config::{Config, Runtime};
use crate::keys::KeyRing;
use crate::reload::{self, Reloader};
use crate::resolver::Resolver;
use crate::start::StartError;
use crate::tls_layer::TlsLayer;
use crate::{
    DataDir, FileDisk, LoopSetup, LoopThreads, LoopWaker, admin, blocker_files, budget, clock, disk_space, memory,
    metric_sources, mover, start,
};

/// The configuration file, and a function that reads the admin port's permissions from it.
pub struct PermissionsSource {
    pub file: PathBuf,
    pub read: Box<dyn Fn() -> Result<Permissions, String> + Send>,
}

/// Runs the node until SIGTERM, SIGINT or a disk failure. `permissions_source` reloads the admin permissions when the
/// configuration file changes.
pub fn serve(config: Config, permissions_source: Option<PermissionsSource>) -> Result<(), StartError> {
    serve_with(config, permissions_source, None)
}

/// Like `serve`, with an additional `Reloader`.
pub fn serve_with(
    mut config: Config,
    permissions_source: Option<PermissionsSource>,
    extra_reloader: Option<Reloader>,
) -> Result<(), StartError> {
    let runtime = start::check_host(&config)?;
    let mut threads = LoopThreads::new(runtime);
    let keys = KeyRing::open(&config)?;
    let permissions = admin::SharedPermissions::new(config.permissions.clone());
    let mut reloaders: Vec<Reloader> = keys.iter().map(|keys| keys.reloader(&config)).collect();
    reloaders.extend(permissions_source.map(|PermissionsSource { file, read }| {
        let permissions = permissions.clone();
        Reloader::new(vec![file], move || read().map(|read| permissions.replace(read)))
    }));
    reloaders.extend(extra_reloader);
    let secrets = start::load_secrets(&config)?;
    reloaders.extend(secrets.as_ref().and_then(|secrets| start::secrets_reloader(&config, secrets)));
    let reload_errors = reload::watch(reloaders).map_err(StartError::Thread)?;
    let dir = Arc::new(DataDir::open(&config.data_dir)?);
    let listeners = start::listen(&mut config)?;
    // Use a temporary `FileDisk`, because opening the log waits until no file is open for writing.
    let params = disk_space::for_existing_directory(&config, &mut FileDisk::new(dir.clone()))?.params();
    let mut disk = FileDisk::new(dir.clone());
    let opened = open_journal(&config, &params, &mut disk)?;
    blocker_files::create(&config.data_dir); // Directories of older releases lack these files.
    let token = admin::token::Token::create(&config.data_dir, config.admin);
    config.doors.accept_admin_token(&token.secret);
    log_startup(&config, &opened, runtime);

    let mut tuning = Tuning { seed: random(), order: OrderLimits::from_params(&params), ..Tuning::default() };
    (tuning.timing.heartbeat, tuning.timing.election_timeout) = (config.heartbeat, config.election_timeout);
    tuning.timing.lease = config.lease_reads;
    tuning.level_cap = config.hold_feature_level;
    tuning.kv_auto_compaction = config.kv_auto_compact.then_some(u64::MAX);
    let memory_budget = config.memory_limit.unwrap_or_else(budget::default);
    budget::apply(memory_budget, &mut tuning);
    tuning.checkpoints.sleep = |time| std::thread::sleep(std::time::Duration::from_nanos(time.0));
    let loops = &config.loops;
    let wakers = loops.iter().map(|_| LoopWaker::new()).collect::<Result<Vec<_>, _>>();
    let wakers = wakers.map_err(StartError::Thread)?;
    let edge_count = loops.iter().filter(|spec| spec.runs(Stage::Edge)).count();
    let loop_index = |endpoint: Endpoint| endpoint.loop_index(loops);
    let waker = |from: Endpoint, to: Endpoint| -> Arc<dyn ChannelWaker> {
        if loop_index(from) == loop_index(to) { noop_waker() } else { wakers[loop_index(to)].clone() }
    };
    let (mut core, edge_channels, admin_channels) =
        CoreStages::with_wakers(clock::now(), opened, &mut disk, &tuning, edge_count, waker)
            .map_err(|error| journal_error(&config, error))?;

    let key = dir.key()?.map(Arc::new);
    core.set_signing_key(key.clone(), random_bytes());
    check_directory_key(core.order.replica(), key.as_deref());
    if let Some(secrets) = &secrets {
        core.peers.set_secrets(secrets.clone());
    }
    let (mailbox, peer_mailbox) = admin::Mailbox::open(wakers[loop_index(Endpoint::Stage(Stage::Peer))].clone());
    core.peers.set_mailbox(peer_mailbox);
    if let Some((_, listener)) = config.listen.iter().find(|(door, _)| *door == Listener::PEERS) {
        core.peers.set_listen_port(listener.port());
    }
    core.peers.set_resolver(Box::new(Resolver::start().map_err(StartError::Thread)?));
    match config.trusted_peers.is_empty() {
        true => core.peers.set_join_peers(config.members.iter().map(|(_, listener)| listener.clone()).collect()),
        false => core.peers.set_trusted_peers(config.trusted_peers.clone()),
    }
    if config.host_tls.is_some() {
        core.peers.enable_host_verification();
    }
    core.order.volume().checkpoints.memory_budget_bytes.set(memory_budget);
    disk_space::watch(&config, params, core.order.volume()).map_err(StartError::Thread)?;
    let replica = core.order.replica();
    let (node_id, boot) = (replica.node_id(), replica.boot());
    let mover = match &config.move_config {
        Some(keys) => Some(mover::PreparedMover::new(keys, edge_count, LoopWaker::new().map_err(StartError::Thread)?)?),
        None => None,
    };
    let account = Arc::new(MemoryAccount::new(tuning.client_bytes, edge_count));
    let host = Host {
        mover: mover.as_ref().map(|mover| mover.channels.clone()),
        forward_budget: account.forward_budget.clone(),
        ..start::host(edge_count)
    };
    let unix_listeners = config.listen_unix.iter().map(|(door, _)| (*door, ([127, 0, 0, 1], 0).into()));
    let doors =
        Servers::open(&config.doors, &Vec::from_iter(config.listen.iter().copied().chain(unix_listeners)), &host)?;
    let mut metric_sources = vec![metric_sources::process_metrics(), metric_sources::memory_metrics(account.clone())];
    let (mut edge_counters, mut latencies, mut edge_handles) = (Vec::new(), Vec::new(), Vec::new());
    let mut edges = Vec::new();
    for (edge_index, channels) in edge_channels.into_iter().enumerate() {
        let origin = Origin::new(node_id, edge_index as u8, boot);
        let mut edge =
            Edge::new(origin, account.edge_limits(), ConnectionLimits::default(), doors.new_door(origin), channels);
        edge.set_account(account.clone(), edge_index);
        metric_sources.push(metric_sources::edge_metrics(edge_index, &edge));
        edge_counters.push(edge.counters());
        edge_handles.push(edge.admin_handle());
        latencies.extend(edge.latencies());
        edges.push(edge);
    }
    core.apply.set_abandoned_reads(edges.iter().map(Edge::abandoned_reads).collect());
    let trackers = metric_sources::latency_trackers(latencies, &core.order);
    doors.set_node_metrics(&Arc::new(metric_sources::node_metrics(&core.order, &core.peers, edge_counters)));
    let doors = Arc::new(doors);
    metric_sources.extend([
        metric_sources::order_metrics(&core.order),
        metric_sources::peer_metrics(&core.peers),
        metric_sources::channel_metrics(admin_channels.depths),
    ]);
    let order_loop = loop_index(Endpoint::Stage(Stage::Order));
    let stage_groups = LoopStages::distribute(loops, core, edges, doors.clone());

    let mut prepared_loops = Vec::new();
    for ((spec, waker), stages) in loops.iter().zip(&wakers).zip(stage_groups) {
        let counters = Arc::new(LoopCounters::default());
        metric_sources.push(metric_sources::loop_metrics(spec.name.clone(), counters.clone()));
        // Every edge gets all client listeners, and the kernel wakes one edge per connection. Only the peer stage gets the peer
        // listener.
        let serves_listener =
            |listener: Listener| spec.runs(if listener == Listener::PEERS { Stage::Peer } else { Stage::Edge });
        let loop_listeners = listeners.doors.iter().filter(|(listener, _)| serves_listener(*listener));
        let loop_listeners =
            loop_listeners.map(|(listener, socket)| Ok((*listener, socket.try_clone()?))).collect::<Result<_, _>>();
        let datagrams = listeners.datagrams.iter().filter(|(listener, _)| serves_listener(*listener));
        let datagrams =
            datagrams.map(|(listener, socket)| Ok((*listener, socket.try_clone()?))).collect::<Result<_, _>>();
        let setup = LoopSetup {
            listeners: loop_listeners.map_err(StartError::Thread)?,
            datagrams: datagrams.map_err(StartError::Thread)?,
            dir: spec.runs(Stage::Store).then(|| dir.clone()),
            counters,
            connections_max: start::clients_max(&config),
            buffer_count: start::buffer_count(runtime, loops.len()),
            ..LoopSetup::new(waker.clone())
        };
        prepared_loops.push((spec, setup, stages));
    }
    drop((listeners.doors, listeners.datagrams));
    let edge_wakers: Vec<_> =
        (0..edge_count).map(|edge_index| wakers[loop_index(Endpoint::Edge(edge_index))].clone()).collect();
    for mut worker in doors.workers() {
        let wakers = edge_wakers.clone();
        let work = move || {
            loop {
                wakers[usize::from((worker.work)())].wake();
            }
        };
        std::thread::Builder::new().name(worker.name.into()).spawn(work).map_err(StartError::Thread)?;
    }
    let peer_client = admin::PeerClient { keys: keys.clone(), secrets, key };
    let node_client =
        admin::NodeClient::new(admin_channels.requests, admin_channels.responses, wakers[order_loop].clone());
    let metric_doors = doors.clone();
    metric_sources.push(Box::new(move |writer| metric_doors.write_metrics(clock::now(), writer)));
    let backend = admin::Backend {
        node_client,
        doors,
        wakers: wakers.clone(),
        metrics_sources: metric_sources,
        downloads: Arc::default(),
        tls: keys.clone(),
        permissions,
        token,
        rejected_files: reload_errors,
        dashboard_writes: config.admin_write,
        admin_address: config.admin,
        trackers: RefCell::new(trackers),
        peer_client,
        mailbox: RefCell::new(Some(mailbox)),
        connections: admin::ConnectionLister::new(edge_handles),
        mover: mover.as_ref().map(|mover| mover.mailbox.clone()),
        notify_ready: true,
        exit_on_removal: config.exit_on_removal,
    };
    admin::start(listeners.admin, backend).map_err(StartError::Thread)?;
    mover.map_or(Ok(()), |mover| mover.start(config.data_dir.clone(), edge_wakers)).map_err(StartError::Thread)?;
    memory::start_prefault_thread().map_err(StartError::Thread)?;
    // Loops stop in the order in which they were started. The loop with the order stage must stop first, because it needs the
    // other loops to transfer leadership.
    prepared_loops.rotate_left(order_loop);
    for (spec, setup, stages) in prepared_loops {
        let exit_result = |tls_layer: TlsLayer<LoopStages>| {
            tls_layer.into_inner().halt_reason().map_or(Ok(()), |error| Err(error.to_owned()))
        };
        let (keys, counters, budget) = (keys.clone(), setup.counters.clone(), account.handshake_budget.clone());
        threads
            .spawn(spec, setup, move || TlsLayer::new(stages, keys, counters, budget), exit_result)
            .map_err(StartError::Thread)?;
    }
    threads.wait().map_err(StartError::LoopFailed)?;
    tracing::info!("stopped");
    Ok(())
}

/// Returns the node that owns the data directory, or `None` if the directory is new or its formatting was interrupted. Removes
/// the superblock of an interrupted format.
pub fn data_dir_owner(config: &Config) -> Result<Option<NodeId>, StartError> {
    if !config.data_dir.join(File::Superblock.to_string()).exists() {
        return Ok(None);
    }
    let mut disk = FileDisk::new(Arc::new(DataDir::open(&config.data_dir)?));
    match superblock::choose_newest(&superblock::read(&mut disk)) {
        Ok(superblock) => Ok(Some(superblock.node)),
        Err(OpenError::FormatInterrupted) => {
            disk.remove(File::Superblock)?;
            Ok(None)
        }
        Err(error) => Err(journal_error(config, error)),
    }
}

/// Formats the data directory of a new node. Returns the cluster id and the node's incarnation.
pub fn format(config: &Config, join: bool) -> Result<(ClusterId, Incarnation), StartError> {
    let dir = Arc::new(DataDir::open(&config.data_dir)?);
    let mut disk = FileDisk::new(dir.clone());
    let (cluster, member_id, members, boot) = bootstrap_values(config, join);
    let result =
        journal::format(&mut disk, cluster, member_id, members, boot, &disk_space::for_new_directory(config)?.params());
    result.map_err(|error| journal_error(config, error))?;
    dir.generate_key()?;
    dir.create_spare().map_err(|error| disk_space::measure_error(config, error))?;
    blocker_files::create(&config.data_dir);
    Ok((cluster, member_id.incarnation))
}

pub fn random_cluster_id() -> ClusterId {
    ClusterId(u128::from(random()) << 64 | u128::from(random()))
}

/// The initial values of a new directory: the cluster id, the member id, the founding members (none for a joining node), and the
/// first boot count.
pub(super) fn bootstrap_values(config: &Config, join: bool) -> (ClusterId, MemberId, Membership, BootCount) {
    let cluster = config.cluster.unwrap_or_else(random_cluster_id);
    let incarnation = Incarnation(random().max(1));
    let member_id = MemberId { id: config.node, incarnation };
    // Founding members are formatted separately, so they do not know each other's incarnations yet. The first leader records the
    // incarnations in the log once it has been in contact with all founders.
    let is_single_voter = config.members.len() <= 1 + config.learners.len();
    let voter_incarnation = if is_single_voter { incarnation } else { Incarnation::UNKNOWN };
    let is_learner = |id: &NodeId| config.learners.contains(id);
    let founder = |(id, address): &(NodeId, String)| match is_learner(id) {
        true => Member::new(*id, Incarnation::UNKNOWN, Role::Learner, address.clone()),
        false => Member::new(*id, voter_incarnation, Role::Voter, address.clone()),
    };
    // A learner or a joining node receives the membership from the other nodes.
    let members = match (join || is_learner(&config.node), config.members.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Member::new(config.node, voter_incarnation, Role::Voter, "")],
        (false, false) => config.members.iter().map(founder).collect(),
    };
    let unix_time = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    (cluster, member_id, Membership::new(members), BootCount(unix_time.as_millis() as u64))
}

/// Formats the directory of a founding member of a new cluster. The initial state is the snapshot in `source`, which the caller
/// has verified. Boot counts begin above `max_boot`, the highest boot count in that state.
pub fn format_from_snapshot(
    config: &Config,
    verified: &VerifiedSnapshot,
    max_boot: BootCount,
    source: &mut impl BlockingDisk,
) -> Result<ClusterId, StartError> {
    let start_error = |error: OpenError| journal_error(config, error);
    let old_base = snapshot::decode_seal(&verified.seal).ok_or_else(|| start_error(OpenError::OldSnapshot))?;
    let dir = Arc::new(DataDir::open(&config.data_dir)?);
    let mut disk = FileDisk::new(dir.clone());
    if let Some((file, _)) = disk.files()?.first() {
        return Err(start_error(OpenError::Exists { file: *file }));
    }
    let (cluster, member_id, founders, first_boot) = bootstrap_values(config, false);
    // All founders derive the same chain without communicating. The cluster id makes the chain unique to this cluster.
    let chain_seed = [cluster.0.to_le_bytes(), old_base.chain.0.to_le_bytes()].concat();
    let base = Base { chain: Chain(hash128(&chain_seed)), ..old_base };
    let file = File::Snapshot(base.index);
    disk.create(file, 0)?;
    let mut offset = 0;
    while offset < verified.trailer.seal_offset() {
        let mut chunk = BlockMut::zeroed((verified.trailer.seal_offset() - offset).min(1 << 20) as usize);
        source.read(file, offset, chunk.bytes_mut())?;
        offset += chunk.len() as u64;
        disk.write(file, offset - chunk.len() as u64, &chunk.freeze())?;
    }
    let seal = snapshot::encode_seal(&base);
    let (seal_length, hash) = (seal.len() as u64, hash128(&seal));
    let trailer = Trailer { cluster, seal_length, seal_hash: hash, ..verified.trailer };
    disk.write(file, trailer.seal_offset(), &seal)?;
    disk.write(file, trailer.offset(), &trailer.encode())?;
    // Verify the copy before writing the superblock, which makes the directory valid.
    let copy_check = snapshot::read_verified(&mut disk, cluster, base.index, |_| {});
    copy_check.map_err(|error| start_error(error.into()))?;
    let boot = first_boot.max(BootCount(max_boot.0 + 1));
    let params = disk_space::for_new_directory(config)?.params();
    journal::format_at_base(&mut disk, (cluster, member_id), founders, boot, base, &params).map_err(start_error)?;
    blocker_files::create(&config.data_dir);
    dir.generate_key()?;
    Ok(cluster)
}

/// Opens the journal. Never formats a missing one, because a lost directory may have held votes and acknowledged writes.
fn open_journal(config: &Config, params: &Params, disk: &mut FileDisk) -> Result<OpenedJournal, StartError> {
    let expected = ExpectedOwner { cluster: config.cluster, node: Some(config.node) };
    journal::open(disk, params, expected, random()).map_err(|error| journal_error(config, error))
}

pub(super) fn journal_error(config: &Config, error: OpenError) -> StartError {
    StartError::Journal { dir: config.data_dir.display().to_string(), error }
}

fn log_startup(config: &Config, opened: &OpenedJournal, runtime: Runtime) {
    let report = &opened.report;
    tracing::info!(
        "node {} of cluster {}, incarnation {}, boot {}, {} batches in {} segments, promised epoch {}",
        opened.node,
        opened.cluster,
        opened.hard_state.incarnation,
        opened.hard_state.boot,
        report.present_slots,
        report.segments,
        opened.hard_state.promised
    );
    if let Some(level) = config.hold_feature_level {
        tracing::info!("hold-feature-level is set: the feature level will not rise above {level}");
    }
    if let Some(truncation) = report.truncation {
        tracing::warn!(
            "the log was truncated after batch {}: {} slots above had not been acknowledged",
            truncation.after,
            truncation.slots
        );
    }
    if !report.unknown_slots.is_empty() || report.frames_repaired > 0 {
        tracing::warn!(
            "damage: {} batches wait for a peer's copy, {} frames were repaired",
            report.unknown_slots.len(),
            report.frames_repaired
        );
    }
    if report.bad_superblocks > 0 {
        tracing::warn!(
            "{} of {} copies of the superblock were damaged or half written, and are written anew; if it happens again \
             without a loss of power, replace the disk",
            report.bad_superblocks,
            journal::COPIES
        );
    }
    for (door, address) in &config.listen {
        tracing::info!("{} door at {address}", start::door_name(*door));
    }
    if let Some(address) = config.admin {
        tracing::info!("admin door at {address}");
    }
    tracing::info!("{} loop(s) on {runtime:?}", config.loops.len());
}

/// Logs an error if the cluster configuration records a different key for this node, because other members will then reject it.
fn check_directory_key(replica: &Replica, key: Option<&DirKey>) {
    let (member_id, fingerprint) = (replica.member_id(), key.map(DirKey::fingerprint));
    if replica.keys().iter().any(|(member, key)| *member == member_id && Some(*key) != fingerprint) {
        tracing::error!(
            "the configuration records another key for this data directory, so other members will reject this node: restore \
             its file `key` from a copy, or format a new directory and replace the member"
        );
    }
}

pub fn random() -> u64 {
    u64::from_le_bytes(random_bytes())
}

/// Random bytes from the kernel.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let result = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    assert!(result.is_ok(), "/dev/urandom is there on every Linux: {result:?}");
    bytes
}

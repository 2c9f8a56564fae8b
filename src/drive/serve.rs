//! Runs a node: opens the data directory, connects the stages and starts the loops.

use std::cell::RefCell;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_base::ports::{File, Listener, Media};
use quorate_base::sum::hash128;
use quorate_base::{
    BlockMut, BootCount, Chain, ClusterId, Incarnation, Member, MemberId, Membership, NodeId, Origin, Rights,
    Role,
};
use quorate_doors::{Host, Servers};
use quorate_journal::parcel::Base;
use quorate_journal::snapshot::{self, Checked, Trailer};
use quorate_journal::{self as journal, Expect, OpenError, Opened, Params, superblock};
use quorate_observe::LoopCounters;
use quorate_pipeline::account::Account;
use quorate_pipeline::edge::{Edge, Limits};
use quorate_pipeline::lane::{Bell, silent};
use quorate_pipeline::layout::{Endpoint, Stage};
use quorate_pipeline::node::{Core, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::peer::DirKey;
use quorate_pipeline::stages::LoopStages;
use quorate_replica::Replica;

use crate::config::{Config, Runtime};
use crate::guard::Guard;
use crate::keys::KeyRing;
use crate::names::Resolver;
use crate::reload::{self, Reloader};
use crate::start::StartError;
use crate::{
    Dir, Doorbell, Files, Setup, Threads, admin, budget, clock, keep_out, memory, mover, room, sources, start,
};

/// The configuration's file, and a function that reads from it who may do what at the admin door.
pub struct Reread {
    pub file: PathBuf,
    pub read: Box<dyn Fn() -> Result<Rights, String> + Send>,
}

/// Runs the node until TERM, INT, or a failure of its disk. `reread` reads its rights again when the configuration's file
/// changes.
pub fn serve(config: Config, reread: Option<Reread>) -> Result<(), StartError> {
    serve_with(config, reread, None)
}

/// Like `serve`, with one more thing to do at a reload.
pub fn serve_with(
    mut config: Config,
    reread: Option<Reread>,
    more: Option<Reloader>,
) -> Result<(), StartError> {
    let runtime = start::check(&config)?;
    let mut threads = Threads::new(runtime);
    let keys = KeyRing::open(&config)?;
    let rights = admin::Rules::new(config.rights.clone());
    let mut files: Vec<Reloader> = keys.iter().map(|keys| keys.again(&config)).collect();
    files.extend(reread.map(|Reread { file, read }| {
        let rights = rights.clone();
        Reloader::new(vec![file], move || read().map(|read| rights.replace(read)))
    }));
    files.extend(more);
    let secrets = start::secrets(&config)?;
    files.extend(secrets.as_ref().and_then(|secrets| start::secrets_again(&config, secrets)));
    let refused = reload::watch(files).map_err(StartError::Thread)?;
    let dir = Arc::new(Dir::open(&config.data)?);
    let listeners = start::listen(&mut config)?;
    // Use a temporary `Files`, because opening the log waits until no file is open for writing.
    let params = room::of_old(&config, &mut Files::new(dir.clone()))?.params();
    let mut media = Files::new(dir.clone());
    let opened = open(&config, &params, &mut media)?;
    keep_out::make(&config.data); // Directories of older releases lack these files.
    let token = admin::token::Token::create(&config.data, config.admin);
    config.doors.accept_admin_token(&token.secret);
    tell(&config, &opened, runtime);

    let mut tuning = Tuning { seed: random(), order: OrderLimits::of(&params), ..Tuning::default() };
    (tuning.timing.heartbeat, tuning.timing.patience) = (config.heartbeat, config.patience);
    tuning.timing.lease = config.lease_reads;
    tuning.hold = config.hold_feature_level;
    tuning.kv_compacts = config.kv_compacts.then_some(u64::MAX);
    let memory = config.memory.unwrap_or_else(budget::default);
    budget::apply(memory, &mut tuning);
    tuning.checkpoints.sleep = |time| std::thread::sleep(std::time::Duration::from_nanos(time.0));
    let loops = &config.loops;
    let bells = loops.iter().map(|_| Doorbell::new()).collect::<Result<Vec<_>, _>>();
    let bells = bells.map_err(StartError::Thread)?;
    let edge_count = loops.iter().filter(|one| one.runs(Stage::Edge)).count();
    let home = |end: Endpoint| end.loop_in(loops);
    let bell = |from: Endpoint, to: Endpoint| -> Arc<dyn Bell> {
        if home(from) == home(to) { silent() } else { bells[home(to)].clone() }
    };
    let (mut core, ends, operator) =
        Core::across(clock::now(), opened, &mut media, &tuning, edge_count, bell)
            .map_err(|why| journal_error(&config, why))?;

    let key = dir.key()?.map(Arc::new);
    core.sign_with(key.clone(), random_bytes());
    tell_key(core.order.replica(), key.as_deref());
    if let Some(secrets) = &secrets {
        core.peers.believe_only(secrets.clone());
    }
    let (desk, for_peers) = admin::Desk::open(bells[home(Endpoint::Stage(Stage::Peer))].clone());
    core.peers.answer_by(for_peers);
    if let Some((_, at)) = config.listen.iter().find(|(door, _)| *door == Listener::PEERS) {
        core.peers.listen_at(at.port());
    }
    core.peers.find_by(Box::new(Resolver::start().map_err(StartError::Thread)?));
    match config.trusted_peers.is_empty() {
        true => core.peers.trust_while_joining(config.members.iter().map(|(_, at)| at.clone()).collect()),
        false => core.peers.trust(config.trusted_peers.clone()),
    }
    if config.by_host.is_some() {
        core.peers.know_by_host();
    }
    core.order.volume().checkpoints.memory_budget_bytes.set(memory);
    room::watch(&config, params, core.order.volume()).map_err(StartError::Thread)?;
    let replica = core.order.replica();
    let (me, boot) = (replica.me(), replica.boot());
    let mover = match &config.moves {
        Some(keys) => {
            Some(mover::Prepared::new(keys, edge_count, Doorbell::new().map_err(StartError::Thread)?)?)
        }
        None => None,
    };
    let account = Arc::new(Account::new(tuning.client_bytes, edge_count));
    let host = Host {
        exchange: mover.as_ref().map(|mover| mover.exchange.clone()),
        forwarded: account.forwarded.clone(),
        ..start::host(edge_count)
    };
    let local = config.listen_unix.iter().map(|(door, _)| (*door, ([127, 0, 0, 1], 0).into()));
    let doors =
        Servers::open(&config.doors, &Vec::from_iter(config.listen.iter().copied().chain(local)), &host)?;
    let mut pages = vec![sources::of_process(), sources::of_account(account.clone())];
    let (mut edge_counters, mut waited, mut rosters) = (Vec::new(), Vec::new(), Vec::new());
    let mut edges = Vec::new();
    for (lane, lanes) in ends.into_iter().enumerate() {
        let origin = Origin::new(me, lane as u8, boot);
        let mut edge = Edge::new(origin, account.bounds(), Limits::default(), doors.lane(origin), lanes);
        edge.charge_to(account.clone(), lane);
        pages.push(sources::of_edge(lane, &edge));
        edge_counters.push(edge.counters());
        rosters.push(edge.roster());
        waited.extend(edge.latencies());
        edges.push(edge);
    }
    core.apply.skip_reads(edges.iter().map(Edge::abandoned).collect());
    let trackers = sources::trackers(waited, &core.order);
    doors.count(&Arc::new(sources::of_house(&core.order, &core.peers, edge_counters)));
    let doors = Arc::new(doors);
    pages.extend([
        sources::of_order(&core.order),
        sources::of_peers(&core.peers),
        sources::of_lanes(operator.lanes),
    ]);
    let first = home(Endpoint::Stage(Stage::Order));
    let shares = LoopStages::distribute(loops, core, edges, doors.clone());

    let mut ready = Vec::new();
    for ((place, bell), share) in loops.iter().zip(&bells).zip(shares) {
        let counters = Arc::new(LoopCounters::default());
        pages.push(sources::of_loop(place.name.clone(), counters.clone()));
        // Every edge gets all client listeners, and the kernel wakes one edge per connection. Only the peer stage gets the peer
        // listener.
        let wanted = |at: Listener| place.runs(if at == Listener::PEERS { Stage::Peer } else { Stage::Edge });
        let own = listeners.doors.iter().filter(|(at, _)| wanted(*at));
        let own = own.map(|(at, socket)| Ok((*at, socket.try_clone()?))).collect::<Result<_, _>>();
        let datagrams = listeners.datagrams.iter().filter(|(at, _)| wanted(*at));
        let datagrams =
            datagrams.map(|(at, socket)| Ok((*at, socket.try_clone()?))).collect::<Result<_, _>>();
        let setup = Setup {
            listeners: own.map_err(StartError::Thread)?,
            datagrams: datagrams.map_err(StartError::Thread)?,
            dir: place.runs(Stage::Store).then(|| dir.clone()),
            counters,
            connections_max: start::clients_max(&config),
            buffers: start::buffers(runtime, loops.len()),
            ..Setup::new(bell.clone())
        };
        ready.push((place, setup, share));
    }
    drop((listeners.doors, listeners.datagrams));
    let bells_of_edges: Vec<_> =
        (0..edge_count).map(|lane| bells[home(Endpoint::Edge(lane))].clone()).collect();
    for mut worker in doors.workers() {
        let bells = bells_of_edges.clone();
        let work = move || {
            loop {
                bells[usize::from((worker.work)())].ring();
            }
        };
        std::thread::Builder::new().name(worker.name.into()).spawn(work).map_err(StartError::Thread)?;
    }
    let others = admin::Others { keys: keys.clone(), secrets, key };
    let questions = admin::Questions::new(operator.asks, operator.answers, bells[first].clone());
    let shown = doors.clone();
    pages.push(Box::new(move |text| shown.numbers(clock::now(), text)));
    let backend = admin::Backend {
        questions,
        doors,
        bells: bells.clone(),
        sources: pages,
        downloads: Arc::default(),
        tls: keys.clone(),
        rights,
        token,
        refused,
        writes: config.admin_write,
        admin: config.admin,
        trackers: RefCell::new(trackers),
        others,
        desk: RefCell::new(Some(desk)),
        callers: admin::Callers::new(rosters),
        mover: mover.as_ref().map(|mover| mover.desk.clone()),
        tells: true,
        ends: config.ends_when_removed,
    };
    admin::start(listeners.admin, backend).map_err(StartError::Thread)?;
    mover
        .map_or(Ok(()), |mover| mover.start(config.data.clone(), bells_of_edges))
        .map_err(StartError::Thread)?;
    memory::touch_ahead().map_err(StartError::Thread)?;
    // Loops stop in the order of their start. The loop with the order stage is first: to hand over, it needs the others.
    ready.rotate_left(first);
    for (place, setup, share) in ready {
        let judge = |guard: Guard<LoopStages>| {
            guard.into_station().halted().map_or(Ok(()), |why| Err(why.to_owned()))
        };
        let (keys, counters, budget) = (keys.clone(), setup.counters.clone(), account.handshakes.clone());
        threads
            .spawn(place, setup, move || Guard::new(share, keys, counters, budget), judge)
            .map_err(StartError::Thread)?;
    }
    threads.wait().map_err(StartError::Ended)?;
    tracing::info!("stopped");
    Ok(())
}

/// Returns the node that this data directory belongs to. `None`: it is new, or its formatting was never finished.
pub fn owner(config: &Config) -> Result<Option<NodeId>, StartError> {
    if !config.data.join(File::Super.to_string()).exists() {
        return Ok(None);
    }
    let mut media = Files::new(Arc::new(Dir::open(&config.data)?));
    match superblock::choose(&superblock::read(&mut media)) {
        Ok(sup) => Ok(Some(sup.node)),
        Err(OpenError::Unfinished) => {
            media.remove(File::Super)?;
            Ok(None)
        }
        Err(why) => Err(journal_error(config, why)),
    }
}

/// Formats the data directory of a new node. Returns the ids of its cluster and its incarnation.
pub fn format(config: &Config, join: bool) -> Result<(ClusterId, Incarnation), StartError> {
    let dir = Arc::new(Dir::open(&config.data)?);
    let mut media = Files::new(dir.clone());
    let (cluster, me, members, boot) = founding(config, join);
    let made = journal::format(&mut media, cluster, me, members, boot, &room::of_new(config)?.params());
    made.map_err(|why| journal_error(config, why))?;
    dir.make_key()?;
    dir.make_spare().map_err(|why| room::no_measure(config, why))?;
    keep_out::make(&config.data);
    Ok((cluster, me.incarnation))
}

/// Draws the id of a new cluster.
pub fn draw_cluster() -> ClusterId {
    ClusterId(u128::from(random()) << 64 | u128::from(random()))
}

/// The initial values of a new directory: the cluster id, the member id, the founding members (none for a joining node), and the
/// first boot count.
pub(super) fn founding(config: &Config, join: bool) -> (ClusterId, MemberId, Membership, BootCount) {
    let cluster = config.cluster.unwrap_or_else(draw_cluster);
    let incarnation = Incarnation(random().max(1));
    let me = MemberId { id: config.node, incarnation };
    // Several founders are formatted separately, and do not know each other's incarnations yet. The first leader records these in
    // the log once it has met all founders.
    let alone = config.members.len() <= 1 + config.learners.len();
    let named = if alone { incarnation } else { Incarnation::OPEN };
    let is_learner = |id: &NodeId| config.learners.contains(id);
    let founder = |(id, at): &(NodeId, String)| match is_learner(id) {
        true => Member::new(*id, Incarnation::OPEN, Role::Learner, at.clone()),
        false => Member::new(*id, named, Role::Voter, at.clone()),
    };
    // A learner gets the members from the other nodes.
    let members = match (join || is_learner(&config.node), config.members.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Member::new(config.node, named, Role::Voter, "")],
        (false, false) => config.members.iter().map(founder).collect(),
    };
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    (cluster, me, Membership::new(members), BootCount(since.as_millis() as u64))
}

/// Formats the directory of a founding member of a new cluster. The initial state is the snapshot in `from`, which the caller has
/// verified. Boot counts begin above `newest`, the highest boot count in that state.
pub fn format_over(
    config: &Config,
    checked: &Checked,
    newest: BootCount,
    from: &mut impl Media,
) -> Result<ClusterId, StartError> {
    let no_place = |why: OpenError| journal_error(config, why);
    let old = snapshot::base_of(&checked.seal).ok_or_else(|| no_place(OpenError::OldSnapshot))?;
    let dir = Arc::new(Dir::open(&config.data)?);
    let mut media = Files::new(dir.clone());
    if let Some((file, _)) = media.files()?.first() {
        return Err(no_place(OpenError::Exists { file: *file }));
    }
    let (cluster, me, founders, newborn) = founding(config, false);
    // All founders derive the same chain without asking each other, and no other cluster has it.
    let mark = [cluster.0.to_le_bytes(), old.chain.0.to_le_bytes()].concat();
    let base = Base { chain: Chain(hash128(&mark)), ..old };
    let file = File::Snapshot(base.index);
    media.create(file, 0)?;
    let mut at = 0;
    while at < checked.trailer.seal_offset() {
        let mut piece = BlockMut::zeroed((checked.trailer.seal_offset() - at).min(1 << 20) as usize);
        from.read(file, at, piece.bytes_mut())?;
        at += piece.len() as u64;
        media.write(file, at - piece.len() as u64, &piece.freeze())?;
    }
    let seal = snapshot::seal(&base);
    let (seal_length, hash) = (seal.len() as u64, hash128(&seal));
    let trailer = Trailer { cluster, seal_length, seal: hash, ..checked.trailer };
    media.write(file, trailer.seal_offset(), &seal)?;
    media.write(file, trailer.offset(), &trailer.encode())?;
    // Checks the copy. The superblock, which makes this a data directory, is written last.
    let copied = snapshot::check(&mut media, cluster, base.index, |_| {});
    copied.map_err(|why| no_place(why.into()))?;
    let boot = newborn.max(BootCount(newest.0 + 1));
    let params = room::of_new(config)?.params();
    journal::format_on(&mut media, (cluster, me), founders, boot, base, &params).map_err(no_place)?;
    keep_out::make(&config.data);
    dir.make_key()?;
    Ok(cluster)
}

/// Does not create a missing directory: a lost one may have held votes and acknowledged writes.
fn open(config: &Config, params: &Params, media: &mut Files) -> Result<Opened, StartError> {
    let expect = Expect { cluster: config.cluster, node: Some(config.node) };
    journal::open(media, params, expect, random()).map_err(|why| journal_error(config, why))
}

pub(super) fn journal_error(config: &Config, why: OpenError) -> StartError {
    StartError::Journal { dir: config.data.display().to_string(), why }
}

fn tell(config: &Config, opened: &Opened, runtime: Runtime) {
    let report = &opened.report;
    tracing::info!(
        "node {} of cluster {}, incarnation {}, boot {}, {} batches in {} segments, promised epoch {}",
        opened.node,
        opened.cluster,
        opened.marks.incarnation,
        opened.marks.boot,
        report.present,
        report.segments,
        opened.marks.promised
    );
    if let Some(level) = config.hold_feature_level {
        tracing::info!("hold-feature-level is set: the feature level will not rise above {level}");
    }
    if let Some(cut) = report.cut {
        tracing::warn!(
            "the log was truncated after batch {}: {} slots above had not been acknowledged",
            cut.after,
            cut.slots
        );
    }
    if !report.unknown.is_empty() || report.frames_healed > 0 {
        tracing::warn!(
            "damage: {} batches wait for a peer's copy, {} frames were repaired",
            report.unknown.len(),
            report.frames_healed
        );
    }
    if report.bad_supers > 0 {
        tracing::warn!(
            "{} of {} copies of the superblock were damaged or half written, and are written anew; if it happens again \
             without a loss of power, replace the disk",
            report.bad_supers,
            journal::COPIES
        );
    }
    for (door, at) in &config.listen {
        tracing::info!("{} door at {at}", start::door_name(*door));
    }
    if let Some(at) = config.admin {
        tracing::info!("admin door at {at}");
    }
    tracing::info!("{} loop(s) on {runtime:?}", config.loops.len());
}

/// Logs an error if the configuration records another key for this node: other members then refuse it.
fn tell_key(replica: &Replica, key: Option<&DirKey>) {
    let (me, own) = (replica.member_id(), key.map(DirKey::fingerprint));
    if replica.keys().iter().any(|(member, key)| *member == me && Some(*key) != own) {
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
    let read = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    assert!(read.is_ok(), "/dev/urandom is there on every Linux: {read:?}");
    bytes
}

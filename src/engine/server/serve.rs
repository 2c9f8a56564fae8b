//! Runs a node: opens the data directory, connects the stages and starts the loops.

mod node;
mod security;

use std::sync::Arc;

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{BootCount, ClusterId, Incarnation, Member, MemberId, Membership, NodeId, Role};
use quorate_runtime::entropy::random;
use quorate_runtime::{DataDir, FileDisk, Runtime, threads};
use quorate_wal::{self as wal, ExpectedOwner, OpenError, OpenedWal, Params, superblock};

use self::node::Node;
use self::security::Security;
use crate::admin::Lifecycle;
use crate::admin::token::Token;
use crate::config::Config;
use crate::exit::ServeError;
use crate::reload::Reloader;
use crate::start_error::{StartError, wal_error};
use crate::{admin, blocker_files, disk_space, start};

/// Runs a node until it receives SIGTERM or SIGINT, or fails. Each reloader runs on SIGHUP, and
/// when one of its files changes.
pub fn serve(mut config: Config, reloaders: Vec<Reloader>) -> Result<(), ServeError> {
    // The span has the level `error`, so that its fields appear in the log even if the node logs
    // only errors.
    let _span = tracing::error_span!("node", id = %config.node).entered();
    threads::block_signals();

    if let Some(note) = start::limit_edges(&mut config) {
        tracing::info!("{note}");
    }
    let runtime = start::check_host(&config)?;
    let security = Security::load(&config, reloaders)?;

    // Opening a directory creates it and changes its permissions, which must not happen to a
    // mistyped path.
    if DataDir::is_unformatted(&config.data_dir) {
        return Err(wal_error(&config, OpenError::NotFormatted).into());
    }
    let dir = DataDir::open(&config.data_dir).map_err(StartError::Dir)?;
    let mut listeners = start::listen(&mut config)?;
    let storage = Storage::recover(&config, dir)?;

    let token = Token::create(&config.data_dir, config.admin);
    config.protocols.accept_admin_token(&token.secret);
    log_startup(&config, &storage.wal, runtime);

    let (mut node, admin_parts) = Node::build(&config, storage, security)?;
    let (backend, mailbox) = node.connect_admin(admin_parts, token, runtime);
    let lifecycle = Lifecycle::new(config.exit_on_removal);
    admin::start(listeners.admin.take(), backend, mailbox, Some(lifecycle.clone()))
        .map_err(StartError::Thread)?;
    node.start(runtime, listeners).map_err(StartError::Thread)?.wait()?;

    tracing::info!("stopped");
    if lifecycle.is_removed() { Err(ServeError::Removed) } else { Ok(()) }
}

/// A locked data directory and its recovered WAL.
struct Storage {
    dir: Arc<DataDir>,
    disk: FileDisk,
    params: Params,
    wal: OpenedWal,
}

impl Storage {
    /// Recovers the WAL. Never formats an empty directory, because a lost directory may have
    /// held votes and acknowledged writes.
    fn recover(config: &Config, dir: DataDir) -> Result<Storage, StartError> {
        let _span = tracing::error_span!("recovery").entered();
        let dir = Arc::new(dir);
        // Use a temporary `FileDisk` and drop it, because `wal::open` waits until no file is
        // open for writing.
        let params =
            disk_space::for_existing_directory(config, &mut FileDisk::new(dir.clone()))?.params();

        let mut disk = FileDisk::new(dir.clone());
        let expected_owner = ExpectedOwner { cluster: config.cluster, node: Some(config.node) };
        let wal = wal::open(&mut disk, &params, expected_owner, random())
            .map_err(|error| wal_error(config, error))?;

        // Directories of older releases lack these files.
        blocker_files::create(&config.data_dir, &config.registry.blocker_files);
        Ok(Storage { dir, disk, params, wal })
    }
}

/// Returns the id of the node that owns the data directory, or `None` if the directory is new. If
/// the formatting of the directory was interrupted, removes the incomplete superblock and returns
/// `None` as well.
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
        Err(error) => Err(wal_error(config, error)),
    }
}

/// Formats the data directory of a new node. `is_joining` is set if the node will join an existing
/// cluster instead of founding one. Returns the cluster id and the node's incarnation.
pub fn format(config: &Config, is_joining: bool) -> Result<(ClusterId, Incarnation), StartError> {
    let dir = Arc::new(DataDir::open(&config.data_dir)?);
    let mut disk = FileDisk::new(dir.clone());

    let Bootstrap { cluster, member_id, founders, first_boot } = Bootstrap::new(config, is_joining);
    let params = disk_space::for_new_directory(config)?.params();
    wal::format(&mut disk, cluster, member_id, founders, first_boot, &params)
        .map_err(|error| wal_error(config, error))?;

    dir.generate_key()?;
    dir.create_spare().map_err(|error| disk_space::measure_error(config, error))?;
    blocker_files::create(&config.data_dir, &config.registry.blocker_files);
    Ok((cluster, member_id.incarnation))
}

pub fn random_cluster_id() -> ClusterId {
    ClusterId(u128::from(random()) << 64 | u128::from(random()))
}

/// The initial values of a new data directory.
pub(super) struct Bootstrap {
    pub cluster: ClusterId,
    pub member_id: MemberId,
    /// The founding members. Empty for a node that receives the membership from the others.
    pub founders: Membership,
    pub first_boot: BootCount,
}

impl Bootstrap {
    pub fn new(config: &Config, is_joining: bool) -> Bootstrap {
        let cluster = config.cluster.unwrap_or_else(random_cluster_id);
        let incarnation = Incarnation(random().max(1));

        let is_voting_founder = !is_joining && !config.learners.contains(&config.node);
        let founders = if is_voting_founder { founders(config, incarnation) } else { Vec::new() };

        Bootstrap {
            cluster,
            member_id: MemberId { id: config.node, incarnation },
            founders: Membership::new(founders),
            first_boot: BootCount(quorate_runtime::wall_ms()),
        }
    }
}

fn founders(config: &Config, own_incarnation: Incarnation) -> Vec<Member> {
    if config.members.is_empty() {
        return vec![Member::new(config.node, own_incarnation, Role::Voter, "")];
    }

    // Founding members are formatted separately, so they do not know each other's incarnations yet.
    // The first leader records the incarnations in the log after hearing from all founders.
    let is_single_voter = config.members.len() <= 1 + config.learners.len();
    let voter_incarnation = if is_single_voter { own_incarnation } else { Incarnation::UNKNOWN };
    let to_member = |(id, address): &(NodeId, String)| match config.learners.contains(id) {
        true => Member::new(*id, Incarnation::UNKNOWN, Role::Learner, address.clone()),
        false => Member::new(*id, voter_incarnation, Role::Voter, address.clone()),
    };
    config.members.iter().map(to_member).collect()
}

fn log_startup(config: &Config, wal: &OpenedWal, runtime: Runtime) {
    let report = &wal.report;
    tracing::info!(
        "node {} of cluster {}, incarnation {}, boot {}, {} batches in {} segments, promised epoch \
         {}",
        wal.node,
        wal.cluster,
        wal.hard_state.incarnation,
        wal.hard_state.boot,
        report.present_slots,
        report.segments,
        wal.hard_state.promised
    );
    if let Some(level) = config.hold_feature_level {
        tracing::info!("hold-feature-level is set: the feature level will not rise above {level}");
    }
    log_damage(wal);

    for (door, address) in &config.listen {
        tracing::info!("{} port at {address}", config.listener_name(*door));
    }
    if let Some(address) = config.admin {
        tracing::info!("admin port at {address}");
    }
    tracing::info!("{} loop(s) on {runtime:?}: {}", config.loops.len(), config.describe_layout());
}

/// Logs what recovery has truncated, repaired or found damaged.
fn log_damage(wal: &OpenedWal) {
    let report = &wal.report;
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
            "{} of {} copies of the superblock were damaged or half written, and have been \
             rewritten; if it happens again without a loss of power, replace the disk",
            report.bad_superblocks,
            wal::COPIES
        );
    }
}

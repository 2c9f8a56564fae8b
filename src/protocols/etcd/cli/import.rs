//! `quorate import etcd FILE` imports a file from `etcdctl snapshot save`, or a copy of a server's
//! data file, as the initial state of a new cluster. It covers all key versions since the last
//! compaction, leases, users and roles. `--from` takes the snapshot from a running cluster instead.
//!
//! Give every founding member the same file, so that all members start from the same state. Members
//! that join later get that state from the cluster.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use quorate_api::{Machine, Meter};
use quorate_base::ClusterId;
use quorate_cli::Registry;
use quorate_cli::config_file::{self, ConfigArgs};
use quorate_cli::import::create_data_dir;
use quorate_etcd::Etcd;
use quorate_etcd::bolt::records::{self, Change};
use quorate_etcd::bolt::{Database, Error, Source};
use quorate_etcd::mover::MoveConfig;
use quorate_etcd::mover::{Spool, snapshot};
use quorate_kv::{Kv, KvImporter};
use quorate_server::config::Config;
use ring::hmac;

use crate::client::EtcdClient;
use crate::mover::{self, TempFile};

#[derive(clap::Args)]
pub struct Args {
    /// A snapshot, or `member/snap/db` of a stopped server.
    #[arg(required_unless_present = "from")]
    file: Option<PathBuf>,
    /// Instead of a file, take a snapshot from the first of these members that responds.
    /// --move-user and --move-tls-* give the credentials. Writes after the snapshot are not
    /// imported; use `quorate move` to replicate them.
    #[arg(long, value_delimiter = ',', value_name = "URL", conflicts_with = "file")]
    from: Vec<String>,
    /// Raise the revision by N, so that it exceeds every revision that clients have seen since the
    /// snapshot. Older revisions are marked as compacted, which makes watchers read again.
    #[arg(long, default_value_t = 0, value_name = "N")]
    bump_revision: u64,
    #[command(flatten)]
    node: ConfigArgs,
    /// For a node that will run as `quorate etcd`, pass that command's flags after `--` instead of
    /// the options above.
    #[arg(last = true, value_name = "ETCD'S FLAGS")]
    etcd_flags: Vec<String>,
}

struct DataFile {
    file: File,
    length: u64,
}

impl Source for DataFile {
    fn length(&self) -> u64 {
        self.length
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }
}

/// Counts for the summary that the import prints.
#[derive(Debug, Default)]
struct ImportStats {
    changes: u64,
    leases: usize,
    users: usize,
}

pub fn run(registry: &Registry, args: &Args) -> Result<()> {
    let (mut config, move_config) = load_config(registry, args)?;
    let cluster = *config.cluster.get_or_insert_with(quorate_server::random_cluster_id);

    let (kv, ImportStats { changes, leases, users }) = match &args.file {
        Some(file) => read(file, args.bump_revision, cluster)
            .with_context(|| format!("cannot import {}", file.display()))?,
        None if config.members.len() > 1 => bail!(
            "founding members must start from the same snapshot: import on one node alone and add \
             the others with `quorate member add`, or start an empty cluster and run `quorate move \
             start`"
        ),
        None => {
            let mut database =
                fetch(&move_config.context("--from names no server")?, &config.data_dir)?;
            import_database(&mut database, args.bump_revision, cluster).context("the snapshot")?
        }
    };

    let revision = kv.revision();
    let realms = registry.protocols.realms();
    let ready_message = create_data_dir(&config, Machine::with_realm(&realms, kv))?;
    println!(
        "{changes} changes up to revision {revision}, {leases} leases and {users} users; \
         {ready_message}"
    );
    Ok(())
}

/// Returns the new node's configuration, and the settings for fetching a snapshot.
fn load_config(registry: &Registry, args: &Args) -> Result<(Config, Option<MoveConfig>)> {
    let mut flags = args.node.flags(registry)?;
    let etcd_args = flags.protocols.get_mut::<Etcd>();
    if !args.from.is_empty() {
        etcd_args.move_from = Some("etcd".into());
        etcd_args.move_servers = Some(args.from.clone());
    }

    if args.etcd_flags.is_empty() {
        let file = config_file::read_args_file(registry, args.node.config.as_deref(), "--config")?;
        let config = args.node.check(flags.or(file))?;
        let move_config = config.protocols.get::<Etcd>().move_config.clone();
        return Ok((config, move_config));
    }

    // A configuration that is built from etcd's flags lacks `--from` and the `--move-*` flags, so
    // take them directly from the command line.
    let config = crate::serve::build_config(registry, &args.etcd_flags)?;
    let move_config = if args.file.is_some() { None } else { etcd_args.move_config()? };
    Ok((config, move_config))
}

/// Downloads a snapshot from the first server that responds, into a temporary file on the file
/// system of `data_dir`.
fn fetch(move_config: &MoveConfig, data_dir: &Path) -> Result<Database<TempFile>> {
    let data_dir = std::path::absolute(data_dir).with_context(|| data_dir.display().to_string())?;
    let dir = data_dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(&data_dir);
    let error_context = || format!("cannot write a temporary file in {}", dir.display());
    let user = move_config.user_file.as_deref().map(mover::read_user).transpose()?;
    let user = user.as_ref().map(|(name, password)| (&name[..], &password[..]));

    let mut failures = Vec::new();
    for server in &move_config.source.servers {
        let mut file = TempFile::new(dir).with_context(error_context)?;
        let client = EtcdClient::connect(
            &server.address,
            move_config.tls_files().filter(|_| server.is_tls),
            user,
        );
        let result = client.and_then(|mut client| {
            client.snapshot(|bytes| file.append(bytes).with_context(error_context))
        });
        match result {
            Ok(_) => return Database::open(file).with_context(|| server.url().to_string()),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    bail!(failures.join("\n"))
}

/// Verifies and imports the file at `path`. `revision_bump` is the value of `--bump-revision`, and
/// `cluster` is the new cluster's id.
fn read(path: &Path, revision_bump: u64, cluster: ClusterId) -> Result<(Kv, ImportStats)> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut database = Database::open(DataFile { file, length })?;
    database.verify_checksum()?;
    Ok(import_database(&mut database, revision_bump, cluster)?)
}

/// Derives the secret that signs the new cluster's auth tokens, as an HMAC of the imported data.
/// All founding members derive the same secret from the same file. An attacker would need that data
/// or a snapshot of the cluster to learn the secret.
struct SecretDeriver(hmac::Context);

impl SecretDeriver {
    fn new(cluster: ClusterId) -> SecretDeriver {
        SecretDeriver(hmac::Context::with_key(&hmac::Key::new(
            hmac::HMAC_SHA256,
            &cluster.0.to_le_bytes(),
        )))
    }

    fn update(&mut self, key: &[u8], value: &[u8]) {
        for part in [key, value] {
            self.0.update(&(part.len() as u64).to_le_bytes());
            self.0.update(part);
        }
    }

    fn finish(self) -> [u8; 32] {
        self.0.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

fn import_database<S: Source>(
    database: &mut Database<S>,
    revision_bump: u64,
    cluster: ClusterId,
) -> Result<(Kv, ImportStats), Error> {
    let mut secret = SecretDeriver::new(cluster);
    let meter = Meter::unlimited();
    let mut import = KvImporter::default();
    let mut last_revision = 1;

    let leases = snapshot::read_leases(database)?;
    let users = snapshot::read_users(database)?;
    let mut stats = ImportStats { changes: 0, leases: leases.len(), users: users.users.len() };
    leases.into_iter().for_each(|(id, ttl_s)| import.add_lease(id, ttl_s, &meter));

    if let Some(mut changes) = database.bucket(records::KEY)? {
        while let Some(change) = changes.next_record(Change::decode)? {
            last_revision = last_revision.max(change.revision.main);
            if !change.key.is_empty() {
                secret.update(change.key, change.value);
                import.add_change(&snapshot::to_key_change(&change), &meter).map_err(|_| {
                    Error::TooLong(format!("the key of revision {}", change.revision.main))
                })?;
                stats.changes += 1;
            }
        }
    }

    users.users.iter().for_each(|(name, hash, _)| secret.update(name, hash));
    import
        .set_auth(users, secret.finish(), &meter)
        .map_err(|_| Error::TooLong("the name of a user or role".into()))?;

    let compact_revision = if revision_bump > 0 {
        last_revision + revision_bump
    } else {
        snapshot::read_compact_revision(database)?
    };
    Ok((import.finish(last_revision + revision_bump, compact_revision, &meter), stats))
}

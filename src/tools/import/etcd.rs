//! `quorate import etcd FILE`: makes a file of `etcdctl snapshot save`, or a copy of a server's data file, the initial state of a
//! new cluster: every version since the last compaction, leases, users and roles. `--from` takes the snapshot from a running
//! cluster instead.
//!
//! Give every founding member the same file, so that all start from the same state. Members that join later get it from the
//! others.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_base::planted::{self, Bug};
use quorate_base::{ClusterId, Index};
use quorate_bolt::records::{self, Change};
use quorate_bolt::{Database, Error, Source};
use quorate_drive as drive;
use quorate_drive::config;
use quorate_drive::mover::{self, Temporary};
use quorate_mover::{Spool, snapshot};
use quorate_realms::Machine;
use quorate_realms::kv::{Import, Kv};
use ring::hmac;

use crate::tools::etcd_client::Caller;
use crate::tools::import::Chunks;

#[derive(clap::Args)]
pub struct Args {
    /// A snapshot, or `member/snap/db` of a stopped server.
    #[arg(required_unless_present = "from")]
    file: Option<PathBuf>,
    /// Instead of a file, take a snapshot from the first of these members that answers. --move-user and --move-tls-* give the
    /// credentials. Writes after the snapshot are not imported: `quorate move` follows them.
    #[arg(long, value_delimiter = ',', value_name = "URL", conflicts_with = "file")]
    from: Vec<String>,
    /// Raise the revision by N, so that it is above all that clients have seen since the snapshot was taken, and end their
    /// watches: then they read again.
    #[arg(long, default_value_t = 0, value_name = "N")]
    bump_revision: u64,
    /// The node's configuration file.
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    keys: config::Args,
    /// Instead of these, the flags of `quorate etcd` after `--`: for a node that will run with that command.
    #[arg(last = true, value_name = "ETCD'S FLAGS")]
    flags: Vec<String>,
}

struct Data {
    file: File,
    length: u64,
}

impl Source for Data {
    fn length(&self) -> u64 {
        self.length
    }

    fn read(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, offset)
    }
}

/// Numbers for the output of the import.
#[derive(Debug, Default)]
struct Found {
    changes: u64,
    leases: usize,
    users: usize,
}

pub fn run(mut args: Args) -> Result<(), String> {
    if !args.from.is_empty() {
        (args.keys.move_from, args.keys.move_servers) = (Some("etcd".into()), Some(args.from.clone()));
    }
    let given = args.keys.clone();
    let mut config = match &args.flags[..] {
        [] => crate::tools::serve::checked(args.config.as_deref(), args.keys, config::Args::default())?,
        flags => crate::tools::etcd::configuration(flags)?,
    };
    if config.members.len() > 1 && config.cluster.is_none() {
        return Err("cluster: every founding member needs the same name; pass --cluster".into());
    }
    let cluster = *config.cluster.get_or_insert_with(drive::draw_cluster);
    let (kv, found) = match &args.file {
        Some(file) => read(file, args.bump_revision, cluster)?,
        None if config.members.len() > 1 => {
            return Err("founding members must start from the same snapshot: import on one node alone and add the others with \
                        `quorate member add`, or start an empty cluster and run `quorate move start`"
                .into());
        }
        None => {
            // With etcd's flags, the configuration lacks the flags of this command.
            let keys = if args.flags.is_empty() {
                config.moves.take()
            } else {
                given.moves().map_err(|e| e.to_string())?
            };
            let mut database = fetch(&keys.ok_or("--from names no server")?, &config.data)?;
            take_in(&mut database, args.bump_revision, cluster)
                .map_err(|why| format!("the snapshot: {why}"))?
        }
    };
    let revision = kv.revision();
    let view = Machine::with_kv(kv).freeze(Index(1));
    let cluster = drive::import(&config, Chunks(view)).map_err(|e| e.to_string())?;
    println!(
        "{} changes up to revision {revision}, {} leases and {} users; node {} of cluster {cluster} can start in {}",
        found.changes,
        found.leases,
        found.users,
        config.node,
        config.data.display()
    );
    Ok(())
}

/// Stores the snapshot of the first server that answers in a temporary file, on the file system of the directory `data`.
fn fetch(keys: &mover::Keys, data: &Path) -> Result<Database<Temporary>, String> {
    let data = std::path::absolute(data).map_err(|why| format!("{}: {why}", data.display()))?;
    let dir = data.ancestors().find(|dir| dir.is_dir()).unwrap_or(&data);
    let at = |why: io::Error| format!("a temporary file in {}: {why}", dir.display());
    let user = keys.user.as_deref().map(mover::read_user).transpose()?;
    let mut failures = Vec::new();
    for server in &keys.old.servers {
        let tls = keys.tls.as_ref().filter(|_| server.is_tls);
        let tls = tls
            .map(|(ca, own)| (ca.as_path(), own.as_ref().map(|(cert, key)| (cert.as_path(), key.as_path()))));
        let mut file = Temporary::new(dir).map_err(at)?;
        let fetched = Caller::connect(
            &server.address,
            tls,
            user.as_ref().map(|(name, password)| (&name[..], &password[..])),
        )
        .and_then(|mut caller| caller.snapshot(|bytes| file.append(bytes).map_err(at)));
        match fetched {
            Ok(_) => return Database::open(file).map_err(|why| format!("{}: {why}", server.url())),
            Err(why) => failures.push(why),
        }
    }
    Err(failures.join("\n"))
}

/// `cluster` is the new cluster, whose founding member imports the file.
fn read(path: &Path, bump: u64, cluster: ClusterId) -> Result<(Kv, Found), String> {
    let at = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    let file = File::open(path).map_err(|why| at(&why))?;
    let length = file.metadata().map_err(|why| at(&why))?.len();
    let mut database = Database::open(Data { file, length }).map_err(|why| at(&why))?;
    let done = database.check_sum().and_then(|_| take_in(&mut database, bump, cluster));
    done.map_err(|why| at(&why))
}

/// What signs the tokens of the new cluster. All founding members derive the same secret from the same file. It takes that file
/// or a snapshot of the cluster to know it.
struct Secret(hmac::Context);

impl Secret {
    fn new(cluster: ClusterId) -> Secret {
        Secret(hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &cluster.0.to_le_bytes())))
    }

    fn take(&mut self, key: &[u8], value: &[u8]) {
        for part in [key, value] {
            self.0.update(&(part.len() as u64).to_le_bytes());
            self.0.update(part);
        }
    }

    fn finish(self) -> [u8; 32] {
        self.0.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

fn take_in<S: Source>(
    database: &mut Database<S>,
    bump: u64,
    cluster: ClusterId,
) -> Result<(Kv, Found), Error> {
    let (mut secret, mut import, mut last) = (Secret::new(cluster), Import::default(), 1);
    let (leases, users) = (snapshot::leases(database)?, snapshot::users(database)?);
    let mut found = Found { changes: 0, leases: leases.len(), users: users.users.len() };
    leases.into_iter().for_each(|(id, ttl_s)| import.lease(id, ttl_s));
    if let Some(mut changes) = database.bucket(records::KEY)? {
        while let Some(change) = changes.record(Change::decode)? {
            last = last.max(change.revision.main);
            if !change.key.is_empty() {
                secret.take(change.key, change.value);
                import
                    .change(&snapshot::past(&change))
                    .map_err(|_| Error::TooLong(format!("the key of revision {}", change.revision.main)))?;
                found.changes += 1;
            }
        }
    }
    users.users.iter().for_each(|(name, hash, _)| secret.take(name, hash));
    if planted::is(Bug::RandomImportSecret) {
        secret.take(b"", &drive::random().to_le_bytes());
    }
    import.users(users, secret.finish()).map_err(|_| Error::TooLong("the name of a user or role".into()))?;
    let compacted = if bump > 0 { last + bump } else { snapshot::compacted(database)? };
    Ok((import.finish(last + bump, compacted), found))
}

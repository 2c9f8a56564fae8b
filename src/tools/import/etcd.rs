//! `quorate import etcd FILE`: makes a file of `etcdctl snapshot save`, or a copy of a server's data file, the initial state of a
//! new cluster: every version since the last compaction, leases, users and roles.
//!
//! Give every founding member the same file, so that all start from the same state. Members that join later get it from the
//! others.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_base::planted::{self, Bug};
use quorate_base::{ClusterId, Index};
use quorate_bolt::records::{self, Change, Lease, Meta};
use quorate_bolt::{Database, Error, Source};
use quorate_drive as drive;
use quorate_drive::config;
use quorate_realms::Machine;
use quorate_realms::kv::ops::Permission;
use quorate_realms::kv::{Import, Kv, Past};
use ring::hmac;

use crate::tools::import::Chunks;

#[derive(clap::Args)]
pub struct Args {
    /// A snapshot, or `member/snap/db` of a stopped server.
    file: PathBuf,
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
    leases: u64,
    users: u64,
}

pub fn run(args: Args) -> Result<(), String> {
    let mut config = match &args.flags[..] {
        [] => crate::tools::serve::checked(args.config.as_deref(), args.keys, config::Args::default())?,
        flags => crate::tools::etcd::configuration(flags)?,
    };
    if config.members.len() > 1 && config.cluster.is_none() {
        return Err("cluster: every founding member needs the same name; pass --cluster".into());
    }
    let cluster = *config.cluster.get_or_insert_with(drive::draw_cluster);
    let (kv, found) = read(&args.file, args.bump_revision, cluster)?;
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

fn take_in(database: &mut Database<Data>, bump: u64, cluster: ClusterId) -> Result<(Kv, Found), Error> {
    let mut secret = Secret::new(cluster);
    let (mut import, mut found, mut last) = (Import::default(), Found::default(), 1);
    // Leases come first, since keys refer to them.
    if let Some(mut leases) = database.bucket(records::LEASE)? {
        while let Some(lease) = leases.record(Lease::decode)? {
            import.lease(lease.id, lease.ttl);
            found.leases += 1;
        }
    }
    if let Some(mut changes) = database.bucket(records::KEY)? {
        while let Some(change) = changes.record(Change::decode)? {
            last = last.max(change.revision.main);
            if !change.key.is_empty() {
                secret.take(change.key, change.value);
                import.change(&past(&change));
                found.changes += 1;
            }
        }
    }
    let mut meta = Meta::default();
    if let Some(mut entries) = database.bucket(records::META)? {
        while entries.record(|key, value| meta.take(key, value))?.is_some() {}
    }
    let mut auth = records::Auth::default();
    if let Some(mut entries) = database.bucket(records::AUTH)? {
        while entries.record(|key, value| auth.take(key, value))?.is_some() {}
    }
    if let Some(mut roles) = database.bucket(records::AUTH_ROLES)? {
        while let Some(role) = roles.record(records::Role::decode)? {
            let permissions = role.permissions.iter().map(|given| Permission {
                key: given.key.to_vec(),
                end: given.range_end.to_vec(),
                kind: given.kind.min(2) as u8,
            });
            import.auth().add_role(role.name, permissions.collect());
        }
    }
    if let Some(mut users) = database.bucket(records::AUTH_USERS)? {
        while let Some(user) = users.record(records::User::decode)? {
            let roles = user.roles.iter().map(|role| role.to_vec()).collect();
            secret.take(user.name, user.password);
            import.auth().add_user(user.name, user.password, roles);
            found.users += 1;
        }
    }
    if planted::is(Bug::RandomImportSecret) {
        secret.take(b"", &drive::random().to_le_bytes());
    }
    import.auth().set(auth.enabled, auth.revision, secret.finish());
    let (last, mut compacted) = (last + bump, meta.compacted().unwrap_or(0));
    if bump > 0 {
        compacted = last;
    }
    Ok((import.finish(last, compacted), found))
}

fn past<'a>(change: &Change<'a>) -> Past<'a> {
    let record = quorate_realms::kv::ops::Record {
        key: change.key,
        value: change.value,
        modified: change.revision.main,
        create: change.create_revision,
        version: change.version,
        lease: change.lease,
        flags: 0,
    };
    let revision = (change.revision.main, change.revision.sub as u32);
    Past { revision, is_deletion: change.is_deletion, record }
}

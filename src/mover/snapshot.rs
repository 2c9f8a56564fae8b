//! Receives and reads a snapshot of etcd. The mover and `quorate import etcd` share this.

use std::io;

use quorate_bolt::records::{self, Change, Lease, Meta};
use quorate_bolt::{Database, Error, Source};
use quorate_realms::kv::Past;
use quorate_realms::kv::ops::{Permission, Record, Users};
use ring::digest::{Context, SHA256};

pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// The length of the checksum at the end of a snapshot.
const SUM: usize = 32;

/// A temporary file.
pub trait Spool: Source {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
}

impl Source for Box<dyn Spool> {
    fn length(&self) -> u64 {
        (**self).length()
    }

    fn read(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        (**self).read(offset, into)
    }
}

/// Checks a snapshot's checksum while the snapshot arrives.
pub struct Checksum {
    sum: Context,
    /// The last bytes so far, which may be the checksum.
    last: Vec<u8>,
}

impl Default for Checksum {
    fn default() -> Checksum {
        Checksum { sum: Context::new(&SHA256), last: Vec::new() }
    }
}

impl Checksum {
    pub fn add(&mut self, bytes: &[u8]) {
        self.last.extend_from_slice(bytes);
        let settled = self.last.len().saturating_sub(SUM);
        self.sum.update(&self.last[..settled]);
        self.last.drain(..settled);
    }

    pub fn is_right(self) -> bool {
        self.last == self.sum.finish().as_ref()
    }
}

/// The id and the TTL of each lease.
pub fn leases<S: Source>(database: &mut Database<S>) -> Result<Vec<(u64, u64)>, Error> {
    let mut all = Vec::new();
    if let Some(mut leases) = database.bucket(records::LEASE)? {
        while let Some(lease) = leases.record(Lease::decode)? {
            all.push((lease.id, lease.ttl));
        }
    }
    Ok(all)
}

/// The compaction revision, or 0.
pub fn compacted<S: Source>(database: &mut Database<S>) -> Result<u64, Error> {
    let mut meta = Meta::default();
    if let Some(mut entries) = database.bucket(records::META)? {
        while entries.record(|key, value| meta.take(key, value))?.is_some() {}
    }
    Ok(meta.compacted().unwrap_or(0))
}

pub fn users<S: Source>(database: &mut Database<S>) -> Result<Users, Error> {
    let mut auth = records::Auth::default();
    if let Some(mut entries) = database.bucket(records::AUTH)? {
        while entries.record(|key, value| auth.take(key, value))?.is_some() {}
    }
    let mut all = Users { enabled: auth.enabled, revision: auth.revision, ..Users::default() };
    if let Some(mut roles) = database.bucket(records::AUTH_ROLES)? {
        while let Some(role) = roles.record(records::Role::decode)? {
            let permissions = role.permissions.iter().map(|given| Permission {
                key: given.key.to_vec(),
                end: given.range_end.to_vec(),
                kind: given.kind.min(2) as u8,
            });
            all.roles.push((role.name.to_vec(), permissions.collect()));
        }
    }
    if let Some(mut users) = database.bucket(records::AUTH_USERS)? {
        while let Some(user) = users.record(records::User::decode)? {
            let roles = user.roles.iter().map(|role| role.to_vec()).collect();
            all.users.push((user.name.to_vec(), user.password.to_vec(), roles));
        }
    }
    Ok(all)
}

pub fn past<'a>(change: &Change<'a>) -> Past<'a> {
    let record = Record {
        key: change.key,
        value: change.value,
        modified: change.revision.main,
        create: change.create_revision,
        version: change.version,
        lease: change.lease,
        flags: 0,
    };
    Past::of((change.revision.main, change.revision.sub as u32), record)
}

//! Verifies and reads an etcd snapshot. Both the mover and `quorate import etcd` use this module.

use std::io;

use quorate_codecs::etcd::{Lease, Role, User};
use quorate_kv::KeyChange;
use quorate_kv::ops::{AuthSnapshot, Record};
use ring::digest::{Context, SHA256};

use crate::bolt::records::{self, Change, Meta, Stored};
use crate::bolt::{Database, Error, Source};
use crate::door::to_realm_permission;

/// The length of the checksum at the end of a snapshot.
const CHECKSUM_BYTES: usize = 32;

/// A temporary file that holds a downloaded snapshot.
pub trait Spool: Source {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
}

impl Source for Box<dyn Spool> {
    fn length(&self) -> u64 {
        (**self).length()
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        (**self).read(offset, buf)
    }
}

/// Checks a snapshot's checksum while the snapshot arrives.
pub struct ChecksumVerifier {
    hasher: Context,
    /// The last bytes that have arrived, which may be the checksum.
    tail: Vec<u8>,
}

impl Default for ChecksumVerifier {
    fn default() -> ChecksumVerifier {
        ChecksumVerifier { hasher: Context::new(&SHA256), tail: Vec::new() }
    }
}

impl ChecksumVerifier {
    pub fn update(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        let body_len = self.tail.len().saturating_sub(CHECKSUM_BYTES);
        self.hasher.update(&self.tail[..body_len]);
        self.tail.drain(..body_len);
    }

    pub fn is_valid(self) -> bool {
        self.tail == self.hasher.finish().as_ref()
    }
}

/// The id and the TTL of each lease.
pub fn read_leases<S: Source>(database: &mut Database<S>) -> Result<Vec<(u64, u64)>, Error> {
    let mut ttls = Vec::new();
    if let Some(mut leases) = database.bucket(records::LEASE)? {
        while let Some(lease) = leases.next_record(Lease::from_entry)? {
            ttls.push((lease.id, lease.ttl));
        }
    }
    Ok(ttls)
}

/// Returns the compaction revision, or 0 if the store was never compacted.
pub fn read_compact_revision<S: Source>(database: &mut Database<S>) -> Result<u64, Error> {
    let mut meta = Meta::default();
    if let Some(mut entries) = database.bucket(records::META)? {
        while entries.next_record(|key, value| meta.read_entry(key, value))?.is_some() {}
    }
    Ok(meta.compact_revision().unwrap_or(0))
}

pub fn read_users<S: Source>(database: &mut Database<S>) -> Result<AuthSnapshot, Error> {
    let mut auth = records::Auth::default();
    if let Some(mut entries) = database.bucket(records::AUTH)? {
        while entries.next_record(|key, value| auth.read_entry(key, value))?.is_some() {}
    }
    let mut snapshot =
        AuthSnapshot { enabled: auth.enabled, revision: auth.revision, ..AuthSnapshot::default() };
    if let Some(mut roles) = database.bucket(records::AUTH_ROLES)? {
        while let Some(role) = roles.next_record(Role::from_entry)? {
            snapshot.roles.push((
                role.name,
                role.permissions.into_iter().filter_map(to_realm_permission).collect(),
            ));
        }
    }
    if let Some(mut users) = database.bucket(records::AUTH_USERS)? {
        while let Some(user) = users.next_record(User::from_entry)? {
            snapshot.users.push((user.name, user.password, user.roles));
        }
    }
    Ok(snapshot)
}

pub fn to_key_change<'a>(change: &Change<'a>) -> KeyChange<'a> {
    let Change { revision, key, value, create_revision, version, lease, .. } = *change;
    let record = Record {
        key,
        value,
        mod_revision: revision.main,
        create_revision,
        version,
        lease,
        flags: 0,
    };
    KeyChange::new((revision.main, revision.sub as u32), record)
}

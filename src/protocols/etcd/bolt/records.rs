//! The records in etcd's buckets. Each record is decoded from a key and a value, and encodes to the
//! same bytes as in etcd. The table lists each bucket, the format of its entries as `key: value`,
//! and the type that represents them.
//!
//! ```text
//! key              revision: KeyValue, a change of one key                          `Change`
//! lease            id u64: Lease                                                    `Lease`
//! meta             field name: the progress of the log and of compactions           `Meta`
//! auth             field name: whether authentication is on, and its revision       `Auth`
//! authUsers        name: User                                                       `User`
//! authRoles        name: Role                                                       `Role`
//! alarm            AlarmMember: empty                                               `AlarmMember`
//! cluster          field name: versions, as text                                    `Cluster`
//! members          id, hexadecimal: JSON                                            `Member`
//! members_removed  id, hexadecimal: "removed"
//! ```
//!
//! `quorate_codecs::etcd` defines `Lease`, `User`, `Role` and `AlarmMember`. etcd stores revisions
//! and ids as i64, but they are never negative.

mod change;
mod settings;

pub use change::{Change, Revision};
use quorate_codecs::etcd::{Lease, Role, User};
use quorate_codecs::protobuf::Message;
pub use settings::{Auth, Cluster, Member, Meta};

use crate::bolt::InvalidRecord;

pub const KEY: &str = "key";
pub const LEASE: &str = "lease";
pub const META: &str = "meta";
pub const AUTH: &str = "auth";
pub const AUTH_USERS: &str = "authUsers";
pub const AUTH_ROLES: &str = "authRoles";
pub const ALARM: &str = "alarm";
pub const CLUSTER: &str = "cluster";
pub const MEMBERS: &str = "members";
pub const MEMBERS_REMOVED: &str = "members_removed";

/// The buckets that every etcd data file has, even if they are empty.
pub const ALL_BUCKETS: [&str; 10] =
    [ALARM, AUTH, AUTH_ROLES, AUTH_USERS, CLUSTER, KEY, LEASE, MEMBERS, MEMBERS_REMOVED, META];

/// A key and its value in a bucket.
pub type Pair = (Vec<u8>, Vec<u8>);

/// A protobuf message that etcd stores as the value of a bucket's entry.
pub trait Stored: Message + Default {
    /// The key under which the message is stored.
    fn key(&self) -> Vec<u8>;

    fn from_entry(_key: &[u8], value: &[u8]) -> Result<Self, InvalidRecord> {
        Ok(Self::decode(value)?)
    }

    fn to_entry(&self) -> Pair {
        (self.key(), self.encode_to_vec())
    }
}

impl Stored for Lease {
    fn key(&self) -> Vec<u8> {
        self.id.to_be_bytes().to_vec()
    }
}

impl Stored for User {
    fn key(&self) -> Vec<u8> {
        self.name.clone()
    }
}

impl Stored for Role {
    fn key(&self) -> Vec<u8> {
        self.name.clone()
    }
}

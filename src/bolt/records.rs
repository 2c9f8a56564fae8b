//! The records in etcd's buckets. Each record is decoded from a key and a value, and encodes to the same bytes as in etcd. The
//! table lists each bucket, its `key: value` format and its type.
//!
//! ```text
//! key              revision: KeyValue, a change of one key                          `Change`
//! lease            id u64: Lease                                                    `Lease`
//! meta             field name: the progress of the log and of compactions           `Meta`
//! auth             field name: whether authentication is on, and its revision       `Auth`
//! authUsers        name: User                                                       `User`
//! authRoles        name: Role                                                       `Role`
//! alarm            AlarmMember: empty                                               `Alarm`
//! cluster          field name: versions, as text                                    `Cluster`
//! members          id, hexadecimal: JSON                                            `Member`
//! members_removed  id, hexadecimal: "removed"                                       `decode_removed`
//! ```
//!
//! etcd stores revisions and ids as i64, but they are never negative.

mod auth;
mod change;
mod cluster;

pub use auth::{Auth, Permission, Role, User};
pub use change::{Change, Revision};
pub use cluster::{Alarm, Cluster, Lease, Member, Meta, decode_removed, encode_removed};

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
pub type KeyValue = (Vec<u8>, Vec<u8>);

type Fields<'a> = quorate_wire::protobuf::Fields<'a>;

/// Checks that the message was well-formed. Call this after reading `fields` to the end.
fn ensure_valid(fields: &Fields<'_>, type_name: &str) -> Result<(), String> {
    if fields.is_valid() { Ok(()) } else { Err(format!("its value is not a valid {type_name}")) }
}

fn decode_u64(bytes: &[u8]) -> Result<u64, String> {
    bytes.try_into().map(u64::from_be_bytes).map_err(|_| format!("{} bytes, where a number has 8", bytes.len()))
}

fn decode_string(bytes: &[u8]) -> Result<String, String> {
    String::from_utf8(bytes.to_vec()).map_err(|_| "it is not text".to_owned())
}

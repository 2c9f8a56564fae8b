//! The records in etcd's buckets. Each is decoded from a key and its value (`Err`: what is wrong with them), and encoded
//! to the same bytes as by etcd.
//!
//! ```text
//! key              revision: KeyValue, a change of one key                          `Change`
//! lease            id u64: Lease                                                    `Lease`
//! meta             names: the progress of the log and of compactions                `Meta`
//! auth             names: whether authentication is on, and its revision            `Auth`
//! authUsers        name: User                                                       `User`
//! authRoles        name: Role                                                       `Role`
//! alarm            AlarmMember: nothing                                             `Alarm`
//! cluster          names: versions, as text                                         `Cluster`
//! members          id, hexadecimal: JSON                                            `Member`
//! members_removed  id, hexadecimal: "removed"                                       `removed`
//! ```
//!
//! Revisions and ids are i64 in etcd; none is negative.

mod auth;
mod change;
mod cluster;

pub use auth::{Auth, Permission, Role, User};
pub use change::{Change, Revision};
pub use cluster::{Alarm, Cluster, Lease, Member, Meta, put_removed, removed};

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

/// Every data file of etcd has all of them, even if they are empty.
pub const ALL: [&str; 10] =
    [ALARM, AUTH, AUTH_ROLES, AUTH_USERS, CLUSTER, KEY, LEASE, MEMBERS, MEMBERS_REMOVED, META];

/// A key and its value in a bucket.
pub type Pair = (Vec<u8>, Vec<u8>);

type Fields<'a> = quorate_wire::protobuf::Fields<'a>;

/// Called when `fields` was read to its end: checks that all of it was a valid message.
fn sound(fields: &Fields<'_>, message: &str) -> Result<(), String> {
    if fields.is_sound() { Ok(()) } else { Err(format!("its value is not a valid {message}")) }
}

fn number(bytes: &[u8]) -> Result<u64, String> {
    bytes
        .try_into()
        .map(u64::from_be_bytes)
        .map_err(|_| format!("{} bytes, where a number has 8", bytes.len()))
}

fn text(bytes: &[u8]) -> Result<String, String> {
    String::from_utf8(bytes.to_vec()).map_err(|_| "it is not text".to_owned())
}

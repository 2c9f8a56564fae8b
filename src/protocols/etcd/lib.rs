//! etcd's protocol. This crate performs no I/O. `README.md` lists the differences from etcd.
//!
//! | module | purpose |
//! |---|---|
//! | [`door`] | serves etcd's clients from the realm of `quorate-kv`, and from `v2` |
//! | [`v2`] | the realm of etcd's v2 API |
//! | [`bolt`] | reads and writes etcd's data files and snapshots |
//! | [`mover`] | migrates a running etcd cluster |
//! | [`exchange`] | the queues between the door and the mover |

pub mod bolt;
pub mod door;
pub mod exchange;
pub mod mover;
mod pages;
pub mod v2;

pub use door::Server as Etcd;

/// Decodes the first reply in `bytes`.
#[cfg(test)]
fn decode_reply(bytes: &[u8]) -> quorate_frames::reply::Reply<'_> {
    quorate_frames::reply::Reply::parse(bytes).unwrap()
}

//! The ordered keys that the native and etcd protocols share. This crate performs no I/O.
//!
//! Start with [`Kv`], the realm. [`ops`] defines its commands and queries, and [`watch`] implements
//! watches for the doors.

pub mod pages;
mod realm;
pub mod watch;

pub use realm::*;

/// Decodes the first reply in `bytes`.
#[cfg(test)]
fn decode_reply(bytes: &[u8]) -> quorate_frames::reply::Reply<'_> {
    quorate_frames::reply::Reply::parse(bytes).unwrap()
}

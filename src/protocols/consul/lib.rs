//! Consul's protocols. This crate performs no I/O, and no other protocol depends on it.
//!
//! [`realm`] holds the catalog: nodes, services, checks, sessions and keys. Two doors serve it:
//! [`door`] has the HTTP API, and [`dns`] the DNS interface. `README.md` lists the differences from
//! Consul.

pub mod codecs;
pub mod dns;
pub mod door;
mod pages;
pub mod probe;
pub mod realm;

pub use dns::Server as Dns;
pub use door::Server as Consul;

/// Decodes the first reply in `bytes`.
#[cfg(test)]
fn decode_reply(bytes: &[u8]) -> quorate_frames::reply::Reply<'_> {
    quorate_frames::reply::Reply::parse(bytes).unwrap()
}

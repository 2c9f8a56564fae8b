//! The formats that only Consul uses: [`hcl`] for configuration and ACL rules, [`filter`] and
//! [`pattern`] for queries, and [`msgpack`] for snapshots.

pub mod filter;
pub mod hcl;
pub mod msgpack;
pub mod pattern;
mod scanner;

use quorate_codecs::DecodeError;

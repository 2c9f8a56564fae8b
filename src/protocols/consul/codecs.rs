//! The formats that only Consul uses: [`hcl`] for configuration and ACL rules, [`filter`] and
//! [`pattern`] for queries, and [`msgpack`] for snapshots.

pub mod filter;
pub mod hcl;
mod json_parts;
pub mod msgpack;
pub mod pattern;
mod scanner;

use quorate_base::meter::{Exhausted, Meter};
use quorate_codecs::{DecodeError, json};
use serde::Deserialize;

/// Parses JSON that the caller drops soon. Its memory must fit, but does not stay reserved, so that
/// a loop can parse any number of records. The inner result says whether the text is valid.
pub fn parse_json<'a, T: Deserialize<'a>>(
    text: &'a [u8],
    meter: &Meter,
) -> Result<serde_json::Result<T>, Exhausted> {
    let reserved_before = meter.reserved_bytes();
    let result = json::from_slice(text, meter);
    meter.release(meter.reserved_bytes() - reserved_before);
    result
}

//! The record types of Consul's snapshots, and access to the fields of a decoded record.

use serde_json::Value as Json;

// The type bytes of the records in `state.bin`.
pub const REGISTRATION: u8 = 0;
pub const KEY: u8 = 2;
pub const SESSION: u8 = 3;
pub const TOMBSTONE: u8 = 5;
pub const COORDINATES: u8 = 6;
pub const QUERY: u8 = 7;
pub const AUTOPILOT: u8 = 9;
pub const INDEX: u8 = 16;

pub fn string_field<'a>(object: &'a Json, name: &str) -> &'a str {
    object[name].as_str().unwrap_or_default()
}

pub fn number_field(object: &Json, name: &str) -> u64 {
    object[name].as_u64().unwrap_or(0)
}

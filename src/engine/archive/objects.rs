//! The names and the contents of an archive's objects.

use quorate_base::{Chain, Epoch, Index, Nanos};
use quorate_wal::message::Base;
use serde::{Deserialize, Serialize};

pub const IDENTITY: &str = "archive.json";
pub const LOG: &str = "log";
pub const SNAPSHOTS: &str = "snapshots";
pub const PARTS: &str = "parts";

pub const FORMAT_VERSION: u32 = 1;

/// The name of each object in a folder begins with the number of a segment, in this many digits.
const NUMBER_DIGITS: usize = 12;

pub fn format_number(segment: u64) -> String {
    format!("{segment:0NUMBER_DIGITS$}")
}

/// Splits a name into the number of its segment, and the rest.
pub fn split_number(name: &str) -> Option<(u64, &str)> {
    let (digits, rest) = name.split_at_checked(NUMBER_DIGITS)?;
    Some((digits.parse().ok()?, rest))
}

pub fn segment_name(segment: u64) -> String {
    format!("{LOG}/{}", format_number(segment))
}

pub fn manifest_name(snapshot_id: &str) -> String {
    format!("{SNAPSHOTS}/{snapshot_id}")
}

pub fn part_name(snapshot_id: &str, part: u32) -> String {
    format!("{PARTS}/{snapshot_id}-{part:06}")
}

/// The content of `IDENTITY`.
#[derive(Serialize, Deserialize)]
pub struct Identity {
    pub format: u32,
    pub id: String,
    pub cluster: String,
    /// `None` if the archive is not encrypted.
    pub key_fingerprint: Option<String>,
}

/// A place in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The index after which the run begins. It identifies the run.
    pub run: u64,
    pub index: u64,
    /// The chain of that batch. `None` before the first batch of a run.
    pub chain: Option<u128>,
    /// The time up to which the cluster had no later batch.
    pub unix_ms: u64,
}

/// Consecutive records of one run. In an object, a line of JSON with `end` precedes the records.
#[derive(Debug, Default)]
pub struct Segment {
    pub end: Position,
    pub records: Vec<u8>,
}

impl Segment {
    pub fn encode(&self) -> Vec<u8> {
        [&to_json(&self.end)[..], &self.records].concat()
    }

    pub fn decode(mut bytes: Vec<u8>) -> Option<Segment> {
        let line_len = bytes.iter().position(|&byte| byte == b'\n')? + 1;
        let end = serde_json::from_slice(&bytes[..line_len]).ok()?;
        bytes.drain(..line_len);
        Some(Segment { end, records: bytes })
    }
}

/// Describes a complete snapshot. It is stored after all parts, and after the log has reached it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    pub id: String,
    pub part_count: u32,
    /// The size before compression.
    pub bytes: u64,

    /// The batches after the snapshot begin in this segment or a later one.
    pub segment: u64,
    pub run: u64,
    /// No batch in the snapshot is later than this time.
    pub unix_ms: u64,

    pub index: u64,
    pub epoch: u64,
    pub chain: u128,
    pub ticks: u64,
}

impl Manifest {
    pub fn base(&self) -> Base {
        Base {
            index: Index(self.index),
            epoch: Epoch(self.epoch),
            chain: Chain(self.chain),
            ticks: Nanos(self.ticks),
        }
    }

    pub(crate) fn set_base(&mut self, base: Base) {
        self.index = base.index.0;
        self.epoch = base.epoch.0;
        self.chain = base.chain.0;
        self.ticks = base.ticks.0;
    }
}

/// Encodes a value as one line.
pub fn to_json(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("the fields are numbers and strings");
    line.push(b'\n');
    line
}

//! The contract between the event loop and a protocol. A driver is one connection's protocol state: it
//! writes requests into a buffer and finds completions in what arrives. It owns no socket and no clock.

pub mod access;
pub mod codes;
pub mod consul;
pub mod dns;
pub mod etcd;
pub mod grpc;
pub mod head;
pub mod native;
pub mod pipe;
pub mod poll;
pub mod zk;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

pub use quorate_wire::{Malformed, http2, protobuf};

use crate::wire::access::Access;
use crate::words::{Protocol, ReadMode, Record};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Creates a directory above the keys; "already exists" counts as success.
    Root,
    /// Creates a key; "already exists" counts as success.
    Create,
    Write,
    Read,
    /// A linearizable read in any read mode, to see the keys after the load.
    Audit,
    /// Reads a key, then writes it if it has not changed since, else starts again. Counts as a write. The stamp of its
    /// `Done` is the number of repetitions.
    Rmw,
    /// Writes a key in one request if it has the revision seen last, else reads it; repeated until it is written. Counts
    /// like `Rmw`. etcd and native.
    Guard,
    /// Reads as many keys as the stamp says, from this key on.
    Scan,
}

/// The state of a read-modify-write between its two requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rmw {
    pub key: u64,
    pub stamp: u64,
    pub again: u64,
    /// Whether the outstanding request is the write.
    pub writing: bool,
}

impl Kind {
    pub fn is_read(self) -> bool {
        matches!(self, Kind::Read | Kind::Audit | Kind::Scan)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Op {
    pub kind: Kind,
    pub key: u64,
    /// Identifies the written value among all values of the run.
    pub stamp: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    /// Refused: it certainly did not happen. The protocol's own code.
    Failed(i32),
    /// It may have happened.
    Unknown(i32),
    /// Refused for lack of a leader: it certainly did not happen. It is tried again, and has not ended.
    Later(i32),
}

/// The end of one operation.
#[derive(Clone, Copy, Debug)]
pub struct Done {
    pub tag: u32,
    pub verdict: Verdict,
    /// The revision written, or of the value read; 0 if the protocol does not say.
    pub revision: u64,
    /// The stamp of the value read; 0 if there was none.
    pub stamp: u64,
}

/// An operation from its intended start to its end.
pub struct Ended {
    pub client: u32,
    pub op: Op,
    pub intended: u64,
    pub sent: u64,
    pub now: u64,
    pub verdict: Verdict,
    pub revision: u64,
    pub stamp: u64,
}

/// Settings shared by all connections: the form of keys and values, and the kind of reads.
#[derive(Clone, Debug)]
pub struct Shape {
    pub protocol: Protocol,
    pub prefix: String,
    /// Digits of the key's number, so that every key has the same length.
    pub digits: usize,
    pub keys: u64,
    pub value: Vec<u8>,
    pub read_mode: ReadMode,
    pub record: Record,
    /// Answers must carry revisions and stamps, for a history.
    pub checked: bool,
    /// Writes in one request, to neighbouring keys, if the protocol has such requests.
    pub batch: usize,
    /// The revision at which each key was seen last, by any connection; empty if writes do not use it.
    pub seen: Arc<[AtomicU64]>,
    pub access: Access,
}

/// The minimum length of a value that carries a stamp.
pub const STAMPED: usize = 8;

impl Shape {
    pub fn key_len(&self) -> usize {
        self.prefix.len() + self.digits
    }

    pub fn push_key(&self, key: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(self.prefix.as_bytes());
        let from = out.len();
        out.resize(from + self.digits, b'0');
        let (mut rest, mut at) = (key, out.len());
        while rest > 0 && at > from {
            at -= 1;
            out[at] = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
    }

    pub fn push_value(&self, stamp: u64, out: &mut Vec<u8>) {
        let from = out.len();
        out.extend_from_slice(&self.value);
        if self.value.len() >= STAMPED {
            out[from..from + STAMPED].copy_from_slice(&stamp.to_le_bytes());
        }
    }
}

/// Reads the stamp that `push_value` wrote.
pub fn stamp_of(value: &[u8]) -> u64 {
    value.first_chunk().map_or(0, |first| u64::from_le_bytes(*first))
}

/// Tags are below the connection's depth; a tag is free again once its `Done` was handed out. Protocols with
/// request ids carry the tag in them; those without remember the order.
pub trait Driver: Sized {
    /// Each message is a datagram, and is preceded by its length.
    const DATAGRAMS: bool = false;

    fn new(shape: &Arc<Shape>, depth: usize) -> Self;

    /// How many `Root` operations prepare an empty server; key `n` is the nth, in order.
    fn roots(shape: &Shape) -> u64;

    /// Writes the first bytes of a new connection, and forgets what was outstanding on an older one.
    fn hello(&mut self, out: &mut Vec<u8>);

    /// Whether operations may be sent: the handshake is done.
    fn ready(&self) -> bool;

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>);

    /// Returns how many bytes it has consumed. Handshakes and the protocol's own requests are answered into `out`.
    fn decode(&mut self, input: &[u8], out: &mut Vec<u8>, done: &mut Vec<Done>) -> Result<usize, Malformed>;

    /// Called when the connection was silent for some seconds: sends a heartbeat.
    fn beat(&mut self, out: &mut Vec<u8>);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_one_length_and_values_carry_their_stamp() {
        let shape = Shape {
            protocol: Protocol::Zk,
            prefix: "/p/".into(),
            digits: 6,
            keys: 10_000,
            value: vec![b'v'; 12],
            read_mode: ReadMode::Local,
            record: Record::A,
            checked: false,
            batch: 1,
            seen: Default::default(),
            access: Access::default(),
        };
        let mut out = Vec::new();
        shape.push_key(0, &mut out);
        shape.push_key(7_040, &mut out);
        assert_eq!(out, b"/p/000000/p/007040");
        out.clear();
        shape.push_value(0x0102_0304, &mut out);
        assert_eq!(out.len(), 12);
        assert_eq!(stamp_of(&out), 0x0102_0304);
        assert_eq!(stamp_of(b"short"), 0);
    }
}

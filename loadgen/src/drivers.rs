//! The interface between the event loop and the protocols. A `Driver` holds the protocol state of
//! one connection. It encodes requests into a buffer and decodes responses into completions,
//! without access to sockets or clocks.

pub mod codes;
pub mod consul;
pub mod dns;
pub mod etcd;
pub mod grpc;
pub mod headers;
pub mod map;
pub mod native;
pub mod poll;
pub mod rivals;
pub mod security;
pub mod socket;
pub mod zk;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_base::Rng;
pub use quorate_codecs::{DecodeError, http2, protobuf};

use crate::drivers::security::SecurityConfig;
use crate::types::{DnsRecordType, Protocol, ReadMode, Sizes};

pub type DecodeResult<T> = Result<T, DecodeError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// Creates a parent znode of the keys (ZooKeeper only). "Already exists" counts as success.
    CreateRoot,
    /// Creates a key; "already exists" counts as success.
    Create,
    Write,
    Read,
    /// A read that is linearizable regardless of the read mode. It verifies a key after the run.
    VerifyRead,
    /// Read-modify-write: reads a key, writes it if it is unchanged, and otherwise retries. Counts
    /// as a write. `Completion::stamp` holds the number of retries.
    Rmw,
    /// A single request that writes a key if it still has the last seen revision, and otherwise
    /// reads it. It is retried until it succeeds, and the retries are counted as for `Rmw`. Only
    /// etcd and the native protocol support it.
    CompareAndSwap,
    /// Reads consecutive keys, starting at `Op::key`. `Op::stamp` holds the number of keys.
    Scan,
}

impl OpKind {
    pub fn is_read(self) -> bool {
        matches!(self, OpKind::Read | OpKind::VerifyRead | OpKind::Scan)
    }
}

/// The state of a read-modify-write or compare-and-swap, which is kept across its requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct RmwState {
    pub key: u64,
    pub stamp: u64,
    pub retries: u64,
    /// Whether the outstanding request of a read-modify-write is its write, not its read.
    pub is_writing: bool,
}

impl RmwState {
    pub fn new(op: &Op) -> RmwState {
        RmwState { key: op.key, stamp: op.stamp, ..RmwState::default() }
    }

    /// Returns the operation to send for a retry.
    pub fn op(&self, kind: OpKind) -> Op {
        Op { kind, key: self.key, stamp: self.stamp }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Op {
    pub kind: OpKind,
    /// The key's number, which is appended to the key prefix.
    pub key: u64,
    /// A number that identifies the written value among all values of the run. It is stored in the
    /// value's first bytes.
    pub stamp: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    /// The server rejected the operation with this protocol code. The operation did not take
    /// effect.
    Failed(i32),
    /// The operation may or may not have taken effect.
    Unknown(i32),
    /// The server rejected the operation because there is no leader. The operation did not take
    /// effect and will be retried.
    Retry(i32),
}

/// The result of one operation, as decoded by a driver.
#[derive(Clone, Copy, Debug)]
pub struct Completion {
    pub tag: u32,
    pub verdict: Verdict,
    /// The revision of the value written or read, or 0 if the protocol does not report it.
    pub revision: u64,
    /// The stamp (see `Op::stamp`) of the value that was read, or 0 if there was none. For a
    /// conditional write, the field holds the number of retries instead.
    pub stamp: u64,
}

impl Completion {
    pub fn new(tag: u32, verdict: Verdict) -> Completion {
        Completion { tag, verdict, revision: 0, stamp: 0 }
    }
}

/// A completed operation with its timestamps and its result.
pub struct FinishedOp {
    pub client: u32,
    pub op: Op,
    /// The time at which the operation was scheduled to start. Its latency is measured from this
    /// time.
    pub intended_at: u64,
    pub sent_at: u64,
    pub finished_at: u64,
    pub verdict: Verdict,
    pub revision: u64,
    pub stamp: u64,
}

/// Settings shared by all connections: the form of keys and values, and the kind of reads.
#[derive(Clone, Debug)]
pub struct RequestSpec {
    pub protocol: Protocol,
    pub prefix: String,
    /// The width of the zero-padded key number, which gives all keys the same length.
    pub key_digits: usize,
    pub key_count: u64,
    /// The longest value. The others are prefixes of it.
    pub value: Vec<u8>,
    pub value_sizes: Sizes,
    pub read_mode: ReadMode,
    pub dns_record_type: DnsRecordType,
    /// Whether a history is recorded, in which case completions must include revisions and stamps.
    pub records_history: bool,
    /// The number of writes to consecutive keys per request, if the protocol supports batches.
    pub batch_size: usize,
    /// The last revision that any connection has seen for each key. Empty unless the workload uses
    /// compare-and-swap.
    pub seen_revisions: Arc<[AtomicU64]>,
    pub security: SecurityConfig,
}

/// The length in bytes of a stamp, the number at the start of a value that identifies the write.
/// Values that are shorter than this carry no stamp.
pub const STAMP_LEN: usize = 8;

impl RequestSpec {
    pub fn key_len(&self) -> usize {
        self.prefix.len() + self.key_digits
    }

    /// Remembers a revision of `key` for later compare-and-swaps, if the workload uses them.
    pub fn note_revision(&self, key: u64, revision: u64) {
        if let Some(seen_revision) = self.seen_revisions.get(key as usize) {
            seen_revision.fetch_max(revision, Ordering::Relaxed);
        }
    }

    pub fn push_key(&self, key: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(self.prefix.as_bytes());
        let start = out.len();
        out.resize(start + self.key_digits, b'0');

        let mut rest = key;
        let mut offset = out.len();
        while rest > 0 && offset > start {
            offset -= 1;
            out[offset] = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
    }

    /// The length of the value of a write. It is the same for each attempt.
    pub fn value_len(&self, key: u64, stamp: u64) -> usize {
        let sample = || self.value_sizes.sample(&mut Rng::new(key ^ stamp.rotate_left(32)));
        self.value_sizes.as_fixed().unwrap_or_else(sample)
    }

    pub fn push_value(&self, key: u64, stamp: u64, out: &mut Vec<u8>) {
        let start = out.len();
        let len = self.value_len(key, stamp);
        out.extend_from_slice(&self.value[..len]);
        if len >= STAMP_LEN {
            out[start..start + STAMP_LEN].copy_from_slice(&stamp.to_le_bytes());
        }
    }
}

/// Returns the stamp that `RequestSpec::push_value` wrote at the start of `value`, or 0 if the
/// value is too short.
pub fn stamp_of(value: &[u8]) -> u64 {
    value.first_chunk().map_or(0, |stamp_bytes| u64::from_le_bytes(*stamp_bytes))
}

/// The protocol state of one connection. Each outstanding operation has a tag, a number below the
/// `depth` given to `new`. A tag can be reused after its `Completion`. Protocols with request ids
/// put the tag in the id, and the other protocols rely on the order of responses.
pub trait Driver: Sized {
    /// Whether the protocol uses UDP. In the buffers, each datagram is then preceded by its length.
    const USES_DATAGRAMS: bool = false;

    fn new(spec: &Arc<RequestSpec>, depth: usize) -> Self;

    /// The number of `OpKind::CreateRoot` operations that an empty server needs. They run in order,
    /// and `Op::key` is the index of each.
    fn root_count(_spec: &RequestSpec) -> u64 {
        0
    }

    /// Writes the handshake of a new connection, and discards the pending requests of the previous
    /// connection.
    fn handshake(&mut self, out: &mut Vec<u8>);

    /// Whether the handshake is complete, so that operations may be sent.
    fn is_ready(&self) -> bool;

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>);

    /// Decodes `input` into `completions` and returns the number of bytes consumed. Messages that
    /// the client must send in return, such as the next step of a handshake, are written to `out`.
    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize>;

    /// Writes a heartbeat. Called when the connection has been idle for several seconds.
    fn heartbeat(&mut self, _out: &mut Vec<u8>) {}
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns the tag, verdict, revision and stamp of each completion.
    pub fn outcomes(completions: &[Completion]) -> Vec<(u32, Verdict, u64, u64)> {
        completions
            .iter()
            .map(|&Completion { tag, verdict, revision, stamp }| (tag, verdict, revision, stamp))
            .collect()
    }

    impl RequestSpec {
        /// Returns settings with 1,000 keys, local reads and history recording.
        pub fn for_test(
            protocol: Protocol,
            prefix: &str,
            key_digits: usize,
            value_size: usize,
        ) -> RequestSpec {
            RequestSpec {
                protocol,
                prefix: prefix.into(),
                key_digits,
                key_count: 1000,
                value: vec![b'v'; value_size],
                value_sizes: Sizes::fixed(value_size),
                read_mode: ReadMode::Local,
                dns_record_type: DnsRecordType::A,
                records_history: true,
                batch_size: 1,
                seen_revisions: Arc::default(),
                security: SecurityConfig::default(),
            }
        }
    }

    #[test]
    fn keys_have_equal_length_and_values_carry_their_stamp() {
        let spec = RequestSpec::for_test(Protocol::Zk, "/p/", 6, 12);
        let mut out = Vec::new();
        spec.push_key(0, &mut out);
        spec.push_key(7_040, &mut out);
        assert_eq!(out, b"/p/000000/p/007040");
        out.clear();
        spec.push_value(0, 0x0102_0304, &mut out);
        assert_eq!(out.len(), 12);
        assert_eq!(stamp_of(&out), 0x0102_0304);
        assert_eq!(stamp_of(b"short"), 0);
    }
}

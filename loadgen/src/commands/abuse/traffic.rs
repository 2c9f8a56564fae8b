//! Builds the attacker's requests: valid requests for the workload's keys, and malformed requests.

use std::sync::Arc;

use quorate_base::Rng;

use crate::drivers::RequestSpec;
use crate::drivers::zk::session::{begin_frame, end_frame, put_bytes, put_i32};
use crate::load::pool::{ClientProtocol, MultiOp, Request};
use crate::plan::Plan;
use crate::types::Protocol;

/// All requests share one tag, because responses are only counted.
const TAG: u32 = 1;
/// The length of the zero-padded number in a key of a write transaction. With longer keys, the
/// transaction would exceed etcd's flow-control window of 64 KiB, and loadgen could not send it.
const LONG_KEY_LEN: usize = 420;
/// The same for the native protocol, where a request may have almost 1 MiB.
const NATIVE_LONG_KEY_LEN: usize = 7000;
/// The opcode of ZooKeeper's `addWatch`, and its persistent recursive mode.
const ADD_WATCH: i32 = 106;
const PERSISTENT_RECURSIVE: i32 = 1;
/// The maximum number of bytes that the mildest kind of corruption overwrites in a request.
const CORRUPTED_BYTES_MAX: u64 = 8;

#[derive(Clone)]
pub struct AttackTraffic {
    spec: Arc<RequestSpec>,
    /// The parent path of the workload's keys.
    parent: String,
    /// A key that only the attacker uses.
    key: String,
    /// The keys of the largest read transaction that the server allows. `write_keys` is the
    /// equivalent for writes.
    read_keys: Vec<String>,
    write_keys: Vec<String>,
}

impl AttackTraffic {
    pub fn new(plan: &Plan) -> AttackTraffic {
        let spec = plan.request_spec(false);
        let parent = plan.keys().parent().unwrap_or_default();
        let workload_key = |index: u64| {
            let mut key = Vec::new();
            spec.push_key(index % plan.keys().count(), &mut key);
            String::from_utf8(key).expect("a prefix and digits")
        };
        let key_len =
            if plan.protocol() == Protocol::Native { NATIVE_LONG_KEY_LEN } else { LONG_KEY_LEN };
        let long_key = |index: u64| format!("{parent}/{index:0>key_len$}");

        let read_count = match plan.protocol() {
            // The counts for ZooKeeper keep a request below its limit of 1 MiB.
            Protocol::Zk => 20_000,
            Protocol::Native | Protocol::Etcd => 128,
            _ => 64,
        };
        let read_keys = (0..read_count).map(workload_key).collect();
        let write_keys = match plan.protocol() {
            Protocol::Zk => (0..plan.keys().count().min(10_000)).map(workload_key).collect(),
            _ => (0..read_count).map(long_key).collect(),
        };

        let key = format!("{parent}/attacker");
        let parent = if parent.is_empty() { "/" } else { parent }.to_string();
        AttackTraffic { spec, parent, key, read_keys, write_keys }
    }

    /// Encodes an ordinary read of the attacker's key.
    pub fn send_get(&self, protocol: &mut impl ClientProtocol, out: &mut Vec<u8>) {
        protocol.encode(Request::Get { key: &self.key, revision: 0, is_stale: false }, TAG, out);
    }

    /// Encodes a persistent watch on all keys of the workload.
    pub fn send_watch(&self, protocol: &mut impl ClientProtocol, out: &mut Vec<u8>) {
        if self.spec.protocol == Protocol::Zk {
            let frame = begin_frame(out, TAG as i32, ADD_WATCH);
            put_bytes(out, self.parent.as_bytes());
            put_i32(out, PERSISTENT_RECURSIVE);
            return end_frame(out, frame);
        }
        protocol.encode(Request::WatchPrefix { key: &self.parent, is_one_shot: false }, TAG, out);
    }

    pub fn send_list(&self, protocol: &mut impl ClientProtocol, out: &mut Vec<u8>) {
        let request = Request::List { prefix: &self.parent, limit: 1000, is_stale: true };
        protocol.encode(request, TAG, out);
    }

    /// Encodes one of three expensive requests, which `random` selects: a list of all keys, or a
    /// transaction with the maximum number of reads or of writes.
    pub fn send_expensive(
        &self,
        protocol: &mut impl ClientProtocol,
        random: u64,
        out: &mut Vec<u8>,
    ) {
        let ops: Vec<MultiOp<'_>> = match random % 3 {
            0 => {
                let request = Request::List { prefix: &self.parent, limit: 0, is_stale: false };
                return protocol.encode(request, TAG, out);
            }
            1 => self.read_keys.iter().map(|key| MultiOp::Get(key)).collect(),
            _ => self.write_keys.iter().map(|key| MultiOp::Put(key)).collect(),
        };
        protocol.encode(Request::Multi(&ops), TAG, out);
    }

    /// Encodes a corrupted read request. A read changes nothing even if the server accepts it.
    pub fn send_malformed(
        &self,
        protocol: &mut impl ClientProtocol,
        rng: &mut Rng,
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        self.send_get(protocol, out);
        let length = out.len() - start;

        let mut corrupt_byte =
            |rng: &mut Rng| out[start + rng.below(length as u64) as usize] = rng.next_u64() as u8;
        match rng.below(4) {
            0 => (0..=rng.below(CORRUPTED_BYTES_MAX)).for_each(|_| corrupt_byte(rng)),
            1 => (0..4 * length).for_each(|_| corrupt_byte(rng)),
            // Most frames start with a length field. Make that length huge or negative.
            2 => {
                out[start..start + 4.min(length)].fill(if rng.below(2) == 0 { 0x7f } else { 0xff })
            }
            // Send half a request, followed by a complete request.
            _ => {
                out.truncate(start + length / 2);
                self.send_get(protocol, out);
            }
        }
    }
}

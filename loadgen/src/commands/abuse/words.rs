//! A crowd's traffic: requests for the keys of the good clients, and malformed ones.

use std::sync::Arc;

use quorate_base::Rng;

use crate::load::crowd::{Ask, Part, Talk};
use crate::plan::Plan;
use crate::wire::Shape;
use crate::wire::zk::session::{begin, end, put_bytes, put_i32};
use crate::words::Protocol;

/// One tag for all requests: answers are only counted.
const TAG: u32 = 1;
/// Keys of this length fill a transaction of quorate up to its limit in bytes. They differ in their last digits only.
const LONG_KEY: usize = 420;
/// ZooKeeper's `addWatch`, and its mode for everything below a path.
const ADD_WATCH: i32 = 106;
const RECURSIVE: i32 = 1;
/// At most this many bytes of a malformed frame are changed.
const CHANGES_MAX: u64 = 8;

#[derive(Clone)]
pub struct Words {
    shape: Arc<Shape>,
    /// The path above the good clients' keys.
    above: String,
    /// A key that only the crowd uses.
    key: String,
    /// Keys for the largest transactions that are allowed: to be read, and to be written.
    reads: Vec<String>,
    writes: Vec<String>,
}

impl Words {
    pub fn new(plan: &Plan) -> Words {
        let shape = plan.shape(false);
        let above = plan.prefix.rsplit_once('/').map_or("", |(above, _)| above);
        let good = |nth: u64| {
            let mut key = Vec::new();
            shape.push_key(nth % plan.keys, &mut key);
            String::from_utf8(key).expect("a prefix and digits")
        };
        let long = |nth: u64| format!("{above}/{nth:0>LONG_KEY$}");
        let (reads, writes) = match plan.target {
            // Below ZooKeeper's limit of 1 MiB for a request.
            Protocol::Zk => ((0..20_000).map(good).collect(), (0..plan.keys.min(10_000)).map(good).collect()),
            Protocol::Native => ((0..2000).map(good).collect(), (0..2000).map(long).collect()),
            Protocol::Etcd => ((0..128).map(good).collect(), (0..128).map(long).collect()),
            Protocol::Consul | Protocol::Dns => ((0..64).map(good).collect(), (0..64).map(long).collect()),
        };
        let key = format!("{above}/stranger");
        let above = if above.is_empty() { "/" } else { above }.to_string();
        Words { shape, above, key, reads, writes }
    }

    /// An ordinary request.
    pub fn plain(&self, talk: &mut impl Talk, out: &mut Vec<u8>) {
        talk.ask(Ask::Get { key: &self.key, revision: 0, stale: false }, TAG, out);
    }

    /// Watches all keys of the good clients, permanently.
    pub fn watch(&self, talk: &mut impl Talk, out: &mut Vec<u8>) {
        if self.shape.protocol == Protocol::Zk {
            let frame = begin(out, TAG as i32, ADD_WATCH);
            put_bytes(out, self.above.as_bytes());
            put_i32(out, RECURSIVE);
            return end(out, frame);
        }
        talk.ask(Ask::WatchBelow { key: &self.above, once: false }, TAG, out);
    }

    pub fn list(&self, talk: &mut impl Talk, out: &mut Vec<u8>) {
        talk.ask(Ask::List { below: &self.above, limit: 1000, stale: true }, TAG, out);
    }

    /// Sends a random expensive request: a long list, or the maximum number of reads or writes.
    pub fn costly(&self, talk: &mut impl Talk, chance: u64, out: &mut Vec<u8>) {
        let parts: Vec<Part<'_>> = match chance % 3 {
            0 => {
                return talk.ask(Ask::List { below: &self.above, limit: 0, stale: false }, TAG, out);
            }
            1 => self.reads.iter().map(|key| Part::Get(key)).collect(),
            _ => self.writes.iter().map(|key| Part::Put(key)).collect(),
        };
        talk.ask(Ask::All(&parts), TAG, out);
    }

    /// A malformed read. It changes nothing even if a server accepts it.
    pub fn malformed(&self, talk: &mut impl Talk, rng: &mut Rng, out: &mut Vec<u8>) {
        let from = out.len();
        self.plain(talk, out);
        let length = out.len() - from;
        let mut byte = |rng: &mut Rng| out[from + rng.below(length as u64) as usize] = rng.next_u64() as u8;
        match rng.below(4) {
            0 => (0..=rng.below(CHANGES_MAX)).for_each(|_| byte(rng)),
            1 => (0..4 * length).for_each(|_| byte(rng)),
            // Most protocols start with a length: here it is the largest, or negative.
            2 => out[from..from + 4.min(length)].fill(if rng.below(2) == 0 { 0x7f } else { 0xff }),
            // The first half of a request, then a whole one.
            _ => {
                out.truncate(from + length / 2);
                self.plain(talk, out);
            }
        }
    }
}

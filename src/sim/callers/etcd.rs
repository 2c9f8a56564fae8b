//! A simulated etcd client. It uses one HTTP/2 connection, with one stream for watches and one for lease renewals, and checks
//! each response against the log.

mod members;
mod watch;
mod words;

use std::collections::{BTreeMap, VecDeque};

use quorate_base::sum::hash128;
use quorate_base::{Nanos, Rng};
use quorate_doors::etcd::command;
use quorate_realms::kv::model::draw::Draw;
use quorate_realms::kv::ops::{Grant, Op, Range, Sort, Step, flag};
use quorate_wire::client::{Grpc, Heard};
use quorate_wire::protobuf::{fields, number_in, put_bytes, put_message, put_number, within};
use watch::Watch;
use words::arm;

use super::caller::Common;
use super::judge::{Verdict, short};
use super::{Line, Talks};

/// gRPC status codes.
const EXHAUSTED: u8 = 8;
const OUT_OF_RANGE: u8 = 11;
const UNAVAILABLE: u8 = 14;
const UNKNOWN: u8 = 2;
const NOT_FOUND: u8 = 5;
/// All clients compete for this lock.
const LOCK: &[u8] = b"lock";
const WATCHES: usize = 6;
/// Clients renew a lease up to this long after its deadline, to race with its expiry.
const MOMENT: Nanos = Nanos(16_000_000);

/// A pending call. `floor` is the highest revision that any client had seen when it was sent. For a serializable read, only this
/// connection counts.
enum Asked {
    /// `payload` is the hash of the command in the log, or `None` if the door must reject the request.
    Write {
        payload: Option<u128>,
        kind: u8,
        floor: u64,
    },
    Lease {
        payload: u128,
        granted: Option<u64>,
    },
    Read {
        want: Range,
        floor: u64,
        heard: Vec<u8>,
        in_parts: bool,
    },
    Members,
    Lock,
    Unlock,
}

pub struct Etcd {
    line: Line,
    grpc: Grpc,
    asked: BTreeMap<u32, Asked>,
    leases: Vec<u64>,
    /// The approximate deadlines of recently granted or renewed leases.
    ends: BTreeMap<u64, Nanos>,
    /// Pending renewals: the lease, and its number of committed renewals when the request was sent.
    renewing: VecDeque<(u64, u64)>,
    renewals: u32,
    watches: BTreeMap<i64, Watch>,
    /// Watches whose creation is pending.
    creating: VecDeque<Watch>,
    watching: u32,
    /// Watches to resume on the next connection.
    lost: Vec<Watch>,
    /// The highest revision seen on this connection.
    seen: u64,
    /// The key of the lock that this client last acquired.
    lock: Vec<u8>,
}

impl Etcd {
    pub fn new(at: usize, rng: Rng) -> Etcd {
        Etcd {
            line: Line::new(at, rng),
            grpc: Grpc::default(),
            asked: BTreeMap::new(),
            leases: Vec::new(),
            ends: BTreeMap::new(),
            renewing: VecDeque::new(),
            renewals: 0,
            watches: BTreeMap::new(),
            creating: VecDeque::new(),
            watching: 0,
            lost: Vec::new(),
            seen: 0,
            lock: Vec::new(),
        }
    }

    fn begins(&mut self, now: Nanos) {
        if !self.waits() {
            self.line.waits_since = now;
        }
    }

    fn wish(&mut self, now: Nanos, common: &mut Common, out: &mut Vec<u8>) {
        let revision = common.told.max(1);
        let compacted = common.judge.model.compacted.min(revision);
        let wish = self.line.rng.below(100);
        let is_due = |ends: Nanos| now.plus(Nanos(MOMENT.0 / 8)) > ends && ends.plus(MOMENT) > now;
        if let Some(&lease) = self.ends.iter().find(|(_, ends)| is_due(**ends)).map(|(lease, _)| lease)
            && wish.is_multiple_of(4)
        {
            return self.renew(now, common, out, lease);
        }
        let fresh = common.fresh();
        let mut draw = Draw {
            rng: &mut self.line.rng,
            compacted,
            revision,
            top: super::wishes::TOP,
            leases: &self.leases,
        };
        match wish {
            0..25 => {
                let step = Step::Put(draw.put());
                self.write(now, common, out, &step, &[]);
            }
            25..32 => {
                let step = Step::Delete(draw.delete());
                self.write(now, common, out, &step, &[]);
            }
            32..50 => {
                let mut txn = draw.txn();
                let steps =
                    txn.nodes.iter_mut().flat_map(|node| node.then.iter_mut().chain(&mut node.otherwise));
                steps.for_each(|step| {
                    if let Step::Range(range) = step {
                        plain(range);
                        (range.limit, range.flags) = (0, range.flags & flag::COUNT_ONLY);
                    }
                });
                let mut message = Vec::new();
                words::put_txn(&mut message, &txn, 0);
                self.write(now, common, out, &Step::Node(0), &message);
            }
            50..54 => {
                let grant = Grant { lease: fresh, ttl_s: draw.rng.between(1, 4) };
                let mut message = Vec::new();
                put_number(&mut message, 1, grant.ttl_s);
                put_number(&mut message, 2, grant.lease);
                self.lease(now, common, out, "/etcdserverpb.Lease/LeaseGrant", &message, Op::Grant(grant));
            }
            54..56 if !self.leases.is_empty() => {
                let lease = *self.line.rng.pick(&self.leases);
                let mut message = Vec::new();
                put_number(&mut message, 1, lease);
                self.lease(
                    now,
                    common,
                    out,
                    "/etcdserverpb.Lease/LeaseRevoke",
                    &message,
                    Op::Revoke { lease },
                );
            }
            56..66 if !self.leases.is_empty() => {
                let lease = *self.line.rng.pick(&self.leases);
                self.renew(now, common, out, lease);
            }
            66..72 if self.watches.len() + self.creating.len() < WATCHES => {
                let from = match draw.rng.below(3) {
                    0 => 0,
                    1 => revision + draw.rng.below(3),
                    _ => draw.rng.between(compacted.max(1), revision),
                };
                let (key, end) = match draw.rng.below(3) {
                    0 => (vec![0], vec![0]),
                    1 => (draw.key(), vec![]),
                    _ => (b"k".to_vec(), b"l".to_vec()),
                };
                let watch = Watch::new(&common.judge, key, end, from, draw.rng.below(16));
                self.watch(now, watch, out);
            }
            72..74 => {
                let Some((&id, watch)) = self.watches.iter_mut().find(|(_, watch)| !watch.ends) else {
                    return;
                };
                watch.ends = true;
                let mut message = Vec::new();
                put_message(&mut message, 2, |out| put_number(out, 1, id as u64));
                self.grpc.say(out, self.watching, &message, false);
            }
            74..80 if self.watching != 0 => {
                self.grpc.say(out, self.watching, &[3 << 3 | 2, 0], false);
            }
            80..82 => {
                let (path, message) = members::draw(draw.rng);
                self.begins(now);
                let stream = self.grpc.call(out, path, &message);
                self.asked.insert(stream, Asked::Members);
            }
            82..86 if !self.lock.is_empty() => {
                let mut message = Vec::new();
                put_bytes(&mut message, 1, &std::mem::take(&mut self.lock));
                self.begins(now);
                let stream = self.grpc.call(out, "/v3lockpb.Lock/Unlock", &message);
                self.asked.insert(stream, Asked::Unlock);
            }
            82..86 if !self.leases.is_empty() => {
                let mut message = Vec::new();
                put_bytes(&mut message, 1, LOCK);
                put_number(&mut message, 2, *self.line.rng.pick(&self.leases));
                self.begins(now);
                let stream = self.grpc.call(out, "/v3lockpb.Lock/Lock", &message);
                self.asked.insert(stream, Asked::Lock);
            }
            _ => {
                let mut want = draw.find();
                plain(&mut want);
                if self.line.rng.chance(0.2) {
                    // Read all keys, which may exceed the size of one response.
                    (want.key, want.end, want.limit) = (vec![0], vec![0], 0);
                }
                self.read(now, common, out, want);
            }
        }
    }

    fn write(&mut self, now: Nanos, common: &mut Common, out: &mut Vec<u8>, step: &Step, txn: &[u8]) {
        let mut message = txn.to_vec();
        let (kind, path) = match step {
            Step::Put(put) => {
                words::put_put(&mut message, put);
                (arm::PUT, "/etcdserverpb.KV/Put")
            }
            Step::Delete(delete) => {
                words::put_delete(&mut message, delete);
                (arm::DELETE, "/etcdserverpb.KV/DeleteRange")
            }
            _ => (arm::TXN, "/etcdserverpb.KV/Txn"),
        };
        let payload = command(kind.into(), &message).ok().map(|payload| hash128(&payload));
        if !self.grpc.has_room(message.len()) || payload.is_some_and(|payload| !common.may_repeat(payload)) {
            return;
        }
        self.begins(now);
        let stream = self.grpc.call(out, path, &message);
        self.asked.insert(stream, Asked::Write { payload, kind, floor: common.told });
    }

    fn lease(
        &mut self,
        now: Nanos,
        common: &mut Common,
        out: &mut Vec<u8>,
        path: &str,
        message: &[u8],
        op: Op,
    ) {
        let granted = if let Op::Grant(grant) = &op { Some(grant.lease) } else { None };
        let payload = hash128(&op.encode());
        if !common.may_repeat(payload) {
            return;
        }
        self.begins(now);
        let stream = self.grpc.call(out, path, message);
        self.asked.insert(stream, Asked::Lease { payload, granted });
    }

    fn renew(&mut self, now: Nanos, common: &Common, out: &mut Vec<u8>, lease: u64) {
        self.begins(now);
        if self.renewals == 0 {
            self.renewals = self.grpc.begin(out, "/etcdserverpb.Lease/LeaseKeepAlive");
        }
        let mut message = Vec::new();
        put_number(&mut message, 1, lease);
        self.grpc.say(out, self.renewals, &message, false);
        self.renewing.push_back((lease, common.judge.renewals(lease)));
    }

    /// Records a lease's deadline from the TTL just received.
    fn note_end(&mut self, lease: u64, ttl_s: u64) {
        self.ends.retain(|lease, _| self.leases.contains(lease));
        self.ends.insert(lease, self.line.waits_since.plus(Nanos::from_millis(1_000 * ttl_s)));
    }

    fn read(&mut self, now: Nanos, common: &Common, out: &mut Vec<u8>, want: Range) {
        let (is_local, in_parts) = (self.line.rng.chance(0.3), self.line.rng.chance(0.2));
        let in_parts = in_parts && want.flags & flag::DESCEND == 0;
        let mut message = Vec::new();
        words::put_range(&mut message, &want);
        put_number(&mut message, 7, is_local.into());
        self.begins(now);
        let path = if in_parts { "/etcdserverpb.KV/RangeStream" } else { "/etcdserverpb.KV/Range" };
        let stream = self.grpc.call(out, path, &message);
        let floor = if is_local { self.seen } else { common.told };
        self.asked.insert(stream, Asked::Read { want, floor, heard: Vec::new(), in_parts });
    }

    fn watch(&mut self, now: Nanos, watch: Watch, out: &mut Vec<u8>) {
        self.begins(now);
        if self.watching == 0 {
            self.watching = self.grpc.begin(out, "/etcdserverpb.Watch/Watch");
        }
        self.grpc.say(out, self.watching, &watch.request(), false);
        self.creating.push_back(watch);
    }

    fn on_message(&mut self, stream: u32, message: Vec<u8>, common: &mut Common) -> Verdict {
        let shown = if stream == self.watching {
            self.on_watched(&message, common)?
        } else if stream == self.renewals {
            self.on_renewed(&message, common)?
        } else {
            return self.on_response(stream, message, common);
        };
        self.show(shown, common)
    }

    fn show(&mut self, revision: u64, common: &mut Common) -> Verdict {
        if revision > common.judge.model.revision {
            return Err(format!(
                "12: revision {revision} is shown, the log has {}",
                common.judge.model.revision
            ));
        }
        (self.seen, common.told) = (self.seen.max(revision), common.told.max(revision));
        Ok(())
    }

    fn on_response(&mut self, stream: u32, message: Vec<u8>, common: &mut Common) -> Verdict {
        let revision = words::revision(&message);
        match self.asked.get_mut(&stream) {
            Some(Asked::Read { heard, in_parts: true, .. }) => heard.extend_from_slice(within(&message, 1)),
            Some(Asked::Read { heard, .. }) => *heard = message,
            Some(Asked::Write { payload, kind, floor }) => {
                let payload =
                    payload.ok_or_else(|| format!("12: a request of kind {kind} is not refused"))?;
                let heard = words::out(*kind, &message);
                common.judge.judge_response(payload, revision, &heard)?;
                if revision < *floor {
                    return Err(format!(
                        "12: a write is answered at revision {revision}, {floor} had been shown before"
                    ));
                }
                return self.show(revision, common);
            }
            Some(Asked::Lease { payload, granted }) => {
                if !common.judge.has_carried_out(*payload) {
                    return Err("5: a lease is granted or revoked, and the log does not have it".into());
                }
                if let Some(lease) = *granted {
                    self.leases.push(lease);
                    self.note_end(lease, number_in(&message, 3));
                    if self.leases.len() > 4 {
                        self.leases.remove(0);
                    }
                }
            }
            Some(Asked::Members | Asked::Unlock) => {}
            Some(Asked::Lock) => {
                self.lock = within(&message, 2).to_vec();
                if self.lock.is_empty() {
                    return Err(format!("29: a lock without a key: {}", message.escape_ascii()));
                }
                common.judge.judge_lock(&self.lock, revision)?;
                return self.show(revision, common);
            }
            None => return Err("a response without a request".into()),
        }
        Ok(())
    }

    fn on_ended(&mut self, stream: u32, code: u8, text: &str, common: &mut Common) -> Verdict {
        if stream == self.watching || stream == self.renewals {
            self.line.is_off = true;
            return if code == UNAVAILABLE {
                Ok(())
            } else {
                Err(format!("a stream ends with {code}: {text}"))
            };
        }
        let asked = self.asked.remove(&stream).ok_or("an unknown stream has ended")?;
        let wrong = |what: &str| Err(format!("12: {what} ends with {code}: {text}"));
        common.tally.etcd_replies += 1;
        match (code, asked) {
            (UNAVAILABLE, _) | (EXHAUSTED, Asked::Write { .. } | Asked::Lease { .. }) => Ok(()),
            (0, Asked::Read { want, floor, heard, .. }) => {
                let revision = words::revision(&heard);
                let at = if want.revision == 0 { revision } else { want.revision };
                let mut expected = common.judge.model.range(&Range { revision: at, ..want.clone() });
                if want.flags & flag::KEYS_ONLY != 0 {
                    words::leave_out_leases(&mut expected);
                }
                let heard = words::out(arm::RANGE, &heard);
                if heard != expected || revision < floor {
                    return Err(format!(
                        "12: a range shows {} at revision {revision}, and not {}; {floor} had been shown before: {}",
                        short(&heard),
                        short(&expected),
                        short(&want)
                    ));
                }
                self.show(revision, common)
            }
            (0, _) => Ok(()),
            (code, Asked::Members) if members::is_answer(code) => Ok(()),
            // The lease may have expired before or during the wait for the lock.
            (UNKNOWN | NOT_FOUND | EXHAUSTED, Asked::Lock) | (EXHAUSTED, Asked::Unlock) => Ok(()),
            (OUT_OF_RANGE, Asked::Read { want, floor, .. }) => {
                let is_readable = (common.judge.model.compacted..=floor).contains(&want.revision);
                if is_readable || want.revision == 0 { wrong("a read of what is there") } else { Ok(()) }
            }
            (_, Asked::Write { payload: None, .. }) => Ok(()),
            (_, Asked::Write { payload: Some(payload), .. } | Asked::Lease { payload, .. }) => {
                match common.judge.has_refused(payload) {
                    true => Ok(()),
                    false => wrong("a write that the log does not refuse"),
                }
            }
            _ => wrong("a read"),
        }
    }

    /// Invariant 24: every acknowledged renewal is in the log.
    fn on_renewed(&mut self, message: &[u8], common: &mut Common) -> Verdict<u64> {
        let (lease, before) = self.renewing.pop_front().ok_or("a renewal response without a request")?;
        let (named, ttl) = (number_in(message, 2), number_in(message, 3));
        common.tally.etcd_replies += 1;
        if named != lease {
            return Err(format!("24: lease {named} is renewed, {lease} was to be"));
        }
        match ttl {
            0 if common.judge.model.leases.contains_key(&lease) => {
                Err(format!("24: lease {lease} is said to be gone, and it lives"))
            }
            0 => {
                self.leases.retain(|known| *known != lease);
                Ok(words::revision(message))
            }
            _ if common.judge.renewals(lease) <= before => {
                Err(format!("24: lease {lease} is said to be renewed, and the log does not have it"))
            }
            _ => {
                common.tally.renewals += 1;
                self.note_end(lease, ttl);
                Ok(words::revision(message))
            }
        }
    }

    fn on_watched(&mut self, message: &[u8], common: &mut Common) -> Verdict<u64> {
        let (id, revision) = (number_in(message, 2) as i64, words::revision(message));
        let [created, canceled, compacted] = [3, 4, 5].map(|field| number_in(message, field));
        let judge = &common.judge;
        if created != 0 {
            let mut watch = self.creating.pop_front().ok_or("30: a watch was created without a request")?;
            if canceled == 0 {
                watch.on_created(judge, revision);
                self.watches.insert(id, watch);
            }
            return Ok(revision);
        }
        if canceled != 0 {
            let watch = self.watches.remove(&id).ok_or("30: a watch ends that is not open")?;
            common.tally.compacted += u64::from(compacted != 0);
            return match watch.ends || compacted != 0 {
                true => Ok(revision),
                false => Err(format!("30: a watch ends: {}", within(message, 6).escape_ascii())),
            };
        }
        if fields(message).any(|(number, _)| number == 11) {
            let watch = self.watches.get_mut(&id).ok_or("30: events of a watch that is not open")?;
            common.tally.etcd_events += watch.on_events(judge, message)?;
            return Ok(revision);
        }
        common.tally.progress += 1;
        for (at, watch) in &mut self.watches {
            if (id == -1 || id == *at) && !watch.ends {
                watch.on_progress(judge, revision)?;
            }
        }
        Ok(revision)
    }
}

/// Removes filters and sorts by key, so that the range has only one correct result.
fn plain(range: &mut Range) {
    range.flags &= flag::KEYS_ONLY | flag::COUNT_ONLY | flag::DESCEND;
    let Range { key, end, revision, limit, flags, .. } = std::mem::take(range);
    *range = Range { key, end, revision, limit, flags, sort: Sort::Key, ..Range::default() };
}

impl Talks for Etcd {
    fn line(&mut self) -> &mut Line {
        &mut self.line
    }

    fn waits(&self) -> bool {
        !self.asked.is_empty()
            || !self.renewing.is_empty()
            || !self.creating.is_empty()
            || !self.lost.is_empty()
    }

    fn connect(&mut self, now: Nanos, _common: &mut Common) -> Vec<u8> {
        (self.line.open, self.line.is_off, self.line.waits_since) = (false, false, now);
        (self.watching, self.renewals, self.seen) = (0, 0, 0);
        self.grpc.connect()
    }

    /// The outcomes of pending writes stay unknown.
    fn disconnected(&mut self, _common: &mut Common) {
        (self.line.open, self.line.is_off) = (false, true);
        self.asked.clear();
        self.renewing.clear();
        let watches = std::mem::take(&mut self.watches).into_values().filter(|watch| !watch.ends);
        self.lost.extend(watches.chain(self.creating.drain(..)).map(Watch::cut_off));
    }

    fn talk(&mut self, now: Nanos, common: &mut Common, eager: bool) -> Vec<u8> {
        let mut out = Vec::new();
        while eager && self.asked.len() < common.taste.depth {
            self.wish(now, common, &mut out);
            if self.line.rng.chance(0.5) {
                break;
            }
        }
        out
    }

    fn hear(&mut self, now: Nanos, bytes: &[u8], common: &mut Common) -> Verdict<Vec<u8>> {
        let mut out = Vec::new();
        let of_client = |why: String, at: usize| format!("{why} (etcd client {at})");
        let at = self.line.at;
        for heard in self.grpc.hear(bytes, &mut out).map_err(|why| of_client(why, at))? {
            self.line.waits_since = now;
            let judged = match heard {
                Heard::Ready => {
                    self.line.open = true;
                    for watch in std::mem::take(&mut self.lost) {
                        self.watch(now, watch, &mut out);
                    }
                    Ok(())
                }
                Heard::Message(stream, message) => self.on_message(stream, message, common),
                Heard::Ended(stream, code, text) => self.on_ended(stream, code, &text, common),
            };
            judged.map_err(|why| of_client(why, at))?;
        }
        Ok(out)
    }

    fn lacks(&self, common: &Common) -> Option<String> {
        let mut watches = self.watches.values().filter(|watch| !watch.ends);
        let missed = watches.find_map(|watch| watch.lacks(&common.judge.model, u64::MAX))?;
        Some(format!("client {} watches and did not receive {}", self.line.at, short(missed)))
    }
}

//! A simulated etcd client. It uses one HTTP/2 connection, with one stream for watches and one for lease renewals, and checks
//! each response against the log.

mod codec;
mod members;
mod watch;

use std::collections::{BTreeMap, VecDeque};

use codec::decode;
use quorate_base::checksum::hash128;
use quorate_base::{Nanos, Rng};
use quorate_doors::etcd::encode_command;
use quorate_mover::translate::{encode_request, range_request};
use quorate_realms::kv::model::generator::OpGenerator;
use quorate_realms::kv::ops::{Grant, Op, Range, Sort, Step, flag};
use quorate_wire::client::{GrpcClient, GrpcEvent};
use quorate_wire::etcd::{
    EmptyRequest, LeaseGrantResponse, LeaseId, LeaseKeepAliveResponse, LockRequest, LockResponse, RangeRequest,
    RangeResponse, RangeStreamResponse, RequestOp, UnlockRequest, WatchCancelRequest, WatchRequest, WatchResponse,
    header_revision, rpc,
};
use quorate_wire::protobuf::{Message, bytes_field};
use watch::Watch;

use super::native::SharedState;
use super::oracle::{Verdict, abbreviate};
use super::{ClientConn, ProtocolClient};

/// gRPC status codes.
const RESOURCE_EXHAUSTED: u8 = 8;
const OUT_OF_RANGE: u8 = 11;
const UNAVAILABLE: u8 = 14;
const UNKNOWN: u8 = 2;
const NOT_FOUND: u8 = 5;
/// All clients compete for this lock.
const LOCK_NAME: &[u8] = b"lock";
const WATCHES_MAX: usize = 6;
/// Clients renew a lease up to this long after its deadline, to race with its expiry.
const RENEW_RACE_WINDOW: Nanos = Nanos(16_000_000);

/// A pending call. `min_revision` is the lowest revision that its response may have, which is the highest that any client had
/// seen when the call was sent. For a serializable read, it is the highest seen on this connection.
enum PendingCall {
    /// A put, delete or transaction. `payload_hash` is the hash of its command in the log, or `None` if the door must reject the
    /// request.
    Write {
        payload_hash: Option<u128>,
        kind: u64,
        min_revision: u64,
    },
    Lease {
        payload_hash: u128,
        granted: Option<u64>,
    },
    Read {
        range: Range,
        min_revision: u64,
        response: Vec<u8>,
        is_streamed: bool,
    },
    Members,
    Lock,
    Unlock,
}

pub struct EtcdClient {
    conn: ClientConn,
    grpc: GrpcClient,
    pending: BTreeMap<u32, PendingCall>,
    leases: Vec<u64>,
    /// The approximate deadlines of recently granted or renewed leases.
    lease_deadlines: BTreeMap<u64, Nanos>,
    /// Pending renewals: the lease, and its number of committed renewals when the request was sent.
    pending_renewals: VecDeque<(u64, u64)>,
    keep_alive_stream: u32,
    watches: BTreeMap<i64, Watch>,
    /// Watches whose creation is pending.
    pending_watches: VecDeque<Watch>,
    watch_stream: u32,
    /// Watches to resume on the next connection.
    watches_to_resume: Vec<Watch>,
    /// The highest revision seen on this connection.
    seen_revision: u64,
    /// The key of the lock that this client last acquired.
    lock_key: Vec<u8>,
}

impl EtcdClient {
    pub fn new(client_id: usize, rng: Rng) -> EtcdClient {
        EtcdClient {
            conn: ClientConn::new(client_id, rng),
            grpc: GrpcClient::default(),
            pending: BTreeMap::new(),
            leases: Vec::new(),
            lease_deadlines: BTreeMap::new(),
            pending_renewals: VecDeque::new(),
            keep_alive_stream: 0,
            watches: BTreeMap::new(),
            pending_watches: VecDeque::new(),
            watch_stream: 0,
            watches_to_resume: Vec::new(),
            seen_revision: 0,
            lock_key: Vec::new(),
        }
    }

    fn start_timer(&mut self, now: Nanos) {
        if !self.is_waiting() {
            self.conn.waiting_since = now;
        }
    }

    fn send_random_request(&mut self, now: Nanos, shared: &mut SharedState, out: &mut Vec<u8>) {
        let revision = shared.acked_revision.max(1);
        let compacted = shared.oracle.model.compacted.min(revision);
        let choice = self.conn.rng.below(100);
        let is_due = |deadline: Nanos| {
            now.plus(Nanos(RENEW_RACE_WINDOW.0 / 8)) > deadline && deadline.plus(RENEW_RACE_WINDOW) > now
        };
        if let Some(&lease) =
            self.lease_deadlines.iter().find(|(_, deadline)| is_due(**deadline)).map(|(lease, _)| lease)
            && choice.is_multiple_of(4)
        {
            return self.renew(now, shared, out, lease);
        }
        let unique_id = shared.next_id();
        let mut generator = OpGenerator {
            rng: &mut self.conn.rng,
            compacted,
            revision,
            open_end: super::native_workload::HOT_KEYS_END,
            leases: &self.leases,
        };
        match choice {
            0..25 => {
                let op = Op::Put(generator.put());
                self.write(now, shared, out, RequestOp::PUT, &op);
            }
            25..32 => {
                let op = Op::Delete(generator.delete());
                self.write(now, shared, out, RequestOp::DELETE_RANGE, &op);
            }
            32..50 => {
                let mut txn = generator.txn();
                let steps = txn.nodes.iter_mut().flat_map(|node| node.then.iter_mut().chain(&mut node.otherwise));
                steps.for_each(|step| {
                    if let Step::Range(range) = step {
                        simplify_range(range);
                        (range.limit, range.flags) = (0, range.flags & flag::COUNT_ONLY);
                    }
                });
                self.write(now, shared, out, RequestOp::TXN, &Op::Txn(txn));
            }
            50..54 => {
                let grant = Grant { lease: unique_id, ttl_s: generator.rng.between(1, 4) };
                self.send_lease_op(now, shared, out, Op::Grant(grant));
            }
            54..56 if !self.leases.is_empty() => {
                let lease = *self.conn.rng.pick(&self.leases);
                self.send_lease_op(now, shared, out, Op::Revoke { lease });
            }
            56..66 if !self.leases.is_empty() => {
                let lease = *self.conn.rng.pick(&self.leases);
                self.renew(now, shared, out, lease);
            }
            66..72 if self.watches.len() + self.pending_watches.len() < WATCHES_MAX => {
                let start_revision = match generator.rng.below(3) {
                    0 => 0,
                    1 => revision + generator.rng.below(3),
                    _ => generator.rng.between(compacted.max(1), revision),
                };
                let (key, end) = match generator.rng.below(3) {
                    0 => (vec![0], vec![0]),
                    1 => (generator.key(), vec![]),
                    _ => (b"k".to_vec(), b"l".to_vec()),
                };
                let watch = Watch::new(&shared.oracle, key, end, start_revision, generator.rng.below(16));
                self.watch(now, watch, out);
            }
            72..74 => {
                let Some((&id, watch)) = self.watches.iter_mut().find(|(_, watch)| !watch.is_cancelling) else {
                    return;
                };
                watch.is_cancelling = true;
                let request =
                    WatchRequest { cancel: Some(WatchCancelRequest { watch_id: id }), ..WatchRequest::default() };
                self.grpc.write_message(out, self.watch_stream, &request.encode_to_vec(), false);
            }
            74..80 if self.watch_stream != 0 => {
                let request = WatchRequest { progress: Some(EmptyRequest {}), ..WatchRequest::default() };
                self.grpc.write_message(out, self.watch_stream, &request.encode_to_vec(), false);
            }
            80..82 => {
                let (path, message) = members::random_request(generator.rng);
                self.start_timer(now);
                let stream = self.grpc.call(out, path, &message);
                self.pending.insert(stream, PendingCall::Members);
            }
            82..86 if !self.lock_key.is_empty() => {
                let message = UnlockRequest { key: std::mem::take(&mut self.lock_key) }.encode_to_vec();
                self.start_timer(now);
                let stream = self.grpc.call(out, rpc::UNLOCK.path, &message);
                self.pending.insert(stream, PendingCall::Unlock);
            }
            82..86 if !self.leases.is_empty() => {
                let message =
                    LockRequest { name: LOCK_NAME.into(), lease: *self.conn.rng.pick(&self.leases) }.encode_to_vec();
                self.start_timer(now);
                let stream = self.grpc.call(out, rpc::LOCK.path, &message);
                self.pending.insert(stream, PendingCall::Lock);
            }
            _ => {
                let mut range = generator.range();
                simplify_range(&mut range);
                if self.conn.rng.chance(0.2) {
                    // Read all keys, which may exceed the size of one response.
                    (range.key, range.end, range.limit) = (vec![0], vec![0], 0);
                }
                self.read(now, shared, out, range);
            }
        }
    }

    fn write(&mut self, now: Nanos, shared: &mut SharedState, out: &mut Vec<u8>, kind: u64, op: &Op) {
        let (path, message) = encode_request(op);
        let payload_hash = encode_command(kind, &message).ok().map(|payload| hash128(&payload));
        if !self.grpc.has_window(message.len())
            || payload_hash.is_some_and(|payload_hash| !shared.try_register_write(payload_hash))
        {
            return;
        }
        self.start_timer(now);
        let stream = self.grpc.call(out, path, &message);
        self.pending.insert(stream, PendingCall::Write { payload_hash, kind, min_revision: shared.acked_revision });
    }

    fn send_lease_op(&mut self, now: Nanos, shared: &mut SharedState, out: &mut Vec<u8>, op: Op) {
        let granted = if let Op::Grant(grant) = &op { Some(grant.lease) } else { None };
        let (path, message) = encode_request(&op);
        let payload_hash = hash128(&op.encode());
        if !shared.try_register_write(payload_hash) {
            return;
        }
        self.start_timer(now);
        let stream = self.grpc.call(out, path, &message);
        self.pending.insert(stream, PendingCall::Lease { payload_hash, granted });
    }

    fn renew(&mut self, now: Nanos, shared: &SharedState, out: &mut Vec<u8>, lease: u64) {
        self.start_timer(now);
        if self.keep_alive_stream == 0 {
            self.keep_alive_stream = self.grpc.start_call(out, rpc::LEASE_KEEP_ALIVE.path);
        }
        let message = LeaseId { id: lease }.encode_to_vec();
        self.grpc.write_message(out, self.keep_alive_stream, &message, false);
        self.pending_renewals.push_back((lease, shared.oracle.renewals(lease)));
    }

    /// Records a lease's deadline from the TTL just received.
    fn record_deadline(&mut self, lease: u64, ttl_s: u64) {
        self.lease_deadlines.retain(|lease, _| self.leases.contains(lease));
        self.lease_deadlines.insert(lease, self.conn.waiting_since.plus(Nanos::from_millis(1_000 * ttl_s)));
    }

    fn read(&mut self, now: Nanos, shared: &SharedState, out: &mut Vec<u8>, range: Range) {
        let (is_local, is_streamed) = (self.conn.rng.chance(0.3), self.conn.rng.chance(0.2));
        let is_streamed = is_streamed && range.flags & flag::DESCEND == 0;
        let message = RangeRequest { serializable: is_local, ..range_request(&range) }.encode_to_vec();
        self.start_timer(now);
        let path = if is_streamed { rpc::RANGE_STREAM.path } else { rpc::RANGE.path };
        let stream = self.grpc.call(out, path, &message);
        let min_revision = if is_local { self.seen_revision } else { shared.acked_revision };
        self.pending.insert(stream, PendingCall::Read { range, min_revision, response: Vec::new(), is_streamed });
    }

    fn watch(&mut self, now: Nanos, watch: Watch, out: &mut Vec<u8>) {
        self.start_timer(now);
        if self.watch_stream == 0 {
            self.watch_stream = self.grpc.start_call(out, rpc::WATCH.path);
        }
        self.grpc.write_message(out, self.watch_stream, &watch.request().encode_to_vec(), false);
        self.pending_watches.push_back(watch);
    }

    fn on_message(&mut self, stream: u32, message: Vec<u8>, shared: &mut SharedState) -> Verdict {
        let revision = if stream == self.watch_stream {
            self.on_watch_response(decode(&message)?, shared)?
        } else if stream == self.keep_alive_stream {
            self.on_renewed(&message, shared)?
        } else {
            return self.on_response(stream, message, shared);
        };
        self.observe_revision(revision, shared)
    }

    fn observe_revision(&mut self, revision: u64, shared: &mut SharedState) -> Verdict {
        if revision > shared.oracle.model.revision {
            return Err(format!("12: revision {revision} is shown, the log has {}", shared.oracle.model.revision));
        }
        (self.seen_revision, shared.acked_revision) =
            (self.seen_revision.max(revision), shared.acked_revision.max(revision));
        Ok(())
    }

    fn on_response(&mut self, stream: u32, message: Vec<u8>, shared: &mut SharedState) -> Verdict {
        let revision = header_revision(&message);
        match self.pending.get_mut(&stream) {
            Some(PendingCall::Read { response, is_streamed: true, .. }) => {
                response.extend_from_slice(bytes_field(&message, RangeStreamResponse::RANGE_RESPONSE))
            }
            Some(PendingCall::Read { response, .. }) => *response = message,
            Some(PendingCall::Write { payload_hash, kind, min_revision }) => {
                let payload_hash =
                    payload_hash.ok_or_else(|| format!("12: a request of kind {kind} is not refused"))?;
                let response = codec::write_result(*kind, &message)?;
                shared.oracle.check_etcd_write(payload_hash, revision, &response)?;
                if revision < *min_revision {
                    return Err(format!(
                        "12: a write returned revision {revision}, but {min_revision} was seen before"
                    ));
                }
                return self.observe_revision(revision, shared);
            }
            Some(PendingCall::Lease { payload_hash, granted }) => {
                if !shared.oracle.has_applied(*payload_hash) {
                    return Err("5: an acknowledged grant or revocation is not in the log".into());
                }
                if let Some(lease) = *granted {
                    self.leases.push(lease);
                    self.record_deadline(lease, decode::<LeaseGrantResponse>(&message)?.ttl);
                    if self.leases.len() > 4 {
                        self.leases.remove(0);
                    }
                }
            }
            Some(PendingCall::Members | PendingCall::Unlock) => {}
            Some(PendingCall::Lock) => {
                self.lock_key = decode::<LockResponse>(&message)?.key;
                if self.lock_key.is_empty() {
                    return Err(format!("29: a lock without a key: {}", message.escape_ascii()));
                }
                shared.oracle.check_lock(&self.lock_key, revision)?;
                return self.observe_revision(revision, shared);
            }
            None => return Err("a response without a request".into()),
        }
        Ok(())
    }

    fn on_ended(&mut self, stream: u32, code: u8, text: &str, shared: &mut SharedState) -> Verdict {
        if stream == self.watch_stream || stream == self.keep_alive_stream {
            self.conn.should_close = true;
            return if code == UNAVAILABLE { Ok(()) } else { Err(format!("a stream ends with {code}: {text}")) };
        }
        let pending = self.pending.remove(&stream).ok_or("an unknown stream has ended")?;
        let unexpected = |call: &str| Err(format!("12: {call} ends with {code}: {text}"));
        shared.stats.etcd_replies += 1;
        match (code, pending) {
            (UNAVAILABLE, _) | (RESOURCE_EXHAUSTED, PendingCall::Write { .. } | PendingCall::Lease { .. }) => Ok(()),
            (0, PendingCall::Read { range, min_revision, response, .. }) => {
                let response: RangeResponse = decode(&response)?;
                let revision = response.header.unwrap_or_default().revision;
                let read_revision = if range.revision == 0 { revision } else { range.revision };
                let mut expected = shared.oracle.model.range(&Range { revision: read_revision, ..range.clone() });
                if range.flags & flag::KEYS_ONLY != 0 {
                    codec::clear_leases(&mut expected);
                }
                let response = codec::range_result(response);
                if response != expected || revision < min_revision {
                    return Err(format!(
                        "12: a range returned {} at revision {revision} instead of {}; {min_revision} was seen before: {}",
                        abbreviate(&response),
                        abbreviate(&expected),
                        abbreviate(&range)
                    ));
                }
                self.observe_revision(revision, shared)
            }
            (0, _) => Ok(()),
            (code, PendingCall::Members) if members::is_expected_status(code) => Ok(()),
            // The lease may have expired before or during the wait for the lock.
            (UNKNOWN | NOT_FOUND | RESOURCE_EXHAUSTED, PendingCall::Lock)
            | (RESOURCE_EXHAUSTED, PendingCall::Unlock) => Ok(()),
            (OUT_OF_RANGE, PendingCall::Read { range, min_revision, .. }) => {
                let is_readable = (shared.oracle.model.compacted..=min_revision).contains(&range.revision);
                if is_readable || range.revision == 0 { unexpected("a read of what is there") } else { Ok(()) }
            }
            (_, PendingCall::Write { payload_hash: None, .. }) => Ok(()),
            (
                _,
                PendingCall::Write { payload_hash: Some(payload_hash), .. } | PendingCall::Lease { payload_hash, .. },
            ) => match shared.oracle.has_rejected(payload_hash) {
                true => Ok(()),
                false => unexpected("a write that the log does not refuse"),
            },
            _ => unexpected("a read"),
        }
    }

    /// Invariant 24: every acknowledged renewal is in the log.
    fn on_renewed(&mut self, message: &[u8], shared: &mut SharedState) -> Verdict<u64> {
        let (lease, renewals_before) =
            self.pending_renewals.pop_front().ok_or("a renewal response without a request")?;
        let LeaseKeepAliveResponse { id: response_lease, ttl, .. } = decode(message)?;
        shared.stats.etcd_replies += 1;
        if response_lease != lease {
            return Err(format!("24: lease {response_lease} is renewed, {lease} was to be"));
        }
        match ttl {
            0 if shared.oracle.model.leases.contains_key(&lease) => {
                Err(format!("24: lease {lease} is reported as expired, but still exists"))
            }
            0 => {
                self.leases.retain(|id| *id != lease);
                Ok(header_revision(message))
            }
            _ if shared.oracle.renewals(lease) <= renewals_before => {
                Err(format!("24: lease {lease} was renewed, but the renewal is not in the log"))
            }
            _ => {
                shared.stats.renewals += 1;
                self.record_deadline(lease, ttl as u64);
                Ok(header_revision(message))
            }
        }
    }

    fn on_watch_response(&mut self, response: WatchResponse, shared: &mut SharedState) -> Verdict<u64> {
        let WatchResponse { watch_id: id, created, canceled, compact_revision, .. } = response;
        let revision = response.header.unwrap_or_default().revision;
        let oracle = &shared.oracle;
        if created {
            let mut watch = self.pending_watches.pop_front().ok_or("30: a watch was created without a request")?;
            if !canceled {
                watch.on_created(oracle, revision);
                self.watches.insert(id, watch);
            }
            return Ok(revision);
        }
        if canceled {
            let watch = self.watches.remove(&id).ok_or("30: a watch ends that is not open")?;
            shared.stats.compacted += u64::from(compact_revision != 0);
            return match watch.is_cancelling || compact_revision != 0 {
                true => Ok(revision),
                false => Err(format!("30: a watch ends: {}", response.cancel_reason)),
            };
        }
        if !response.events.is_empty() {
            let watch = self.watches.get_mut(&id).ok_or("30: events of a watch that is not open")?;
            shared.stats.etcd_events += watch.on_events(oracle, response)?;
            return Ok(revision);
        }
        shared.stats.progress += 1;
        for (watch_id, watch) in &mut self.watches {
            if (id == -1 || id == *watch_id) && !watch.is_cancelling {
                watch.on_progress(oracle, revision)?;
            }
        }
        Ok(revision)
    }
}

/// Removes filters and sorts by key, so that the range has only one correct result.
fn simplify_range(range: &mut Range) {
    range.flags &= flag::KEYS_ONLY | flag::COUNT_ONLY | flag::DESCEND;
    let Range { key, end, revision, limit, flags, .. } = std::mem::take(range);
    *range = Range { key, end, revision, limit, flags, sort: Sort::Key, ..Range::default() };
}

impl ProtocolClient for EtcdClient {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        !self.pending.is_empty()
            || !self.pending_renewals.is_empty()
            || !self.pending_watches.is_empty()
            || !self.watches_to_resume.is_empty()
    }

    fn connect(&mut self, now: Nanos, _shared: &mut SharedState) -> Vec<u8> {
        (self.conn.is_ready, self.conn.should_close, self.conn.waiting_since) = (false, false, now);
        (self.watch_stream, self.keep_alive_stream, self.seen_revision) = (0, 0, 0);
        self.grpc.connect()
    }

    /// Forgets the pending calls, whose outcomes stay unknown, and saves the watches to resume them on the next connection.
    fn on_disconnect(&mut self, _shared: &mut SharedState) {
        (self.conn.is_ready, self.conn.should_close) = (false, true);
        self.pending.clear();
        self.pending_renewals.clear();
        let watches = std::mem::take(&mut self.watches).into_values().filter(|watch| !watch.is_cancelling);
        self.watches_to_resume.extend(watches.chain(self.pending_watches.drain(..)).map(Watch::rewind));
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        let mut out = Vec::new();
        while is_active && self.pending.len() < shared.workload.pipeline_depth {
            self.send_random_request(now, shared, &mut out);
            if self.conn.rng.chance(0.5) {
                break;
            }
        }
        out
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Verdict<Vec<u8>> {
        let mut out = Vec::new();
        let with_client = |error: String, client_id: usize| format!("{error} (etcd client {client_id})");
        let client_id = self.conn.client_id;
        for event in self.grpc.receive(bytes, &mut out).map_err(|error| with_client(error.to_string(), client_id))? {
            self.conn.waiting_since = now;
            let verdict = match event {
                GrpcEvent::Ready => {
                    self.conn.is_ready = true;
                    for watch in std::mem::take(&mut self.watches_to_resume) {
                        self.watch(now, watch, &mut out);
                    }
                    Ok(())
                }
                GrpcEvent::Message(stream, message) => self.on_message(stream, message, shared),
                GrpcEvent::Ended(stream, code, text) => self.on_ended(stream, code, &text, shared),
            };
            verdict.map_err(|error| with_client(error, client_id))?;
        }
        Ok(out)
    }

    fn missed_event(&self, shared: &SharedState) -> Option<String> {
        let mut watches = self.watches.values().filter(|watch| !watch.is_cancelling);
        let missed = watches.find_map(|watch| watch.first_missed(&shared.oracle.model, u64::MAX))?;
        Some(format!("client {} watches and did not receive {}", self.conn.client_id, abbreviate(missed)))
    }
}

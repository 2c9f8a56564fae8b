//! A simulated etcd client. It uses one HTTP/2 connection, with one stream for watches and one for
//! lease renewals, and checks each response against the log.

mod codec;
pub mod contender;
mod members;
pub mod observer;
mod watch;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;

use anyhow::{Context, Result, anyhow, bail, ensure};
use codec::decode;
use quorate_base::Nanos;
use quorate_base::checksum::hash128;
use quorate_base::meter::Meter;
use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{
    EmptyRequest, LeaseGrantResponse, LeaseId, LeaseKeepAliveResponse, LockRequest, LockResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, UnlockRequest, WatchCancelRequest,
    WatchRequest, WatchResponse, header_revision, rpc,
};
use quorate_codecs::protobuf::{Message, bytes_field};
use quorate_etcd::door::encode_command;
use quorate_etcd::mover::translate::{encode_request, range_request};
use quorate_kv::model::generator::OpGenerator;
use quorate_kv::ops::{Delete, Grant, Op, Range, Sort, Step, Txn, flag};
use watch::Watch;

use super::native_workload::HOT_KEYS_END;
use super::oracle::abbreviate;
use super::shared::SharedState;
use super::{ClientConn, ProtocolClient};

/// This constant and the next four are gRPC status codes.
const RESOURCE_EXHAUSTED: u8 = 8;
const OUT_OF_RANGE: u8 = 11;
const UNAVAILABLE: u8 = 14;
const UNKNOWN: u8 = 2;
const NOT_FOUND: u8 = 5;
/// The name of the lock for which all clients compete.
const LOCK_NAME: &[u8] = b"lock";
const WATCHES_MAX: usize = 6;
/// The ids that clients choose lie above those that servers assign.
const CHOSEN_WATCH_ID_MIN: i64 = 1 << 40;
/// Clients renew a lease up to this long after its deadline, so that the renewal races with the
/// expiry.
const RENEW_RACE_WINDOW: Nanos = Nanos(16_000_000);

/// A pending call. Its response must show at least `min_revision`, the highest revision that any
/// client had seen when the call was sent. For a serializable read, only the revisions seen on this
/// connection count.
enum PendingCall {
    /// A put, delete or transaction. `payload_hash` is the hash of its command in the log, or
    /// `None` if the door must reject the request.
    Write {
        payload_hash: Option<u128>,
        kind: u64,
        min_revision: u64,
    },
    /// A request to grant or revoke a lease. For a grant, `granted_lease` is the id of the new
    /// lease.
    Lease {
        payload_hash: u128,
        granted_lease: Option<u64>,
    },
    Read {
        range: Range,
        min_revision: u64,
        response: Vec<u8>,
        is_streamed: bool,
    },
    Members,
    Compact,
    Lock,
    Unlock,
}

#[derive(Default)]
pub struct EtcdClient {
    conn: ClientConn,
    grpc: GrpcClient,
    pending_calls: BTreeMap<u32, PendingCall>,
    leases: Vec<u64>,
    /// The approximate deadlines of recently granted or renewed leases.
    lease_deadlines: BTreeMap<u64, Nanos>,
    /// For each pending renewal, the lease id and the cluster time when the request was sent, if
    /// the lease existed then.
    pending_renewals: VecDeque<(u64, Option<Nanos>)>,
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
    pub(super) fn new(conn: ClientConn) -> EtcdClient {
        EtcdClient { conn, ..EtcdClient::default() }
    }

    /// Starts the response timeout, unless an earlier request is still pending.
    fn start_timer(&mut self, now: Nanos) {
        if !self.is_waiting() {
            self.conn.waiting_since = now;
        }
    }

    /// Starts a gRPC call that sends a single request message.
    fn call(
        &mut self,
        now: Nanos,
        out: &mut Vec<u8>,
        path: &'static str,
        message: &[u8],
        pending: PendingCall,
    ) {
        self.start_timer(now);
        let stream = self.grpc.call(out, path, message);
        self.pending_calls.insert(stream, pending);
    }

    fn send_random_request(&mut self, now: Nanos, shared: &mut SharedState, out: &mut Vec<u8>) {
        let revision = shared.acked_revision.max(1);
        let compacted = shared.oracle.model.compacted.min(revision);
        let choice = self.conn.rng.below(100);
        if let Some(lease) = self.lease_near_deadline(now)
            && choice.is_multiple_of(4)
        {
            return self.renew(now, shared, out, lease);
        }

        let unique_id = shared.next_id();
        let rng = &mut self.conn.rng;
        let leases = &self.leases;
        let mut generator =
            OpGenerator { rng, compacted, revision, open_end: HOT_KEYS_END, leases };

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
                let txn = random_txn(&mut generator);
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
                let watch = random_watch(&mut generator, shared);
                self.watch(now, watch, out);
            }
            72..74 => self.cancel_watch(out),
            74..80 if self.watch_stream != 0 => self.request_progress(out),
            80..82 => {
                let (path, message) = members::random_request(generator.rng);
                self.call(now, out, path, &message, PendingCall::Members);
            }
            82..86 if !self.lock_key.is_empty() => self.unlock(now, out),
            82..86 if !self.leases.is_empty() => self.lock(now, out),
            86..89 if shared.workload.has_compactions => {
                let put = Op::Put(generator.put());
                self.delete_and_compact(now, shared, out, &put);
            }
            89 => {
                let watch = random_watch(&mut generator, shared);
                self.watch_and_cancel(now, watch, unique_id, out);
            }
            _ => {
                let range = random_range(&mut generator);
                self.read(now, shared, out, range);
            }
        }
    }

    fn cancel_watch(&mut self, out: &mut Vec<u8>) {
        let Some((&id, watch)) = self.watches.iter_mut().find(|(_, watch)| !watch.is_cancelling)
        else {
            return;
        };
        watch.is_cancelling = true;
        self.send_cancel(id, out);
    }

    /// A client that chooses the id of a watch can cancel it before the server has confirmed it.
    fn watch_and_cancel(
        &mut self,
        now: Nanos,
        mut watch: Watch,
        unique_id: u64,
        out: &mut Vec<u8>,
    ) {
        let id = CHOSEN_WATCH_ID_MIN + unique_id as i64;
        (watch.chosen_id, watch.is_cancelling) = (id, true);
        self.watch(now, watch, out);
        self.send_cancel(id, out);
    }

    fn send_cancel(&mut self, id: i64, out: &mut Vec<u8>) {
        let request = WatchRequest {
            cancel: Some(WatchCancelRequest { watch_id: id }),
            ..WatchRequest::default()
        };
        self.grpc.write_message(out, self.watch_stream, &request.encode_to_vec(), false);
    }

    fn request_progress(&mut self, out: &mut Vec<u8>) {
        let request = WatchRequest { progress: Some(EmptyRequest {}), ..WatchRequest::default() };
        self.grpc.write_message(out, self.watch_stream, &request.encode_to_vec(), false);
    }

    fn unlock(&mut self, now: Nanos, out: &mut Vec<u8>) {
        let message = UnlockRequest { key: std::mem::take(&mut self.lock_key) }.encode_to_vec();
        self.call(now, out, rpc::UNLOCK.path, &message, PendingCall::Unlock);
    }

    fn lock(&mut self, now: Nanos, out: &mut Vec<u8>) {
        let message =
            LockRequest { name: LOCK_NAME.into(), lease: *self.conn.rng.pick(&self.leases) }
                .encode_to_vec();
        self.call(now, out, rpc::LOCK.path, &message, PendingCall::Lock);
    }

    /// A lease whose renewal would race with its expiry.
    fn lease_near_deadline(&self, now: Nanos) -> Option<u64> {
        let is_due = |deadline: Nanos| {
            now.plus(Nanos(RENEW_RACE_WINDOW.0 / 8)) > deadline
                && deadline.plus(RENEW_RACE_WINDOW) > now
        };
        self.lease_deadlines
            .iter()
            .find(|(_, deadline)| is_due(**deadline))
            .map(|(lease, _)| *lease)
    }

    fn write(
        &mut self,
        now: Nanos,
        shared: &mut SharedState,
        out: &mut Vec<u8>,
        kind: u64,
        op: &Op,
    ) {
        let (path, message) = encode_request(op);
        let payload = encode_command(kind, &message, &Meter::unlimited());
        let payload_hash = payload.ok().map(|payload| hash128(&payload));
        if !self.grpc.has_window(message.len())
            || payload_hash.is_some_and(|payload_hash| !shared.try_register_write(payload_hash))
        {
            return;
        }
        let min_revision = shared.acked_revision;
        self.call(
            now,
            out,
            path,
            &message,
            PendingCall::Write { payload_hash, kind, min_revision },
        );
    }

    /// Deletes many keys, puts one, and compacts before any watch can have read the deletion from
    /// the history. The client does not know the revision of its put, so it tries several.
    fn delete_and_compact(
        &mut self,
        now: Nanos,
        shared: &mut SharedState,
        out: &mut Vec<u8>,
        put: &Op,
    ) {
        let delete = Op::Delete(Delete { key: b"k".to_vec(), end: b"l".to_vec(), flags: 0 });
        self.write(now, shared, out, RequestOp::DELETE_RANGE, &delete);
        self.write(now, shared, out, RequestOp::PUT, put);

        for offset in [2, 4, 8] {
            let compact = Op::Compact { revision: shared.acked_revision + offset };
            let (path, message) = encode_request(&compact);
            if shared.try_register_write(hash128(&compact.encode())) {
                self.call(now, out, path, &message, PendingCall::Compact);
            }
        }
    }

    fn send_lease_op(&mut self, now: Nanos, shared: &mut SharedState, out: &mut Vec<u8>, op: Op) {
        let granted_lease = if let Op::Grant(grant) = &op { Some(grant.lease) } else { None };
        let (path, message) = encode_request(&op);
        let payload_hash = hash128(&op.encode());
        if !shared.try_register_write(payload_hash) {
            return;
        }
        self.call(now, out, path, &message, PendingCall::Lease { payload_hash, granted_lease });
    }

    fn renew(&mut self, now: Nanos, shared: &SharedState, out: &mut Vec<u8>, lease: u64) {
        self.start_timer(now);
        if self.keep_alive_stream == 0 {
            self.keep_alive_stream = self.grpc.start_call(out, rpc::LEASE_KEEP_ALIVE.path);
        }
        let message = LeaseId { id: lease }.encode_to_vec();
        self.grpc.write_message(out, self.keep_alive_stream, &message, false);
        self.pending_renewals.push_back((
            lease,
            shared.oracle.model.leases.contains_key(&lease).then_some(shared.oracle.time),
        ));
    }

    /// Computes and records a lease's deadline from the TTL in a response.
    fn record_deadline(&mut self, lease: u64, ttl_s: u64) {
        self.lease_deadlines.retain(|lease, _| self.leases.contains(lease));
        self.lease_deadlines
            .insert(lease, self.conn.waiting_since.plus(Nanos::from_millis(1_000 * ttl_s)));
    }

    fn read(&mut self, now: Nanos, shared: &SharedState, out: &mut Vec<u8>, range: Range) {
        let is_local = self.conn.rng.chance(0.3);
        let is_streamed = self.conn.rng.chance(0.2);
        let is_streamed = is_streamed && range.flags & flag::DESCEND == 0;
        let message =
            RangeRequest { serializable: is_local, ..range_request(&range) }.encode_to_vec();
        let path = if is_streamed { rpc::RANGE_STREAM.path } else { rpc::RANGE.path };
        let min_revision = if is_local { self.seen_revision } else { shared.acked_revision };
        let pending = PendingCall::Read { range, min_revision, response: Vec::new(), is_streamed };
        self.call(now, out, path, &message, pending);
    }

    fn watch(&mut self, now: Nanos, watch: Watch, out: &mut Vec<u8>) {
        self.start_timer(now);
        if self.watch_stream == 0 {
            self.watch_stream = self.grpc.start_call(out, rpc::WATCH.path);
        }
        self.grpc.write_message(out, self.watch_stream, &watch.request().encode_to_vec(), false);
        self.pending_watches.push_back(watch);
    }

    fn on_message(
        &mut self,
        stream: u32,
        message: Vec<u8>,
        shared: &mut SharedState,
    ) -> Result<()> {
        let revision = if stream == self.watch_stream {
            self.on_watch_response(decode(&message)?, shared)?
        } else if stream == self.keep_alive_stream {
            self.on_renewal_response(&message, shared)?
        } else {
            return self.on_response(stream, message, shared);
        };
        self.observe_revision(revision, shared)
    }

    fn observe_revision(&mut self, revision: u64, shared: &mut SharedState) -> Result<()> {
        let model_revision = shared.oracle.model.revision;
        ensure!(
            revision <= model_revision,
            "12: a response shows revision {revision}, but the log ends at {model_revision}"
        );
        self.seen_revision = self.seen_revision.max(revision);
        shared.acked_revision = shared.acked_revision.max(revision);
        Ok(())
    }

    fn on_response(
        &mut self,
        stream: u32,
        message: Vec<u8>,
        shared: &mut SharedState,
    ) -> Result<()> {
        let revision = header_revision(&message);
        match self.pending_calls.get_mut(&stream) {
            Some(PendingCall::Read { response, is_streamed: true, .. }) => response
                .extend_from_slice(bytes_field(&message, RangeStreamResponse::RANGE_RESPONSE)),
            Some(PendingCall::Read { response, .. }) => *response = message,
            Some(PendingCall::Write { payload_hash, kind, min_revision }) => {
                let payload_hash = payload_hash
                    .with_context(|| format!("12: an invalid write of kind {kind} succeeded"))?;
                let response = codec::write_result(*kind, &message)?;
                shared.oracle.check_etcd_write(payload_hash, revision, &response)?;
                if revision < *min_revision {
                    bail!(
                        "12: a write returned revision {revision}, but {min_revision} was seen \
                         before"
                    );
                }
                return self.observe_revision(revision, shared);
            }
            Some(PendingCall::Lease { payload_hash, granted_lease }) => {
                if !shared.oracle.has_applied(*payload_hash) {
                    bail!("5: an acknowledged grant or revocation is not in the log");
                }
                if let Some(lease) = *granted_lease {
                    self.leases.push(lease);
                    self.record_deadline(lease, decode::<LeaseGrantResponse>(&message)?.ttl);
                    if self.leases.len() > 4 {
                        self.leases.remove(0);
                    }
                }
            }
            Some(PendingCall::Members | PendingCall::Compact | PendingCall::Unlock) => {}
            Some(PendingCall::Lock) => {
                self.lock_key = decode::<LockResponse>(&message)?.key;
                if self.lock_key.is_empty() {
                    bail!("29: a lock without a key: {}", message.escape_ascii());
                }
                shared.oracle.check_lock(&self.lock_key, revision)?;
                return self.observe_revision(revision, shared);
            }
            None => bail!("a response without a request"),
        }
        Ok(())
    }

    fn on_stream_ended(
        &mut self,
        stream: u32,
        code: u8,
        text: &str,
        shared: &mut SharedState,
    ) -> Result<()> {
        if stream == self.watch_stream || stream == self.keep_alive_stream {
            self.conn.should_close = true;
            ensure!(code == UNAVAILABLE, "a stream ends with {code}: {text}");
            return Ok(());
        }

        let pending = self.pending_calls.remove(&stream).context("an unknown stream has ended")?;
        let unexpected_status = |call: &str| Err(anyhow!("12: {call} ends with {code}: {text}"));
        shared.stats.etcd_replies += 1;

        match (code, pending) {
            (UNAVAILABLE, _)
            | (RESOURCE_EXHAUSTED, PendingCall::Write { .. } | PendingCall::Lease { .. }) => Ok(()),
            (RESOURCE_EXHAUSTED, PendingCall::Read { .. })
                if text.contains("too many requests") =>
            {
                Ok(())
            }
            (0, PendingCall::Read { range, min_revision, response, .. }) => {
                let response: RangeResponse = decode(&response)?;
                let revision = response.header.unwrap_or_default().revision;
                let read_revision = if range.revision == 0 { revision } else { range.revision };
                let mut expected =
                    shared.oracle.model.range(&Range { revision: read_revision, ..range.clone() });
                if range.flags & flag::KEYS_ONLY != 0 {
                    codec::clear_leases(&mut expected);
                }

                let response = codec::range_result(response);
                if response != expected || revision < min_revision {
                    bail!(
                        "12: a range returned {} at revision {revision} instead of {}; \
                         {min_revision} was seen before: {}",
                        abbreviate(&response),
                        abbreviate(&expected),
                        abbreviate(&range)
                    );
                }
                self.observe_revision(revision, shared)
            }
            (0, _) | (OUT_OF_RANGE | RESOURCE_EXHAUSTED, PendingCall::Compact) => Ok(()),
            (code, PendingCall::Members) if members::is_expected_status(code) => Ok(()),
            // The lease may have expired before or during the wait for the lock.
            (UNKNOWN | NOT_FOUND | RESOURCE_EXHAUSTED, PendingCall::Lock)
            | (RESOURCE_EXHAUSTED, PendingCall::Unlock) => Ok(()),
            (OUT_OF_RANGE, PendingCall::Read { range, min_revision, .. }) => {
                let is_readable =
                    (shared.oracle.model.compacted..=min_revision).contains(&range.revision);
                ensure!(
                    !is_readable && range.revision != 0,
                    "12: a read of an existing revision failed: {text}"
                );
                Ok(())
            }
            (_, PendingCall::Write { payload_hash: None, .. }) => Ok(()),
            (
                _,
                PendingCall::Write { payload_hash: Some(payload_hash), .. }
                | PendingCall::Lease { payload_hash, .. },
            ) => match shared.oracle.has_rejected(payload_hash) {
                true => Ok(()),
                false => unexpected_status("a write that the model accepts"),
            },
            _ => unexpected_status("a read"),
        }
    }

    fn on_renewal_response(&mut self, message: &[u8], shared: &mut SharedState) -> Result<u64> {
        let (lease, sent_at) =
            self.pending_renewals.pop_front().context("a renewal response without a request")?;
        let LeaseKeepAliveResponse { id: response_lease, ttl, .. } = decode(message)?;
        shared.stats.etcd_replies += 1;
        ensure!(
            response_lease == lease,
            "24: lease {response_lease} was renewed instead of {lease}"
        );
        if ttl == 0 {
            let lease_exists = shared.oracle.model.leases.contains_key(&lease);
            ensure!(!lease_exists, "24: lease {lease} is reported as expired, but still exists");
            self.leases.retain(|id| *id != lease);
        } else {
            shared.oracle.on_renewal_acked(lease, sent_at)?;
            shared.stats.leases_renewed += 1;
            self.record_deadline(lease, ttl as u64);
        }
        Ok(header_revision(message))
    }

    fn on_watch_response(
        &mut self,
        response: WatchResponse,
        shared: &mut SharedState,
    ) -> Result<u64> {
        let WatchResponse { watch_id: id, created, canceled, compact_revision, .. } = response;
        let revision = response.header.unwrap_or_default().revision;
        let oracle = &shared.oracle;
        if created {
            let mut watch = self
                .pending_watches
                .pop_front()
                .context("30: a watch was created without a request")?;
            if !canceled {
                let is_its_own = watch.chosen_id == if id < CHOSEN_WATCH_ID_MIN { 0 } else { id };
                ensure!(is_its_own, "30: watch {id} was confirmed out of order");
                watch.on_created(oracle, revision);
                self.watches.insert(id, watch);
            }
            return Ok(revision);
        }
        if canceled {
            let watch = self.watches.remove(&id).context("30: a watch ends that is not open")?;
            shared.stats.watches_compacted += u64::from(compact_revision != 0);
            ensure!(
                watch.is_cancelling || compact_revision != 0,
                "30: a watch ends: {}",
                response.cancel_reason
            );
            let must_last = shared.is_calm && watch.is_up_to_date && !watch.is_cancelling;
            ensure!(
                !must_last,
                "30: the compaction to revision {compact_revision} has cancelled an up-to-date \
                 watch"
            );
            return Ok(revision);
        }
        if !response.events.is_empty() {
            let watch =
                self.watches.get_mut(&id).context("30: events of a watch that is not open")?;
            shared.stats.etcd_events += watch.on_events(oracle, response)?;
            return Ok(revision);
        }
        shared.stats.etcd_progress_notifications += 1;
        for (watch_id, watch) in &mut self.watches {
            if (id == -1 || id == *watch_id) && !watch.is_cancelling {
                watch.on_progress(oracle, revision)?;
            }
        }
        Ok(revision)
    }
}

/// Removes the range's filters and makes it sort by key, so that the range has only one correct
/// result.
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
        !self.pending_calls.is_empty()
            || !self.pending_renewals.is_empty()
            || !self.pending_watches.is_empty()
            || !self.watches_to_resume.is_empty()
    }

    fn connect(&mut self, _now: Nanos, _shared: &mut SharedState) -> Vec<u8> {
        self.watch_stream = 0;
        self.keep_alive_stream = 0;
        self.seen_revision = 0;
        self.grpc.outlasts_goaway = true;
        self.grpc.connect()
    }

    /// Forgets the pending calls, whose outcomes stay unknown, and saves the watches to resume them
    /// on the next connection.
    fn on_disconnect(&mut self, _shared: &mut SharedState) {
        self.pending_calls.clear();
        self.pending_renewals.clear();
        let watches = std::mem::take(&mut self.watches).into_values();
        let watches = watches.chain(self.pending_watches.drain(..));
        self.watches_to_resume
            .extend(watches.filter(|watch| !watch.is_cancelling).map(Watch::rewind));
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        let mut out = Vec::new();
        while is_active && self.pending_calls.len() < shared.workload.pipeline_depth {
            self.send_random_request(now, shared, &mut out);
            if self.conn.rng.chance(0.5) {
                break;
            }
        }
        out
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        let client_id = self.conn.client_id;
        let with_client_id = |error: &dyn Display| anyhow!("{error} (etcd client {client_id})");
        for event in self.grpc.receive(bytes, &mut out).map_err(|error| with_client_id(&error))? {
            self.conn.waiting_since = now;
            let result = match event {
                GrpcEvent::Ready => {
                    self.conn.is_ready = true;
                    for watch in std::mem::take(&mut self.watches_to_resume) {
                        self.watch(now, watch, &mut out);
                    }
                    Ok(())
                }
                GrpcEvent::Message(stream, message) => self.on_message(stream, message, shared),
                GrpcEvent::Ended(stream, code, text) => {
                    self.on_stream_ended(stream, code, &text, shared)
                }
            };
            result.map_err(|error| with_client_id(&error))?;
        }
        Ok(out)
    }

    fn missed_event(&self, shared: &SharedState) -> Option<String> {
        let mut watches = self.watches.values().filter(|watch| !watch.is_cancelling);
        let missed_change =
            watches.find_map(|watch| watch.first_missed(&shared.oracle.model, u64::MAX))?;
        Some(format!(
            "client {} watches and did not receive {}",
            self.conn.client_id,
            abbreviate(missed_change)
        ))
    }
}

fn random_txn(generator: &mut OpGenerator<'_>) -> Txn {
    let mut txn = generator.txn();
    for step in
        txn.nodes.iter_mut().flat_map(|node| node.then.iter_mut().chain(&mut node.otherwise))
    {
        if let Step::Range(range) = step {
            simplify_range(range);
            range.limit = 0;
            range.flags &= flag::COUNT_ONLY;
        }
    }
    txn
}

fn random_range(generator: &mut OpGenerator<'_>) -> Range {
    let mut range = generator.range();
    simplify_range(&mut range);
    if generator.rng.chance(0.2) {
        // Read all keys, which may exceed the size of one response.
        range.key = vec![0];
        range.end = vec![0];
        range.limit = 0;
    }
    range
}

fn random_watch(generator: &mut OpGenerator<'_>, shared: &SharedState) -> Watch {
    let OpGenerator { compacted, revision, .. } = *generator;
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
    Watch::new(&shared.oracle, key, end, start_revision, generator.rng.below(16))
}

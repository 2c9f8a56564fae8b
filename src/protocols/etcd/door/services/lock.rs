//! `Lock`, `Campaign` and `Unlock`.
//!
//! Each contender creates the key `NAME/LEASE`, attached to its lease, and waits until all older
//! keys with that prefix are deleted. The owner of the oldest key holds the lock or is the leader.
//! If a waiting call ends, the door deletes its key.
//!
//! A client that times out retries at another member with the same lease, so several calls can
//! share one key. The deletion for the first call may enter the log at any later time. Three rules
//! keep it from releasing the lock of the retry:
//!
//! 1. A call gets the lock only if it has written the key last. A call that finds the key therefore
//!    *claims* it by writing it again.
//! 2. The deletion for a call takes effect only if that call has written the key last.
//! 3. The door deletes a call's key only if the call created that key, or if an older key existed
//!    at the call's claim. In any other case, an earlier call may hold the lock with that key.

use quorate_api::door::{Consistency, Cx, Outcome, SessionAccess};
use quorate_api::{Meter, Rate};
use quorate_base::work::COMMAND_COST;
use quorate_codecs::etcd::{
    CampaignRequest, CampaignResponse, LeaderKey, LockRequest, LockResponse, UnlockRequest,
};
use quorate_codecs::protobuf::Message;
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::ops::{
    self, CompareOp, Delete, Grant, Node, Op, Put, RangeParams, RangeResult, Record, Step, Target,
    Txn, flag, reply_flag,
};

use crate::door::codec::grpc::{Rejection, RpcResult, TIMED_OUT, code, decode, rpc_error};
use crate::door::codec::methods::Method;
use crate::door::codec::range::check_key;
use crate::door::codec::records::Header;
use crate::door::codec::write;
use crate::door::config::DOOR_ID;
use crate::door::realm::{
    TOKEN_RECIPE_KEY, kv_write, malformed_reply, ok_reply, propose, reply_of,
};
use crate::door::state::call::{Call, Phase, Request};
use crate::door::state::edge::Etcd;
use crate::door::state::recipe::{
    Contender, ContenderStep, KeyWrite, OrphanedKey, Predecessor, PrefixScan, QueuePosition,
    compare, is_created_at, txn_if,
};
use crate::door::state::session::Session;

/// The TTL of the lease that the door grants when the client supplies none.
const LOCK_TTL_S: u64 = 60;
/// The door gives up the deletion of an orphaned key after this many unknown outcomes. The key then
/// ends with its lease.
const DELETE_ATTEMPTS_MAX: u8 = 10;

/// Returns the first write of a `Lock`, `Campaign` or `Unlock` call, for the permission check.
pub(super) fn first_write(method: Method, message: &[u8], meter: &Meter) -> RpcResult<Op> {
    match method {
        Method::Unlock => {
            Ok(Op::Delete(Delete { key: parse_unlock(message, meter)?, ..Delete::default() }))
        }
        _ => Ok(Contender::parse(method, message, meter)?.first_write()),
    }
}

fn parse_unlock(message: &[u8], meter: &Meter) -> RpcResult<Vec<u8>> {
    let UnlockRequest { key } = decode(message, meter)?;
    check_key(&key)?;
    Ok(key)
}

fn delete_step(key: &[u8]) -> Step {
    Step::Delete(Delete { key: key.to_vec(), ..Delete::default() })
}

/// The error of an `Unlock` whose compare has failed.
pub(super) fn locked_again() -> Rejection {
    rpc_error(
        code::UNAVAILABLE,
        "mutex: another call with the same lease wrote the key during Unlock; try again",
    )
}

impl Contender {
    fn parse(method: Method, message: &[u8], meter: &Meter) -> RpcResult<Contender> {
        let mut contender = if method == Method::Lock {
            let LockRequest { name, lease } = decode(message, meter)?;
            Contender { name, lease, ..Contender::default() }
        } else {
            let CampaignRequest { name, lease, value } = decode(message, meter)?;
            Contender { name, lease, value: Some(value), ..Contender::default() }
        };

        if contender.lease != 0 {
            contender.key =
                [&contender.name[..], format!("/{:x}", contender.lease).as_bytes()].concat();
            check_key(&contender.key)?;
        }
        Ok(contender)
    }

    /// Grants a lease if the client has supplied none. Otherwise creates the key if it is absent,
    /// and reads it if it exists.
    fn first_write(&self) -> Op {
        if self.lease == 0 {
            return Op::Grant(Grant { lease: 0, ttl_s: LOCK_TTL_S });
        }
        let compares = vec![is_created_at(&self.key, 0)];
        let get_step = Step::Range(ops::Range { key: self.key.clone(), ..ops::Range::default() });
        Op::Txn(Txn {
            nodes: vec![Node { compares, then: vec![self.put_step()], otherwise: vec![get_step] }],
        })
    }

    fn put_step(&self) -> Step {
        let value = self.value.clone().unwrap_or_default();
        Step::Put(Put { key: self.key.clone(), value, lease: self.lease, flags: 0 })
    }

    /// Writes the key again, unless the key or its predecessor has been deleted since the scan. A
    /// repeated campaign also updates the candidate's value.
    fn claim(&self) -> Op {
        let mut compares = vec![is_created_at(&self.key, self.create_revision)];
        if let Some(predecessor) = &self.queue.predecessor {
            compares.push(is_created_at(&predecessor.key, predecessor.create_revision));
        }

        let step = match self.value {
            Some(_) => self.put_step(),
            None => Step::Put(Put {
                key: self.key.clone(),
                flags: flag::KEEP_VALUE | flag::KEEP_LEASE,
                ..Put::default()
            }),
        };
        txn_if(compares, step)
    }

    fn on_written(&mut self, revision: u64) {
        self.written_revision = revision;
        self.value = None;
    }

    fn is_writing(&self) -> bool {
        matches!(self.step, ContenderStep::CreatingKey | ContenderStep::ClaimingKey)
    }

    fn is_parked(&self) -> bool {
        matches!(self.step, ContenderStep::ParkedWithLease | ContenderStep::ParkedInQueue)
    }

    /// Starts to read the keys that are no newer than the caller's.
    fn start_scan(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let params = RangeParams {
            max_create: self.create_revision,
            flags: flag::KEYS_ONLY,
            ..RangeParams::default()
        };
        self.scan = PrefixScan::start(cx, stream, &self.name, params);
        self.queue = QueuePosition::default();
        self.step = ContenderStep::Reading;
    }

    fn add_to_queue(&mut self, record: &Record<'_>) {
        if record.create_revision == self.create_revision && record.key == self.key {
            self.queue.mod_revision = Some(record.mod_revision);
        }
        let newest_revision =
            self.queue.predecessor.as_ref().map_or(0, |predecessor| predecessor.create_revision);
        if record.create_revision > newest_revision && record.create_revision < self.create_revision
        {
            let key = record.key.to_vec();
            self.queue.predecessor =
                Some(Predecessor { key, create_revision: record.create_revision });
        }
    }

    /// The key to delete if the call ends now. A call that claims the oldest key never gets here
    /// afterwards, because that claim grants it the lock.
    pub(crate) fn orphaned_key(&self, user: u32) -> Option<OrphanedKey> {
        (self.written_revision != 0).then(|| self.key_written_at(self.written_revision, user))
    }

    fn key_written_at(&self, mod_revision: u64, user: u32) -> OrphanedKey {
        OrphanedKey { key: self.key.clone(), mod_revision, user, failed_attempts: 0 }
    }
}

/// The result of one step of a contender.
enum Progress {
    Pending,
    /// The caller holds the lock at this revision.
    Granted(u64),
}

impl Etcd {
    /// Starts a call of `Lock` or `Campaign`. Returns the call's next phase.
    pub(crate) fn start_contender(
        &mut self,
        cx: &mut Cx<'_>,
        request: Request<'_>,
    ) -> RpcResult<Phase> {
        let mut contender = Contender::parse(request.method, request.message, cx.meter())?;
        if contender.lease == 0 {
            propose(cx, u64::from(request.stream), contender.first_write())?;
        } else {
            self.create_key(cx, request.stream, &mut contender)?;
        }
        Ok(Phase::Contending(Box::new(contender)))
    }

    fn create_key(&mut self, cx: &mut Cx<'_>, stream: u32, contender: &mut Contender) -> RpcResult {
        let payload = write::encode(contender.first_write())?;
        let orphan = Some(contender.key_written_at(0, cx.user));

        self.write_key(cx, cx.user, &payload, KeyWrite::Put { conn: cx.conn, stream, orphan });
        contender.step = ContenderStep::CreatingKey;
        Ok(())
    }

    fn claim_key(&mut self, cx: &mut Cx<'_>, stream: u32, contender: &mut Contender) -> RpcResult {
        let payload = write::encode(contender.claim())?;
        // Without a predecessor, an earlier call may hold the lock with this key.
        let orphan =
            contender.queue.predecessor.is_some().then(|| contender.key_written_at(0, cx.user));

        self.write_key(cx, cx.user, &payload, KeyWrite::Put { conn: cx.conn, stream, orphan });
        contender.step = ContenderStep::ClaimingKey;
        Ok(())
    }

    pub(crate) fn delete_orphan(&mut self, cx: &mut Cx<'_>, orphan: OrphanedKey) {
        let is_unclaimed = compare(&orphan.key, CompareOp::Equal, Target::Mod(orphan.mod_revision));
        let payload = txn_if(vec![is_unclaimed], delete_step(&orphan.key)).encode();
        self.write_key(cx, orphan.user, &payload, KeyWrite::Delete(orphan));
    }

    fn write_key(&mut self, cx: &mut Cx<'_>, user: u32, payload: &[u8], write: KeyWrite) {
        cx.meter().charge(COMMAND_COST + Rate::STORE.cost(payload.len()));
        self.last_key_write_id = self.last_key_write_id.wrapping_add(1);
        self.key_writes.insert(self.last_key_write_id, write);

        let token = TOKEN_RECIPE_KEY | u64::from(self.last_key_write_id);
        cx.write_for_door(DOOR_ID, &kv_write(user), token, |out| out.extend_from_slice(payload));
    }

    /// Handles the outcome of the write that `id` identifies in `key_writes`.
    pub(crate) fn on_key_outcome(
        &mut self,
        id: u32,
        outcome: Outcome<'_>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        let reply = reply_of(outcome);
        match self.key_writes.remove(&id) {
            Some(KeyWrite::Put { conn, stream, orphan }) => {
                let mut is_running = false;
                sessions.with_session(conn, |session, cx| {
                    is_running = session.on_key_written(self, cx, stream, reply)
                });

                if !is_running
                    && let Some(orphan) = orphan
                    && let Some(Ok(reply)) = reply.map(ok_reply)
                    && reply.flags & reply_flag::SUCCEEDED != 0
                {
                    self.orphaned_keys.push(OrphanedKey { mod_revision: reply.revision, ..orphan });
                }
            }
            // The deletion may have expired while this node was cut off. It is safe at any later
            // time.
            Some(KeyWrite::Delete(orphan))
                if reply.is_none() && orphan.failed_attempts < DELETE_ATTEMPTS_MAX =>
            {
                self.orphaned_keys
                    .push(OrphanedKey { failed_attempts: orphan.failed_attempts + 1, ..orphan });
            }
            Some(KeyWrite::Delete(_)) | None => {}
        }
    }
}

impl Session {
    /// Starts the call again with the lease that the door has granted for it.
    pub(crate) fn on_lease_granted(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut contender: Box<Contender>,
        reply: &Reply<'_>,
    ) -> RpcResult {
        contender.lease = u64::from_le_bytes(*reply.body.first_chunk().ok_or(malformed_reply())?);
        if cx.can_admit_write() {
            return self.restart_with_lease(door, cx, stream, *contender);
        }

        contender.step = ContenderStep::ParkedWithLease;
        self.set_phase(stream, Phase::Contending(contender));
        self.park_contender(cx, stream);
        Ok(())
    }

    /// Makes a call wait for a permit. Its last request was small, so without this wait, many calls
    /// could write their values at once.
    fn park_contender(&mut self, cx: &mut Cx<'_>, stream: u32) {
        self.conn().parked_streams.push_back(stream);
        cx.suspend_request(stream.into());
        cx.alarm_when_admitted();
    }

    /// Continues a call if `park_contender` has stopped it.
    pub(crate) fn resume_contender(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.call(stream) else { return };
        cx.user = call.user;
        let Some(mut contender) = take_contender(call, Contender::is_parked) else { return };
        cx.resume_request(stream.into());

        let result = if contender.step == ContenderStep::ParkedWithLease {
            self.restart_with_lease(door, cx, stream, *contender)
        } else {
            let result = self.on_queue_read(door, cx, stream, &mut contender);
            self.finish_step(cx, stream, contender, result)
        };
        if let Err(rejection) = result {
            self.fail(door, cx, stream, &rejection);
        }
    }

    fn restart_with_lease(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        contender: Contender,
    ) -> RpcResult {
        let Some(method) = self.method(stream) else { return Ok(()) };

        // This message also serves a `Lock` call: with an empty value, a `CampaignRequest` is
        // encoded like a `LockRequest`.
        let request = CampaignRequest {
            name: contender.name,
            lease: contender.lease,
            value: contender.value.unwrap_or_default(),
        };
        self.check_and_execute(
            door,
            cx,
            Request { stream, method, message: &request.encode_to_vec() },
        )
    }

    /// Continues a call after it has tried to create or to claim its key. Returns false if the call
    /// has ended in the meantime.
    fn on_key_written(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        reply: Option<&[u8]>,
    ) -> bool {
        let Some(call) = self.call(stream) else { return false };
        cx.user = call.user;
        let Some(mut contender) = take_contender(call, Contender::is_writing) else { return false };

        let result =
            reply.ok_or(TIMED_OUT).and_then(ok_reply).and_then(|reply| match contender.step {
                ContenderStep::CreatingKey => on_created(cx, stream, &mut contender, &reply),
                _ => self.on_claimed(door, cx, stream, &mut contender, &reply),
            });
        if let Err(rejection) = self.finish_step(cx, stream, contender, result) {
            self.fail(door, cx, stream, &rejection);
        }
        true
    }

    fn on_claimed(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        contender: &mut Contender,
        reply: &Reply<'_>,
    ) -> RpcResult<Progress> {
        if reply.flags & reply_flag::SUCCEEDED == 0 {
            contender.start_scan(cx, stream);
            return Ok(Progress::Pending);
        }
        contender.on_written(reply.revision);
        self.wait_for_predecessor(door, cx, stream, contender, reply.revision)
    }

    /// Handles the reply to a contender's scan.
    pub(crate) fn on_queue_page(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut contender: Box<Contender>,
        bytes: &[u8],
    ) -> RpcResult {
        let result = contender.scan.accept(bytes, cx.meter()).and_then(|page| {
            let Some(page) = page else {
                contender.start_scan(cx, stream);
                return Ok(Progress::Pending);
            };
            Record::decode_all(page.records).for_each(|record| contender.add_to_queue(&record));

            let Some(next_key) = page.next_key else {
                return self.on_queue_read(door, cx, stream, &mut contender);
            };
            contender.scan.read_next(cx, stream, &contender.name, next_key);
            Ok(Progress::Pending)
        });
        self.finish_step(cx, stream, contender, result)
    }

    /// Takes the next step of a contender that knows its place in the queue.
    fn on_queue_read(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        contender: &mut Contender,
    ) -> RpcResult<Progress> {
        self.cancel_watches(door, cx, stream);
        let has_written = contender.written_revision != 0;
        let has_predecessor = contender.queue.predecessor.is_some();
        let needs_write = match contender.queue.mod_revision {
            None if has_written => {
                return Err(rpc_error(code::UNKNOWN, "mutex: session is expired"));
            }
            // The deletion for an earlier call was faster than this call's claim.
            None => true,
            Some(_) if has_predecessor => !has_written,
            Some(mod_revision) => mod_revision != contender.written_revision,
        };
        if !needs_write {
            let revision = contender.scan.revision();
            return self.wait_for_predecessor(door, cx, stream, contender, revision);
        }

        if !cx.can_admit_write() {
            contender.step = ContenderStep::ParkedInQueue;
            self.park_contender(cx, stream);
        } else if contender.queue.mod_revision.is_some() {
            door.claim_key(cx, stream, contender)?;
        } else {
            door.create_key(cx, stream, contender)?;
        }
        Ok(Progress::Pending)
    }

    /// Watches the key that was just ahead of the caller's at `revision`. If there was none, the
    /// caller has the lock.
    fn wait_for_predecessor(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        contender: &mut Contender,
        revision: u64,
    ) -> RpcResult<Progress> {
        let Some(predecessor) = contender.queue.predecessor.take() else {
            return Ok(Progress::Granted(revision));
        };

        self.open_internal_watch(door, cx, stream, (&predecessor.key, &[]), revision)?;
        contender.step = ContenderStep::Waiting;
        Ok(Progress::Pending)
    }

    /// Responds to a contender that has the lock. Otherwise stores the contender in its call, so
    /// that a failure deletes its key.
    fn finish_step(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        contender: Box<Contender>,
        result: RpcResult<Progress>,
    ) -> RpcResult {
        let Ok(Progress::Granted(revision)) = result else {
            self.set_phase(stream, Phase::Contending(contender));
            return result.map(|_| ());
        };

        let header = Header::new(cx.cluster_view()).to_message(revision);
        let Contender { name, key, create_revision, lease, .. } = *contender;
        if self.method(stream) == Some(Method::Lock) {
            self.respond_with(cx, stream, &LockResponse { header, key });
        } else {
            let leader = Some(LeaderKey { name, key, rev: create_revision, lease });
            self.respond_with(cx, stream, &CampaignResponse { header, leader });
        }
        Ok(())
    }

    /// Makes a waiting contender read the queue again, because its predecessor was deleted or its
    /// watch has ended.
    pub(crate) fn wake_contender(&mut self, cx: &mut Cx<'_>, stream: u32) {
        if let Some(call) = self.call(stream)
            && let Phase::Contending(contender) = &mut call.phase
            && contender.step == ContenderStep::Waiting
        {
            cx.user = call.user;
            contender.start_scan(cx, stream);
        }
    }

    /// Starts an `Unlock` by reading the current revision.
    ///
    /// The key is the same each time that a client locks with one lease. A plain deletion that
    /// enters the log late could therefore release a later lock.
    pub(crate) fn start_unlock(
        &mut self,
        cx: &mut Cx<'_>,
        request: Request<'_>,
    ) -> RpcResult<Phase> {
        let key = parse_unlock(request.message, cx.meter())?;
        let params = RangeParams { flags: flag::KEYS_ONLY, ..RangeParams::default() };

        let write_query = |out: &mut Vec<u8>| ops::write_range(out, &key, &[], &params);
        cx.read(Kv::ID, Consistency::Linearizable, u64::from(request.stream), write_query);
        self.store_request(request.stream, &key);
        Ok(Phase::Unlocking)
    }

    /// Deletes the key of an `Unlock`, unless a call writes it after this read.
    pub(crate) fn on_unlock_read(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: &[u8],
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        let key = std::mem::take(&mut call.message);

        // As in etcd, the permission to write the key is enough. A compare would need the
        // permission to read it.
        if Reply::decode(&mut &bytes[..]).is_some_and(|reply| reply.status == Status::Denied) {
            return propose(cx, u64::from(stream), Op::Delete(Delete { key, ..Delete::default() }));
        }

        let is_unchanged =
            compare(&key, CompareOp::Less, Target::Mod(ok_reply(bytes)?.revision + 1));
        call.phase = Phase::Unlocking;
        propose(cx, u64::from(stream), txn_if(vec![is_unchanged], delete_step(&key)))
    }
}

/// Takes the contender out of its call if it is at the expected step.
fn take_contender(call: &mut Call, is_expected: fn(&Contender) -> bool) -> Option<Box<Contender>> {
    match std::mem::replace(&mut call.phase, Phase::Pending) {
        Phase::Contending(contender) if is_expected(&contender) => Some(contender),
        phase => {
            call.phase = phase;
            None
        }
    }
}

/// Handles the reply to `Contender::first_write`.
fn on_created(
    cx: &mut Cx<'_>,
    stream: u32,
    contender: &mut Contender,
    reply: &Reply<'_>,
) -> RpcResult<Progress> {
    if reply.flags & reply_flag::SUCCEEDED != 0 {
        contender.create_revision = reply.revision;
        contender.on_written(reply.revision);
    } else {
        let range_reply = ok_reply(reply.body)?;
        let record = RangeResult::parse(range_reply.body)
            .and_then(|result| result.first())
            .ok_or(malformed_reply())?;
        contender.create_revision = record.create_revision;
    }

    contender.start_scan(cx, stream);
    Ok(Progress::Pending)
}

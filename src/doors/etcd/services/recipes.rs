//! The Lock and Election services.
//!
//! Each contender creates a key, attached to its lease, under the prefix `NAME/`, and waits until all older keys with that prefix
//! are deleted. The owner of the oldest key holds the lock or is the leader. If a waiting client cancels or disconnects, its key
//! is deleted.

use quorate_door::{Consistency, Cx};
use quorate_realms::kv::ops::{self, Delete, Grant, Op, Put, RangeResult, Record, Step, reply_flag};
use quorate_realms::reply::{Reply, Status};
use quorate_wire::etcd::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, LockRequest, LockResponse,
    ProclaimRequest, UnlockRequest,
};
use quorate_wire::protobuf::Message;

use crate::codec::grpc::{RpcResult, code, decode, rpc_error};
use crate::codec::methods::Method;
use crate::codec::range::check_key;
use crate::codec::records::{Header, put_record};
use crate::codec::write;
use crate::realm::{TOKEN_IGNORED, TOKEN_RECIPE_KEY, kv_write, malformed_reply, propose};
use crate::state::call::{Phase, Request};
use crate::state::edge::Etcd;
use crate::state::recipe::{
    LeaderScan, OrphanedKey, PendingKey, Recipe, RecipeStep, prefix_range, read_contenders, txn_if_created_at,
};
use crate::state::session::Session;

/// The TTL of the lease that the door grants when the client supplies none.
const LOCK_TTL_S: u64 = 60;

/// Parses the request of `Lock`, `Campaign`, `Leader` or `Observe`.
fn parse(method: Method, message: &[u8]) -> RpcResult<Recipe> {
    let recipe = Recipe::default();
    match method {
        Method::Lock => decode(message).map(|LockRequest { name, lease }| Recipe { name, lease, ..recipe }),
        Method::Campaign => {
            decode(message).map(|CampaignRequest { name, lease, value }| Recipe { name, lease, value, ..recipe })
        }
        _ => decode(message).map(|LeaderRequest { name }| Recipe { name, ..recipe }),
    }
}

/// Returns the first write that a call to the Lock or Election service makes. It must not be called for `Leader` or `Observe`,
/// which only read.
pub(super) fn first_write(method: Method, message: &[u8]) -> RpcResult<Op> {
    Ok(match method {
        Method::Unlock => {
            let UnlockRequest { key } = decode(message)?;
            check_key(&key)?;
            Op::Delete(Delete { key, ..Delete::default() })
        }
        Method::Resign | Method::Proclaim => {
            let ProclaimRequest { leader, value } = decode(message)?;
            let LeaderKey { key, rev, lease, .. } =
                leader.ok_or(rpc_error(code::UNKNOWN, "\"leader\" field must be provided"))?;
            check_key(&key)?;
            let step = match method {
                Method::Resign => Step::Delete(Delete { key: key.clone(), ..Delete::default() }),
                _ => Step::Put(Put { key: key.clone(), value, lease, flags: 0 }),
            };
            txn_if_created_at(&key, rev, vec![step], Vec::new())
        }
        _ => match parse(method, message)? {
            Recipe { lease: 0, .. } => Op::Grant(Grant { lease: 0, ttl_s: LOCK_TTL_S }),
            mut recipe => recipe.create_key_txn()?,
        },
    })
}

impl Session {
    /// Continues a call after its lease was granted or its key was written.
    pub(crate) fn on_recipe_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut recipe: Box<Recipe>,
        reply: &Reply<'_>,
    ) -> RpcResult {
        if recipe.step == RecipeStep::GrantingLease {
            // The lease determines the key, so the call starts again as if the client had named that lease.
            let Some(method) = self.method(stream) else { return Ok(()) };
            let lease = u64::from_le_bytes(*reply.body.first_chunk().ok_or(malformed_reply())?);
            // This message also serves a `Lock` call: with an empty value, a `CampaignRequest` is encoded like a `LockRequest`.
            let message = CampaignRequest { name: recipe.name, lease, value: recipe.value }.encode_to_vec();
            return self.check_and_execute(door, cx, Request { stream, method, message: &message });
        }
        let step_reply = Reply::decode(&mut &reply.body[..]).filter(|step| step.status == Status::Ok);
        if reply.flags & reply_flag::SUCCEEDED != 0 {
            recipe.create_revision = reply.revision;
            recipe.is_creator = true;
        } else if let Some(record) = step_reply.and_then(|step| RangeResult::parse(step.body)?.first()) {
            recipe.create_revision = record.create_revision;
            if self.method(stream) == Some(Method::Campaign) && record.value != recipe.value {
                // A repeated campaign updates the candidate's value.
                let op = txn_if_created_at(&recipe.key, record.create_revision, vec![recipe.put_step()], Vec::new());
                propose(cx, TOKEN_IGNORED, op)?;
            }
        }
        recipe.step = RecipeStep::Reading;
        read_contenders(cx, stream, &recipe, Consistency::Linearizable, None);
        self.set_phase(stream, Phase::Recipe(recipe));
        Ok(())
    }

    /// Handles one page of the contenders' keys. After the last page, it watches the key that was created just before the
    /// caller's. If there is no such key, the caller has won the lock or election and gets its response.
    pub(crate) fn on_contenders(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut recipe: Box<Recipe>,
        reply: &Reply<'_>,
    ) -> RpcResult {
        let Some(method) = self.method(stream) else { return Ok(()) };
        let result = RangeResult::parse(reply.body)
            .ok_or(rpc_error(code::INTERNAL, "the state machine returned a malformed range"))?;
        cx.spend(result.bytes.len());
        if matches!(method, Method::Leader | Method::Observe) {
            return self.on_leader(door, cx, stream, recipe, reply, &result);
        }
        for record in Record::decode_all(result.bytes) {
            recipe.has_found_own_key |= record.create_revision == recipe.create_revision && record.key == recipe.key;
            let is_newest = recipe.predecessor.as_ref().is_none_or(|(revision, _)| record.create_revision > *revision);
            if record.create_revision < recipe.create_revision && is_newest {
                recipe.predecessor = Some((record.create_revision, record.key.to_vec()));
            }
        }
        if reply.flags & reply_flag::PARTIAL != 0 {
            read_contenders(cx, stream, &recipe, Consistency::Local, Some(result.next_key));
            self.set_phase(stream, Phase::Recipe(recipe));
            return Ok(());
        }
        if std::mem::take(&mut recipe.watch_number) != 0 {
            self.cancel_watches(door, stream);
        }
        if !std::mem::take(&mut recipe.has_found_own_key) {
            return Err(rpc_error(code::UNKNOWN, "mutex: session is expired"));
        }
        if let Some((_, key)) = recipe.predecessor.take() {
            recipe.watch_number = self.open_internal_watch(door, cx, stream, (&key, &[]), reply.revision);
            return self.wait_for_watch(stream, recipe);
        }
        let header = Header::new(cx.cluster_view()).to_message(reply.revision);
        let Recipe { name, key, create_revision, lease, .. } = *recipe;
        if method == Method::Lock {
            self.respond_with(cx, stream, &LockResponse { header, key });
        } else {
            let leader = Some(LeaderKey { name, key, rev: create_revision, lease });
            self.respond_with(cx, stream, &CampaignResponse { header, leader });
        }
        Ok(())
    }

    /// Sends the current leader: once for `Leader`, and on every change of its key or value for `Observe`.
    fn on_leader(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut recipe: Box<Recipe>,
        reply: &Reply<'_>,
        result: &RangeResult<'_>,
    ) -> RpcResult {
        let is_observe = self.method(stream) == Some(Method::Observe);
        let scan =
            recipe.leader_scan.take().unwrap_or(LeaderScan { revision: reply.revision, ..LeaderScan::default() });
        let oldest_record = Record::decode_all(&scan.oldest)
            .chain(Record::decode_all(result.bytes))
            .min_by_key(|record| record.create_revision);
        if reply.flags & reply_flag::PARTIAL != 0 {
            let mut oldest_bytes = Vec::new();
            oldest_record.inspect(|record| record.write(true, &mut oldest_bytes));
            recipe.leader_scan = Some(LeaderScan { oldest: oldest_bytes, ..scan });
            read_contenders(cx, stream, &recipe, Consistency::Local, Some(result.next_key));
            self.set_phase(stream, Phase::Recipe(recipe));
            return Ok(());
        }
        let header = Header::new(cx.cluster_view());
        let put_leader = |out: &mut Vec<u8>, leader: &Record<'_>| {
            header.put(out, reply.revision);
            put_record(out, LeaderResponse::KV, leader);
        };
        if !is_observe {
            let leader = oldest_record.ok_or(rpc_error(code::UNKNOWN, "election: no leader"))?;
            self.respond(cx, stream, |out| put_leader(out, &leader));
            return Ok(());
        }
        if let Some(leader) = oldest_record
            && (leader.key, leader.mod_revision) != (&recipe.last_sent_leader.0, recipe.last_sent_leader.1)
        {
            recipe.last_sent_leader = (leader.key.to_vec(), leader.mod_revision);
            self.send_message(cx, stream, |out| put_leader(out, &leader));
        }
        if recipe.watch_number == 0 {
            let (key, end) = prefix_range(&recipe.name);
            recipe.watch_number = self.open_internal_watch(door, cx, stream, (&key, &end), scan.revision);
        }
        self.wait_for_watch(stream, recipe)?;
        if scan.is_stale {
            self.wake_recipe(cx, stream);
        }
        Ok(())
    }

    /// Makes a call wait until its watch reports a change. Returns an error if the watch could not be opened; the failure of the
    /// call then deletes its key.
    fn wait_for_watch(&mut self, stream: u32, mut recipe: Box<Recipe>) -> RpcResult {
        let has_watch = recipe.watch_number != 0;
        recipe.step = RecipeStep::Waiting;
        self.set_phase(stream, Phase::Recipe(recipe));
        has_watch.then_some(()).ok_or(rpc_error(code::RESOURCE_EXHAUSTED, "too many watches: see the server's limits"))
    }
}

impl Recipe {
    /// Derives the caller's key from its lease. Returns a transaction that creates the key if it is absent, and reads the key
    /// otherwise.
    fn create_key_txn(&mut self) -> RpcResult<Op> {
        self.key = [&self.name[..], format!("/{:x}", self.lease).as_bytes()].concat();
        self.step = RecipeStep::CreatingKey;
        check_key(&self.key)?;
        let get_step = Step::Range(ops::Range { key: self.key.clone(), ..ops::Range::default() });
        Ok(txn_if_created_at(&self.key, 0, vec![self.put_step()], vec![get_step]))
    }
}

impl Etcd {
    /// Starts a call of `Lock`, `Campaign`, `Leader` or `Observe`. Returns the call's next phase.
    pub(crate) fn start_recipe(&mut self, cx: &mut Cx<'_>, request: Request<'_>) -> RpcResult<Phase> {
        let Request { stream, method, message } = request;
        let mut recipe = parse(method, message)?;
        if matches!(method, Method::Leader | Method::Observe) {
            recipe.step = RecipeStep::Reading;
            read_contenders(cx, stream, &recipe, Consistency::Linearizable, None);
        } else if recipe.lease == 0 {
            propose(cx, u64::from(stream), first_write(method, message)?)?;
        } else {
            let payload = write::encode(recipe.create_key_txn()?)?;
            self.last_pending_key_id = self.last_pending_key_id.wrapping_add(1);
            let token = TOKEN_RECIPE_KEY | u64::from(self.last_pending_key_id);
            cx.write_for_door::<Session>(&kv_write(cx.user), token, |out| out.extend_from_slice(&payload));
            let pending_key = PendingKey { conn: cx.conn, stream, user: cx.user, key: recipe.key.clone() };
            self.pending_keys.insert(self.last_pending_key_id, pending_key);
        }
        Ok(Phase::Recipe(Box::new(recipe)))
    }
}

impl OrphanedKey {
    pub fn remove(self, cx: &mut Cx<'_>) {
        let delete = Step::Delete(Delete { key: self.key.clone(), ..Delete::default() });
        let payload = txn_if_created_at(&self.key, self.create_revision, vec![delete], Vec::new()).encode();
        // The outcome must go to the door instead of the session. During a move, the door has to forward the write to the source
        // cluster even if the connection has closed.
        cx.write_for_door::<Session>(&kv_write(self.user), TOKEN_IGNORED, |out| out.extend_from_slice(&payload));
    }
}

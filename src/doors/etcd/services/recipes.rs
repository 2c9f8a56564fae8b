//! The Lock and Election services.
//!
//! Each contender creates a key, attached to its lease, under the prefix `NAME/`, and waits until the next older key is deleted.
//! The owner of the oldest key holds the lock or is the leader. If a waiting client cancels or disconnects, its key is deleted.

use quorate_door::{Consistency, Cx};
use quorate_realms::kv::ops::{self, Delete, Grant, Op, Put, RangeResult, Record, Step, reply_flag};
use quorate_realms::reply::{Reply, Status};
use quorate_wire::etcd::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, LockRequest, LockResponse,
    ProclaimRequest, UnlockRequest,
};
use quorate_wire::protobuf::Message;

use crate::codec::grpc::{Rejection, code, decode, rpc_error};
use crate::codec::methods::Method;
use crate::codec::range::check_key;
use crate::codec::records::{Header, put_record};
use crate::codec::write;
use crate::realm::{TOKEN_IGNORED, TOKEN_RECIPE_KEY, kv_write, malformed_reply, propose};
use crate::state::call::Phase;
use crate::state::edge::Etcd;
use crate::state::recipe::{
    LeaderScan, OrphanedKey, PendingKey, Recipe, RecipeStep, prefix_range, read_contenders, txn_if_created_at,
};
use crate::state::session::Session;

/// The TTL of the lease that the door grants when the client supplies none.
const LOCK_TTL_S: u64 = 60;

/// Parses the request of `Lock`, `Campaign`, `Leader` or `Observe`.
fn parse(method: Method, message: &[u8]) -> Result<Recipe, Rejection> {
    let recipe = Recipe::default();
    match method {
        Method::Lock => decode(message).map(|LockRequest { name, lease }| Recipe { name, lease, ..recipe }),
        Method::Campaign => {
            decode(message).map(|CampaignRequest { name, lease, value }| Recipe { name, lease, value, ..recipe })
        }
        _ => decode(message).map(|LeaderRequest { name }| Recipe { name, ..recipe }),
    }
}

/// Returns the first write that a lock or election call makes. `Leader` and `Observe` only read, so they do not use this
/// function.
pub(super) fn first_write(method: Method, message: &[u8]) -> Result<Op, Rejection> {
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
            mut recipe => recipe.create_key()?,
        },
    })
}

impl Session {
    pub(crate) fn execute_recipe(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) -> Result<Phase, Rejection> {
        if matches!(method, Method::Unlock | Method::Resign | Method::Proclaim) {
            propose(cx, u64::from(stream), first_write(method, message)?)?;
            return Ok(Phase::Pending);
        }
        let mut recipe = parse(method, message)?;
        match method {
            Method::Leader | Method::Observe => {
                recipe.step = RecipeStep::Reading;
                read_contenders(cx, stream, &recipe, Consistency::Linearizable, None);
            }
            _ if recipe.lease == 0 => propose(cx, u64::from(stream), first_write(method, message)?)?,
            _ => {
                let op = recipe.create_key()?;
                door.propose_recipe_key(cx, stream, &recipe.key, op)?;
            }
        }
        Ok(Phase::Recipe(Box::new(recipe)))
    }

    /// Continues a call after its lease was granted or its key was written.
    pub(crate) fn on_recipe_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut recipe: Box<Recipe>,
        reply: &Reply<'_>,
    ) -> Result<(), Rejection> {
        if recipe.step == RecipeStep::GrantingLease {
            // The lease determines the key, so the call starts again as if the client had named that lease.
            let Some(method) = self.conn().server.call_mut(stream).map(|call| call.method) else {
                return Ok(());
            };
            let lease = u64::from_le_bytes(*reply.body.first_chunk().ok_or(malformed_reply())?);
            // Without a value, this message is also a valid `LockRequest`.
            let message = CampaignRequest { name: recipe.name, lease, value: recipe.value }.encode_to_vec();
            return self.check_and_execute(door, cx, stream, method, &message);
        }
        let mut inner = reply.body;
        let step_reply = Reply::decode(&mut inner).filter(|step| step.status == Status::Ok);
        if reply.flags & reply_flag::SUCCEEDED != 0 {
            (recipe.create_revision, recipe.is_creator) = (reply.revision, true);
        } else if let Some(existing) = step_reply.and_then(|step| RangeResult::parse(step.body)?.first()) {
            recipe.create_revision = existing.create_revision;
            let is_campaign = self.conn().server.call_mut(stream).is_some_and(|call| call.method == Method::Campaign);
            if is_campaign && existing.value != recipe.value {
                // A repeated campaign updates the candidate's value.
                propose(
                    cx,
                    TOKEN_IGNORED,
                    txn_if_created_at(&recipe.key, existing.create_revision, vec![recipe.put_step()], Vec::new()),
                )?;
            }
        }
        recipe.step = RecipeStep::Reading;
        read_contenders(cx, stream, &recipe, Consistency::Linearizable, None);
        self.store_recipe(stream, recipe);
        Ok(())
    }

    pub(crate) fn store_recipe(&mut self, stream: u32, recipe: Box<Recipe>) {
        if let Some(call) = self.conn().server.call_mut(stream) {
            call.phase = Phase::Recipe(recipe);
        }
    }

    /// Handles one page of contender keys. After the last page, watches the caller's predecessor, or responds if there is none.
    pub(crate) fn on_contenders(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut recipe: Box<Recipe>,
        reply: &Reply<'_>,
    ) -> Result<(), Rejection> {
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        let method = call.method;
        let result = RangeResult::parse(reply.body)
            .ok_or(rpc_error(code::INTERNAL, "the state machine returned a malformed range"))?;
        if matches!(method, Method::Leader | Method::Observe) {
            return self.on_leader(door, cx, stream, recipe, reply, &result);
        }
        for record in Record::decode_all(result.bytes) {
            recipe.found_own_key |= record.create_revision == recipe.create_revision && record.key == recipe.key;
            let is_newest = recipe.predecessor.as_ref().is_none_or(|(create, _)| record.create_revision > *create);
            if record.create_revision < recipe.create_revision && is_newest {
                recipe.predecessor = Some((record.create_revision, record.key.to_vec()));
            }
        }
        if reply.flags & reply_flag::PARTIAL != 0 {
            read_contenders(cx, stream, &recipe, Consistency::Local, Some(result.next_key));
            self.store_recipe(stream, recipe);
            return Ok(());
        }
        if std::mem::take(&mut recipe.watch_number) != 0 {
            self.cancel_watches(door, stream);
        }
        if !std::mem::take(&mut recipe.found_own_key) {
            return Err(rpc_error(code::UNKNOWN, "mutex: session is expired"));
        }
        if let Some((_, key)) = recipe.predecessor.take() {
            recipe.watch_number = self.open_internal_watch(door, cx, stream, (&key, &[]), reply.revision);
            return self.wait_for_watch(stream, recipe);
        }
        let header = Header::new(cx.cluster_view()).at(reply.revision);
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
    ) -> Result<(), Rejection> {
        let is_observe = self.conn().server.call_mut(stream).is_some_and(|call| call.method == Method::Observe);
        let scan =
            recipe.leader_scan.take().unwrap_or(LeaderScan { revision: reply.revision, ..LeaderScan::default() });
        let oldest = Record::decode_all(&scan.oldest)
            .chain(Record::decode_all(result.bytes))
            .min_by_key(|record| record.create_revision);
        if reply.flags & reply_flag::PARTIAL != 0 {
            let mut encoded = Vec::new();
            oldest.inspect(|record| record.write(true, &mut encoded));
            recipe.leader_scan = Some(LeaderScan { oldest: encoded, ..scan });
            read_contenders(cx, stream, &recipe, Consistency::Local, Some(result.next_key));
            self.store_recipe(stream, recipe);
            return Ok(());
        }
        let header = Header::new(cx.cluster_view());
        if !is_observe {
            let oldest = oldest.ok_or(rpc_error(code::UNKNOWN, "election: no leader"))?;
            self.respond(cx, stream, |out| {
                header.put(out, reply.revision);
                put_record(out, LeaderResponse::KV, &oldest);
            });
            return Ok(());
        }
        if let Some(oldest) =
            oldest.filter(|oldest| (oldest.key, oldest.mod_revision) != (&recipe.last_sent.0, recipe.last_sent.1))
        {
            recipe.last_sent = (oldest.key.to_vec(), oldest.mod_revision);
            self.send_message(cx, stream, |out| {
                header.put(out, reply.revision);
                put_record(out, LeaderResponse::KV, &oldest);
            });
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

    /// Parks a call until its watch fires. A call that could not open its watch fails, which removes its key.
    fn wait_for_watch(&mut self, stream: u32, mut recipe: Box<Recipe>) -> Result<(), Rejection> {
        let has_watch = recipe.watch_number != 0;
        recipe.step = RecipeStep::Waiting;
        self.store_recipe(stream, recipe);
        has_watch.then_some(()).ok_or(rpc_error(code::RESOURCE_EXHAUSTED, "too many watches: see the server's limits"))
    }
}

impl Recipe {
    /// Returns the write that creates the caller's key, unless the key for this lease already exists.
    fn create_key(&mut self) -> Result<Op, Rejection> {
        self.key = [&self.name[..], format!("/{:x}", self.lease).as_bytes()].concat();
        self.step = RecipeStep::CreatingKey;
        check_key(&self.key)?;
        let get = Step::Range(ops::Range { key: self.key.clone(), ..ops::Range::default() });
        Ok(txn_if_created_at(&self.key, 0, vec![self.put_step()], vec![get]))
    }
}

impl Etcd {
    /// Proposes `op`, which creates the key of a call, on behalf of the caller.
    pub(crate) fn propose_recipe_key(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        key: &[u8],
        op: Op,
    ) -> Result<(), Rejection> {
        let payload = write::encode(op)?;
        self.last_pending_key_id = self.last_pending_key_id.wrapping_add(1);
        let token = TOKEN_RECIPE_KEY | u64::from(self.last_pending_key_id);
        cx.write_for_door::<Session>(&kv_write(cx.user), token, |out| out.extend_from_slice(&payload));
        self.pending_keys
            .insert(self.last_pending_key_id, PendingKey { conn: cx.conn, stream, user: cx.user, key: key.to_vec() });
        Ok(())
    }
}

impl OrphanedKey {
    pub fn remove(self, cx: &mut Cx<'_>) {
        let delete = Step::Delete(Delete { key: self.key.clone(), ..Delete::default() });
        let payload = txn_if_created_at(&self.key, self.create_revision, vec![delete], Vec::new()).encode();
        // Route the outcome to the door, because during a move the write must be forwarded even if the connection has closed.
        cx.write_for_door::<Session>(&kv_write(self.user), TOKEN_IGNORED, |out| out.extend_from_slice(&payload));
    }
}

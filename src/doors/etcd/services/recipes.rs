//! The Lock and Election services.
//!
//! Each contender creates a key under the name, attached to its lease, and waits until the next older key is deleted. The oldest
//! key holds the lock or leads. If a waiting client cancels or disconnects, its key is deleted.

use quorate_base::planted::{self, Bug};
use quorate_door::{Cx, Level};
use quorate_realms::kv::ops::{self, Delete, Found, Grant, Op, Put, Record, Step, reply_flag};
use quorate_realms::reply::{Reply, Status};
use quorate_wire::protobuf::{fields, put_bytes, put_message, put_number};

use crate::codec::calls::Method;
use crate::codec::grpc::{Refusal, code, refusal};
use crate::codec::range::{check_key, check_parsed};
use crate::codec::records::{Header, put_record};
use crate::codec::write;
use crate::realm::{ENTERED, IGNORED, kv_write, malformed, propose};
use crate::state::call::Phase;
use crate::state::lane::Etcd;
use crate::state::recipe::{Entry, LeaderScan, Recipe, Stage, guarded, prefix_range, read_contenders};
use crate::state::session::Session;

/// The TTL of the lease that the door grants when the client supplies none.
const LOCK_TTL_S: u64 = 60;

/// A parsed `LeaderKey`.
#[derive(Debug, Default)]
struct Leader {
    name: Vec<u8>,
    key: Vec<u8>,
    created: u64,
    lease: u64,
}

fn leader(message: &[u8]) -> Result<Leader, Refusal> {
    let held = fields(message).find(|(number, _)| *number == 1);
    let held = held.ok_or(refusal(code::UNKNOWN, "\"leader\" field must be provided"))?.1.bytes();
    let mut leader = Leader::default();
    let mut all = fields(held);
    for (number, value) in &mut all {
        match number {
            1 => leader.name = value.bytes().to_vec(),
            2 => leader.key = value.bytes().to_vec(),
            3 => leader.created = value.number(),
            4 => leader.lease = value.number(),
            _ => {}
        }
    }
    check_parsed(&all)?;
    check_key(&leader.key)?;
    Ok(leader)
}

fn parse(method: Method, message: &[u8]) -> Recipe {
    let mut recipe = Recipe::default();
    for (number, value) in fields(message) {
        match number {
            1 => recipe.name = value.bytes().to_vec(),
            2 => recipe.lease = value.number(),
            3 if method == Method::Campaign => recipe.value = value.bytes().to_vec(),
            _ => {}
        }
    }
    recipe
}

/// The first write of a call other than `Leader` and `Observe`.
pub(super) fn first_write(method: Method, message: &[u8]) -> Result<Op, Refusal> {
    let mut recipe = parse(method, message);
    Ok(match method {
        Method::Unlock => {
            check_key(&recipe.name)?;
            Op::Delete(Delete { key: recipe.name, ..Delete::default() })
        }
        Method::Resign => {
            let Leader { key, created, .. } = leader(message)?;
            let delete = Step::Delete(Delete { key: key.clone(), ..Delete::default() });
            guarded(&key, created, vec![delete], Vec::new())
        }
        Method::Proclaim => {
            let Leader { key, created, lease, .. } = leader(message)?;
            let value = fields(message).find(|(number, _)| *number == 2).map_or(&[][..], |(_, v)| v.bytes());
            let put = Step::Put(Put { key: key.clone(), value: value.to_vec(), lease, flags: 0 });
            guarded(&key, created, vec![put], Vec::new())
        }
        _ if recipe.lease == 0 => Op::Grant(Grant { lease: 0, ttl_s: LOCK_TTL_S }),
        _ => recipe.enter()?,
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
    ) -> Result<Phase, Refusal> {
        let mut recipe = parse(method, message);
        match method {
            Method::Unlock | Method::Resign | Method::Proclaim => {
                propose(cx, u64::from(stream), first_write(method, message)?)?;
                return Ok(Phase::Pending);
            }
            Method::Leader | Method::Observe => {
                recipe.stage = Stage::Reading;
                read_contenders(cx, stream, &recipe, Level::Linearizable, None);
            }
            _ if recipe.lease == 0 => propose(cx, u64::from(stream), first_write(method, message)?)?,
            _ => {
                let op = recipe.enter()?;
                door.enter(cx, stream, &recipe.key, op)?;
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
    ) -> Result<(), Refusal> {
        if recipe.stage == Stage::Granting {
            // The lease determines the key, so the call starts again as if the client had named that lease.
            let Some(method) = self.conn().server.call(stream).map(|call| call.method) else { return Ok(()) };
            let mut message = Vec::new();
            put_bytes(&mut message, 1, &recipe.name);
            put_number(&mut message, 2, u64::from_le_bytes(*reply.body.first_chunk().ok_or(malformed())?));
            put_bytes(&mut message, 3, &recipe.value);
            return self.check_and_execute(door, cx, stream, method, &message);
        }
        let mut inner = reply.body;
        let found = Reply::take(&mut inner).filter(|step| step.status == Status::Ok);
        if reply.flags & reply_flag::SUCCEEDED != 0 {
            (recipe.created, recipe.is_creator) = (reply.revision, true);
        } else if let Some(held) = found.and_then(|step| Found::open(step.body)?.first()) {
            recipe.created = held.create;
            let campaigns =
                self.conn().server.call(stream).is_some_and(|call| call.method == Method::Campaign);
            if campaigns && held.value != recipe.value {
                // The candidate campaigns again, with another value.
                propose(cx, IGNORED, guarded(&recipe.key, held.create, vec![recipe.put()], Vec::new()))?;
            }
        }
        recipe.stage = Stage::Reading;
        read_contenders(cx, stream, &recipe, Level::Linearizable, None);
        self.store_recipe(stream, recipe);
        Ok(())
    }

    pub(crate) fn store_recipe(&mut self, stream: u32, recipe: Box<Recipe>) {
        if let Some(call) = self.conn().server.call(stream) {
            call.phase = Phase::Recipe(recipe);
        }
    }

    /// Handles one page of the keys under the name.
    pub(crate) fn on_recipe_found(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut recipe: Box<Recipe>,
        reply: &Reply<'_>,
    ) -> Result<(), Refusal> {
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        let method = call.method;
        let found = Found::open(reply.body)
            .ok_or(refusal(code::INTERNAL, "the state machine returned a malformed range"))?;
        if matches!(method, Method::Leader | Method::Observe) {
            return self.on_leader(door, cx, stream, recipe, reply, &found);
        }
        for record in Record::all(found.bytes) {
            recipe.is_there |= record.create == recipe.created && record.key == recipe.key;
            let is_newest = recipe.older.as_ref().is_none_or(|(create, _)| record.create > *create);
            if record.create < recipe.created && is_newest {
                recipe.older = Some((record.create, record.key.to_vec()));
            }
        }
        if reply.flags & reply_flag::PARTIAL != 0 {
            read_contenders(cx, stream, &recipe, Level::Local, Some(found.next));
            self.store_recipe(stream, recipe);
            return Ok(());
        }
        if std::mem::take(&mut recipe.watch) != 0 {
            self.end_watches(door, stream);
        }
        if !std::mem::take(&mut recipe.is_there) {
            return Err(refusal(code::UNKNOWN, "mutex: session is expired"));
        }
        if let Some((_, key)) = recipe.older.take().filter(|_| !planted::is(Bug::LockPastOthers)) {
            recipe.watch = self.watch_for(door, cx, stream, (&key, &[]), reply.revision);
            return self.wait_for_watch(stream, recipe);
        }
        let header = Header::of(cx.standing());
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            if method == Method::Lock {
                return put_bytes(out, 2, &recipe.key);
            }
            put_message(out, 2, |out| {
                put_bytes(out, 1, &recipe.name);
                put_bytes(out, 2, &recipe.key);
                put_number(out, 3, recipe.created);
                put_number(out, 4, recipe.lease);
            });
        });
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
        found: &Found<'_>,
    ) -> Result<(), Refusal> {
        let observes = self.conn().server.call(stream).is_some_and(|call| call.method == Method::Observe);
        let scan = recipe
            .leader_scan
            .take()
            .unwrap_or(LeaderScan { revision: reply.revision, ..LeaderScan::default() });
        let oldest =
            Record::all(&scan.oldest).chain(Record::all(found.bytes)).min_by_key(|record| record.create);
        if reply.flags & reply_flag::PARTIAL != 0 {
            let mut encoded = Vec::new();
            oldest.inspect(|record| record.write(true, &mut encoded));
            recipe.leader_scan = Some(LeaderScan { oldest: encoded, ..scan });
            read_contenders(cx, stream, &recipe, Level::Local, Some(found.next));
            self.store_recipe(stream, recipe);
            return Ok(());
        }
        let header = Header::of(cx.standing());
        if !observes {
            let oldest = oldest.ok_or(refusal(code::UNKNOWN, "election: no leader"))?;
            self.respond(cx, stream, |out| {
                header.put(out, reply.revision);
                put_record(out, 2, &oldest);
            });
            return Ok(());
        }
        if let Some(oldest) =
            oldest.filter(|oldest| (oldest.key, oldest.modified) != (&recipe.last_sent.0, recipe.last_sent.1))
        {
            recipe.last_sent = (oldest.key.to_vec(), oldest.modified);
            self.send_message(cx, stream, |out| {
                header.put(out, reply.revision);
                put_record(out, 2, &oldest);
            });
        }
        if recipe.watch == 0 {
            let (key, end) = prefix_range(&recipe.name);
            recipe.watch = self.watch_for(door, cx, stream, (&key, &end), scan.revision);
        }
        self.wait_for_watch(stream, recipe)?;
        if scan.is_stale {
            self.wake_recipe(cx, stream);
        }
        Ok(())
    }

    /// Parks a call until its watch fires. A call that could not open its watch fails, which removes its key.
    fn wait_for_watch(&mut self, stream: u32, mut recipe: Box<Recipe>) -> Result<(), Refusal> {
        let has_watch = recipe.watch != 0;
        recipe.stage = Stage::Waiting;
        self.store_recipe(stream, recipe);
        has_watch
            .then_some(())
            .ok_or(refusal(code::RESOURCE_EXHAUSTED, "too many watches: see the server's limits"))
    }
}

impl Recipe {
    /// Returns the write that creates the caller's key, unless the key for this lease already exists.
    fn enter(&mut self) -> Result<Op, Refusal> {
        self.key = [&self.name[..], format!("/{:x}", self.lease).as_bytes()].concat();
        self.stage = Stage::Entering;
        check_key(&self.key)?;
        let get = Step::Range(ops::Range { key: self.key.clone(), ..ops::Range::default() });
        Ok(guarded(&self.key, 0, vec![self.put()], vec![get]))
    }
}

impl Etcd {
    /// Proposes `op`, which creates the key of a call, on behalf of the caller.
    pub(crate) fn enter(&mut self, cx: &mut Cx<'_>, stream: u32, key: &[u8], op: Op) -> Result<(), Refusal> {
        let payload = write::encode(op)?;
        self.entered = self.entered.wrapping_add(1);
        let token = ENTERED | u64::from(self.entered);
        cx.write_for_door::<Session>(&kv_write(cx.user), token, |out| out.extend_from_slice(&payload));
        self.entries.insert(self.entered, Entry { conn: cx.conn, stream, user: cx.user, key: key.to_vec() });
        Ok(())
    }
}

//! The Lock and Election services.
//!
//! Each contender creates a key under the name, attached to its lease, and waits until the next older key is deleted. The oldest
//! key holds the lock or leads. If a waiting client cancels or disconnects, its key is deleted.

use quorate_base::planted::{self, Bug};
use quorate_door::{Cx, Level, Outcome};
use quorate_realms::kv::ops::{
    self, Bounds, Compare, Delete, Found, Grant, Must, Node, Op, Put, Record, Step, Target, Txn, flag,
    reply_flag,
};
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;
use quorate_wire::protobuf::{fields, put_bytes, put_message, put_number};

use super::Etcd;
use super::ask::{UNHEARD, propose};
use super::calls::Method;
use super::entries::Leftover;
use super::grpc::{Refusal, code, refusal};
use super::range::{check_key, sound};
use super::records::{Header, put_record};
use super::session::{Call, Doing, Session};

/// The TTL of the lease that the door grants when the client supplies none.
const LOCK_TTL_S: u64 = 60;

/// The state of a lock or election call.
#[derive(Debug, Default)]
pub struct Recipe {
    name: Vec<u8>,
    lease: u64,
    value: Vec<u8>,
    /// The caller's key, and its create revision once it is known.
    key: Vec<u8>,
    created: u64,
    /// Whether this call created the key, and so must delete it on failure.
    is_creator: bool,
    stage: Stage,
    /// The number of the internal watch, or 0 if there is none.
    watch: u64,
    /// The newest key older than the caller's that the current scan has found. `is_there` is set when it finds the caller's key.
    older: Option<(u64, Vec<u8>)>,
    is_there: bool,
    /// The leader's key and mod revision that were last sent to an observer.
    told: (Vec<u8>, u64),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Granting,
    Entering,
    Looking,
    Waiting,
}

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
    sound(&all)?;
    check_key(&leader.key)?;
    Ok(leader)
}

/// A transaction that tests whether the key has the create revision `created`. 0 tests that the key is absent.
pub(super) fn guarded(key: &[u8], created: u64, then: Vec<Step>, otherwise: Vec<Step>) -> Op {
    let (must_be, target) = (Must::Equal, Target::Create(created));
    let compares = vec![Compare { key: key.to_vec(), end: Vec::new(), must_be, target }];
    Op::Txn(Txn { nodes: vec![Node { compares, then, otherwise }] })
}

/// The range of all keys under a name.
fn span(name: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([name, b"/"].concat(), [name, b"0"].concat())
}

impl Session {
    pub(super) fn ask_recipe(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) -> Result<Doing, Refusal> {
        let mut recipe = Recipe::default();
        for (number, value) in fields(message) {
            match number {
                1 => recipe.name = value.bytes().to_vec(),
                2 => recipe.lease = value.number(),
                3 if method == Method::Campaign => recipe.value = value.bytes().to_vec(),
                _ => {}
            }
        }
        match method {
            Method::Unlock => {
                let key = recipe.name;
                check_key(&key)?;
                propose(cx, u64::from(stream), Op::Delete(Delete { key, ..Delete::default() }))?;
                return Ok(Doing::Asked);
            }
            Method::Resign => {
                let Leader { key, created, .. } = leader(message)?;
                let delete = Step::Delete(Delete { key: key.clone(), ..Delete::default() });
                propose(cx, u64::from(stream), guarded(&key, created, vec![delete], Vec::new()))?;
                return Ok(Doing::Asked);
            }
            Method::Proclaim => {
                let Leader { key, created, lease, .. } = leader(message)?;
                let value =
                    fields(message).find(|(number, _)| *number == 2).map_or(&[][..], |(_, v)| v.bytes());
                let put = Step::Put(Put { key: key.clone(), value: value.to_vec(), lease, flags: 0 });
                propose(cx, u64::from(stream), guarded(&key, created, vec![put], Vec::new()))?;
                return Ok(Doing::Asked);
            }
            Method::Leader | Method::Observe => {
                recipe.stage = Stage::Looking;
                look(cx, stream, &recipe, Level::Linearizable, None);
            }
            _ if recipe.lease == 0 => {
                propose(cx, u64::from(stream), Op::Grant(Grant { lease: 0, ttl_s: LOCK_TTL_S }))?;
            }
            _ => recipe.enter(door, cx, stream)?,
        }
        Ok(Doing::Recipe(Box::new(recipe)))
    }

    /// Continues a call after its lease was granted or its key was written.
    pub(super) fn on_recipe_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut recipe: Box<Recipe>,
        reply: &Reply<'_>,
    ) -> Result<(), Refusal> {
        if recipe.stage == Stage::Granting {
            recipe.lease = reply.body.first_chunk::<8>().map_or(0, |lease| u64::from_le_bytes(*lease));
            recipe.enter(door, cx, stream)?;
            self.go_on_with(stream, recipe);
            return Ok(());
        }
        let mut inner = reply.body;
        let found = Reply::take(&mut inner).filter(|step| step.status == Status::Ok);
        if reply.flags & reply_flag::SUCCEEDED != 0 {
            (recipe.created, recipe.is_creator) = (reply.revision, true);
        } else if let Some(held) = found.and_then(|step| Found::open(step.body)?.first()) {
            recipe.created = held.create;
            let campaigns =
                self.grpc().server.call(stream).is_some_and(|call| call.method == Method::Campaign);
            if campaigns && held.value != recipe.value {
                // The candidate campaigns again, with another value.
                propose(cx, UNHEARD, guarded(&recipe.key, held.create, vec![recipe.put()], Vec::new()))?;
            }
        }
        recipe.stage = Stage::Looking;
        look(cx, stream, &recipe, Level::Linearizable, None);
        self.go_on_with(stream, recipe);
        Ok(())
    }

    /// Passes the outcome of a key's write to its call. Returns false if the call has already ended.
    pub(super) fn on_entered(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        outcome: Outcome<'_>,
    ) -> bool {
        let call = self.grpc().server.call(stream);
        let waits = call.is_some_and(|call| matches!(&call.doing, Doing::Recipe(recipe) if recipe.waits()));
        if waits {
            self.on_outcome(door, cx, u64::from(stream), outcome);
        }
        waits
    }

    pub(super) fn go_on_with(&mut self, stream: u32, recipe: Box<Recipe>) {
        if let Some(call) = self.grpc().server.call(stream) {
            call.doing = Doing::Recipe(recipe);
        }
    }

    /// Handles one page of the keys under the name.
    pub(super) fn on_recipe_found(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut recipe: Box<Recipe>,
        reply: &Reply<'_>,
    ) -> Result<(), Refusal> {
        let Some(call) = self.grpc().server.call(stream) else { return Ok(()) };
        let method = call.method;
        let found = Found::open(reply.body)
            .ok_or(refusal(code::INTERNAL, "the state machine returned a malformed range"))?;
        if matches!(method, Method::Leader | Method::Observe) {
            return self.on_leader(door, cx, stream, recipe, reply, found.bytes);
        }
        for record in Record::all(found.bytes) {
            recipe.is_there |= record.create == recipe.created && record.key == recipe.key;
            let is_newest = recipe.older.as_ref().is_none_or(|(create, _)| record.create > *create);
            if record.create < recipe.created && is_newest {
                recipe.older = Some((record.create, record.key.to_vec()));
            }
        }
        if reply.flags & reply_flag::PARTIAL != 0 {
            look(cx, stream, &recipe, Level::Local, Some(found.next));
            self.go_on_with(stream, recipe);
            return Ok(());
        }
        if std::mem::take(&mut recipe.watch) != 0 {
            self.end_watches(door, stream);
        }
        if !std::mem::take(&mut recipe.is_there) {
            return Err(refusal(code::UNKNOWN, "mutex: session is expired"));
        }
        if let Some((_, key)) = recipe.older.take().filter(|_| !planted::is(Bug::LockPastOthers)) {
            recipe.stage = Stage::Waiting;
            recipe.watch = self.watch_for(door, cx, stream, (&key, &[]), reply.revision);
            self.go_on_with(stream, recipe);
            return Ok(());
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
        records: &[u8],
    ) -> Result<(), Refusal> {
        let observes = self.grpc().server.call(stream).is_some_and(|call| call.method == Method::Observe);
        let oldest = Record::all(records).min_by_key(|record| record.create);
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
            oldest.filter(|oldest| (oldest.key, oldest.modified) != (&recipe.told.0, recipe.told.1))
        {
            recipe.told = (oldest.key.to_vec(), oldest.modified);
            self.say(cx, stream, |out| {
                header.put(out, reply.revision);
                put_record(out, 2, &oldest);
            });
        }
        if recipe.watch == 0 {
            let (key, end) = span(&recipe.name);
            recipe.watch = self.watch_for(door, cx, stream, (&key, &end), reply.revision);
        }
        recipe.stage = Stage::Waiting;
        self.go_on_with(stream, recipe);
        Ok(())
    }

    /// Handles the end of the internal watch, for example after a compaction. The call rescans and opens a new watch.
    pub(super) fn on_recipe_unwatched(&mut self, cx: &mut Cx<'_>, stream: u32) {
        if let Some(call) = self.grpc().server.call(stream)
            && let Doing::Recipe(recipe) = &mut call.doing
        {
            recipe.watch = 0;
        }
        self.wake_recipe(cx, stream);
    }

    /// Rescans the keys after a watched key has changed.
    pub(super) fn wake_recipe(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.grpc().server.call(stream) else { return };
        cx.user = call.user;
        if let Doing::Recipe(recipe) = &mut call.doing
            && recipe.stage == Stage::Waiting
        {
            recipe.stage = Stage::Looking;
            look(cx, stream, recipe, Level::Local, None);
        }
    }
}

impl Recipe {
    /// Creates the caller's key, unless the key for this lease already exists.
    fn enter(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) -> Result<(), Refusal> {
        self.key = [&self.name[..], format!("/{:x}", self.lease).as_bytes()].concat();
        self.stage = Stage::Entering;
        check_key(&self.key)?;
        let get = Step::Range(ops::Range { key: self.key.clone(), ..ops::Range::default() });
        door.enter(cx, stream, &self.key, guarded(&self.key, 0, vec![self.put()], vec![get]))
    }

    fn put(&self) -> Step {
        Step::Put(Put { key: self.key.clone(), value: self.value.clone(), lease: self.lease, flags: 0 })
    }

    /// Whether the write of the caller's key is pending.
    fn waits(&self) -> bool {
        self.stage == Stage::Entering
    }
}

/// Reads the keys under the name that are no newer than the caller's. After a watch event a local read suffices, because the
/// local state produced the event.
fn look(cx: &mut Cx<'_>, stream: u32, recipe: &Recipe, level: Level, from: Option<&[u8]>) {
    let (key, end) = span(&recipe.name);
    let flags = if recipe.created > 0 { flag::KEYS_ONLY } else { 0 };
    let bounds = Bounds { max_create: recipe.created, flags, ..Bounds::default() };
    cx.read(RealmId::Kv, level, u64::from(stream), |out| {
        ops::write_range(out, from.unwrap_or(&key), &end, &bounds);
    });
}

/// The key to delete if this call ends without success.
pub fn left_behind(call: &Call) -> Option<Leftover> {
    match &call.doing {
        Doing::Recipe(recipe) if planted::is(Bug::CleanUpAsServer) && !recipe.key.is_empty() => {
            Some(Leftover { key: recipe.key.clone(), created: recipe.created, user: call.user })
        }
        Doing::Recipe(recipe) if recipe.is_creator => {
            Some(Leftover { key: recipe.key.clone(), created: recipe.created, user: call.user })
        }
        _ => None,
    }
}

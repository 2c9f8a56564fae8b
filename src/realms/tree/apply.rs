//! Executes commands: parses the payload, updates the tree, and writes the reply and the changes.

use quorate_base::planted::{self, Bug};
use quorate_base::{Nanos, Origin};
use quorate_state::{Command, Envelope};

use super::acl::{self, Ids, perm};
use super::changes::{Change as Event, Lists};
use super::jute::{Malformed, Reader, Stat, Write};
use super::keeper::{self, Pruning};
use super::node::{Head, Kind};
use super::ops::{Change, SetAcl, SetData, Versioned, code, kind, op, op_of};
use super::run::{Run, Task};
use super::session::Session;
use super::store::{OPEN_ACL, table};
use super::{Settings, Tree, paths, quota, work};
use crate::{Effects, Flow, Stamp};

/// Scanning this many bytes of an ACL counts as one record's work. An `ip` entry has about twenty bytes.
pub(super) const ACL_BYTES_PER_VISIT: usize = 64;

/// The key of the secret for session passwords in `table::META`.
const SECRET: &[u8; 6] = b"secret";

/// Buffers that keep their capacity from command to command.
#[derive(Default)]
pub struct Scratch {
    /// Keys of nodes that will be looked up next.
    pub ahead: Vec<Vec<u8>>,
    pub path: Vec<u8>,
    pub list: Vec<u8>,
    /// The long ACLs already written to the command's changes.
    pub lists: Lists,
}

/// The caller and the time of a command.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub ids: Ids<'a>,
    pub session: u64,
    pub zxid: u64,
    pub wall_ms: u64,
    pub ticks: Nanos,
    /// The feature level in force.
    pub level: u16,
}

/// The result of a successful operation.
pub enum Done {
    /// The new znode's path is in `Scratch::path`.
    Created {
        stat: Stat,
    },
    Stat(Stat),
    Nothing,
}

pub type Outcome = Result<Done, i32>;

impl<'a> Request<'a> {
    /// Splits a client's command into its context and its request record.
    pub fn of(at: &Stamp, command: &Command<'a>, zxid: u64) -> Option<(Request<'a>, &'a [u8])> {
        let (ids, record) = Ids::take(command.payload)?;
        let session = command.envelope.session;
        Some((Request { ids, session, zxid, wall_ms: at.wall_ms, ticks: at.ticks, level: at.level }, record))
    }
}

impl Tree {
    pub fn execute(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow {
        self.store.begin_turn();
        let mut run = match self.run.take() {
            Some(run) => run,
            None => self.start(at, command, effects),
        };
        if !self.go_on(at, command, &mut run.task, effects) {
            self.run = Some(run);
            return Flow::Again;
        }
        let Run { reply, changes, counted, .. } = run;
        if !effects.is_wanted() {
            effects.reply.truncate(reply);
        }
        match counted && effects.changes.len() > changes + 8 {
            true => effects.changes[changes..changes + 8].copy_from_slice(&self.zxid.to_be_bytes()),
            false if effects.changes.len() == changes + 8 => effects.changes.truncate(changes),
            false => {}
        }
        Flow::Done
    }

    /// Does the quick part of a command, and leaves any lengthy work as the run's task.
    fn start(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Run {
        let (reply, changes) = (effects.reply.len(), effects.changes.len());
        self.scratch.lists.begin(changes);
        effects.changes.extend_from_slice(&[0; 8]);
        let envelope = &command.envelope;
        let counted = match envelope.kind {
            kind::ATTACH_SESSION => self.attach_session(at, command, effects),
            kind::OPEN_SESSION => self.count(|tree| tree.open_session(at, command, effects)),
            kind::RAISE_SESSION => self.count(|tree| tree.raise_session(at, command, effects)),
            kind::CLOSE_SESSION => self.count(|tree| {
                tree.end_session(envelope.session);
                tree.reply(code::OK, effects);
            }),
            kind::EXPIRE_SESSION => self.count(|tree| {
                tree.ending = tree.ending.saturating_sub(1);
                if let Ok(id) = command.payload.try_into().map(u64::from_be_bytes)
                    && tree.has_run_out(id, at.ticks)
                {
                    tree.end_session(id);
                }
            }),
            kind::REAP => self.count(|tree| tree.reap(at, command.payload, effects)),
            kind::CONFIG => self.count(|tree| tree.configure(at, command.payload, effects)),
            kind::SETTINGS => {
                if let &[byte] = command.payload {
                    self.settings = Settings::from_byte(byte);
                }
                false
            }
            kind::SECRET => {
                self.set_secret(command.payload, effects);
                false
            }
            kind::ANNOUNCE => {
                self.announce(envelope.origin.node(), command.payload);
                false
            }
            _ => self.client_command(at, command, effects),
        };
        Run { reply, changes, counted, task: std::mem::take(&mut self.task) }
    }

    /// Gives the command the next zxid.
    fn count(&mut self, run: impl FnOnce(&mut Tree)) -> bool {
        self.zxid += 1;
        run(self);
        true
    }

    /// Writes a reply header with the current zxid and an error code.
    fn reply(&self, err: i32, effects: &mut Effects) {
        effects.reply.put_i64(self.zxid as i64);
        effects.reply.put_i32(err);
    }

    fn client_command(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> bool {
        let envelope = &command.envelope;
        let parsed =
            Request::of(at, command, self.zxid + 1).ok_or(Malformed::Short).and_then(|(request, record)| {
                let change = match op_of(envelope.kind) {
                    op::MULTI | op::RECONFIG => None,
                    code => {
                        Some(Change::read(code, &mut Reader::new(record))?.ok_or(Malformed::Multi(code))?)
                    }
                };
                Ok((request, record, change))
            });
        let Ok((request, record, change)) = parsed else {
            // The door rejects malformed records. If one gets here anyway, it changes nothing and takes no zxid.
            self.reply(code::MARSHALLING_ERROR, effects);
            return false;
        };
        self.zxid += 1;
        if let Err(err) = self.may_write(envelope) {
            self.reply(err, effects);
            return true;
        }
        match change {
            // The door submits `reconfig` as a command only if it is disabled.
            None if i32::from(envelope.kind) == op::RECONFIG => self.reply(code::RECONFIG_DISABLED, effects),
            None => self.multi(record, effects),
            Some(change) => {
                let mut pruning = Pruning::default();
                if !self.change_alone(&request, op_of(envelope.kind), &change, &mut pruning, effects) {
                    self.task = Task::Prune(pruning);
                }
            }
        }
        true
    }

    /// Applies a change that is not part of a multi, and writes its reply. Returns false if it needs another turn.
    #[inline]
    pub(super) fn change_alone(
        &mut self,
        request: &Request<'_>,
        code: i32,
        change: &Change<'_>,
        pruning: &mut Pruning,
        effects: &mut Effects,
    ) -> bool {
        match self.change(request, change, pruning, &mut effects.changes) {
            None => return false,
            // Only the client's own node needs the reply.
            Some(Ok(_)) if !effects.is_wanted() => {}
            Some(Ok(done)) => {
                self.reply(code::OK, effects);
                self.write_done(code, &done, &mut effects.reply);
            }
            Some(Err(err)) => {
                self.reply(err, effects);
                if err == code::NO_AUTH {
                    acl::note(change.path().unwrap_or_default(), &mut effects.reply);
                }
            }
        }
        true
    }

    /// Rejects a command for lack of disk space. Like every other write, it takes a zxid.
    pub(super) fn refuse_client(&mut self, envelope: &Envelope, effects: &mut Effects) {
        self.zxid += 1;
        if effects.is_wanted() {
            self.reply(self.may_write(envelope).err().unwrap_or(code::SYSTEM_ERROR), effects);
        }
    }

    /// Checks that the session exists and belongs to the edge that sent the command. Local sessions have id 0 and always pass.
    fn may_write(&self, envelope: &Envelope) -> Result<(), i32> {
        match self.sessions.find(envelope.session) {
            _ if planted::is(Bug::WriteAfterMove) || envelope.session == 0 => Ok(()),
            None => Err(code::SESSION_EXPIRED),
            Some(session) if session.owner != envelope.origin => Err(code::SESSION_MOVED),
            Some(_) => Ok(()),
        }
    }

    /// Writes the body of a successful reply to the operation `code`.
    pub fn write_done(&self, code: i32, done: &Done, out: &mut Vec<u8>) {
        match done {
            Done::Created { stat } => {
                out.put_bytes(&self.scratch.path);
                if !matches!(code, op::CREATE | op::CREATE_IF_NOT_EXISTS) {
                    stat.write(out);
                }
            }
            Done::Stat(stat) => stat.write(out),
            Done::Nothing => {}
        }
    }

    /// Applies one change, alone or as part of a multi. An error leaves the tree unchanged. Only the deletion of a subtree may
    /// return `None`: call it again in the next turn, with the same `pruning`.
    pub fn change(
        &mut self,
        request: &Request<'_>,
        change: &Change<'_>,
        pruning: &mut Pruning,
        events: &mut Vec<u8>,
    ) -> Option<Outcome> {
        Some(match change {
            Change::Create(create) => self.create(request, create, events),
            Change::Delete(delete) => self.delete(request, delete, events),
            Change::SetData(set) => self.set_data(request, set, events),
            Change::SetAcl(set) => self.set_acl(request, set),
            Change::Check(check) => self.check(request, check),
            Change::CheckAbsent(check) => keeper::absent(self.check(request, check)).map(|()| Done::Nothing),
            Change::CheckStat(check, stat) => self.check_stat(request, check, stat),
            Change::TryDelete(delete) => {
                keeper::tried(self.delete(request, delete, events)).map(|()| Done::Nothing)
            }
            Change::DeleteTree(path, limit) => {
                let outcome =
                    self.prune(request, path.unwrap_or_default(), *limit, pruning, events).transpose()?;
                *pruning = Pruning::default();
                outcome
            }
        })
    }

    pub fn allow(&self, list: u32, perms: i32, ids: Ids<'_>) -> Result<(), i32> {
        if list == OPEN_ACL {
            return Ok(());
        }
        let list = self.store.acl_list(list);
        self.store.spend(list.len() / ACL_BYTES_PER_VISIT);
        self.store.work.add(work::of_parsing(list));
        match acl::allows(list, perms, ids) {
            true => Ok(()),
            false => Err(code::NO_AUTH),
        }
    }

    /// The metadata of the znode at `path`, or `NO_NODE`.
    pub fn head(&self, path: &[u8]) -> Result<Head, i32> {
        self.store.node(path).map(|node| node.head()).ok_or(code::NO_NODE)
    }

    /// Runs the checks of a delete up to that of its permission. Returns the path and the parent.
    #[inline]
    pub(super) fn may_delete<'a>(
        &self,
        request: &Request<'_>,
        delete: &Versioned<'a>,
    ) -> Result<(&'a [u8], Head), i32> {
        let path = delete.path.ok_or(code::MARSHALLING_ERROR)?;
        if !path.contains(&b'/') || path.contains(&0) || paths::is_special(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        let parent = self.head(paths::split(path).0)?;
        self.allow(parent.acl, perm::DELETE, request.ids)?;
        Ok((path, parent))
    }

    fn delete(&mut self, request: &Request<'_>, delete: &Versioned<'_>, events: &mut Vec<u8>) -> Outcome {
        let (path, parent) = self.may_delete(request, delete)?;
        let node = self.head(path)?;
        expect_version(node.version, delete.version)?;
        if node.children > 0 {
            return Err(code::NOT_EMPTY);
        }
        self.unlink(path, &node, parent, request.zxid, events);
        Ok(Done::Nothing)
    }

    /// Removes a childless znode and records the event.
    pub(super) fn unlink(
        &mut self,
        path: &[u8],
        node: &Head,
        mut parent: Head,
        zxid: u64,
        events: &mut Vec<u8>,
    ) {
        let (list, parent_list) = (self.store.acl_list(node.acl), self.store.acl_list(parent.acl));
        Event::Deleted { path, list, parent_list }.write(&mut self.scratch.lists, events);
        let held = self.store.node(path).and_then(|node| node.data()).map_or(0, <[u8]>::len);
        self.store.remove(path);
        parent.children -= 1;
        parent.pzxid = parent.pzxid.max(zxid);
        self.store.put_head(paths::split(path).0, &parent);
        quota::account(&mut self.store, path, -(held as i64), -1);
    }

    fn set_data(&mut self, request: &Request<'_>, set: &SetData<'_>, events: &mut Vec<u8>) -> Outcome {
        let path = set.path.unwrap_or_default();
        if !paths::is_valid(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        let node = self.store.node(path).ok_or(code::NO_NODE)?;
        let (mut head, held) = (node.head(), node.data().map_or(0, <[u8]>::len) as i64);
        self.allow(head.acl, perm::WRITE, request.ids)?;
        let more = set.data.map_or(0, <[u8]>::len) as i64 - held;
        if self.settings.enforce_quota {
            quota::check(&self.store, path, more, 0)?;
        }
        expect_version(head.version, set.version)?;
        head.version = head.version.wrapping_add(1);
        head.mzxid = request.zxid;
        head.mtime = request.wall_ms;
        if let Kind::Ttl { written, .. } = &mut head.kind {
            *written = request.ticks;
        }
        self.store.replace(path, &head, set.data);
        quota::account(&mut self.store, path, more, 0);
        Event::Data { path, list: self.store.acl_list(head.acl) }.write(&mut self.scratch.lists, events);
        Ok(Done::Stat(head.stat(set.data)))
    }

    fn set_acl(&mut self, request: &Request<'_>, set: &SetAcl<'_>) -> Outcome {
        let path = set.path.unwrap_or_default();
        if !paths::is_valid(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        acl::fix_up(set.acl, request.ids, request.level, &mut self.scratch.list)?;
        let mut head = self.head(path)?;
        self.allow(head.acl, perm::ADMIN, request.ids)?;
        expect_version(head.aversion, set.version)?;
        head.aversion = head.aversion.wrapping_add(1);
        head.acl = self.store.acl_number(&self.scratch.list);
        let data = self.store.node(path).and_then(|node| node.data()).map(<[u8]>::to_vec);
        self.store.put(path, &head, data.as_deref());
        Ok(Done::Stat(head.stat(data.as_deref())))
    }

    pub(super) fn check(&self, request: &Request<'_>, check: &Versioned<'_>) -> Outcome {
        let path = check.path.unwrap_or_default();
        self.store.spend(1);
        if !paths::is_valid(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        let head = self.head(path)?;
        self.allow(head.acl, perm::READ, request.ids)?;
        expect_version(head.version, check.version)?;
        Ok(Done::Nothing)
    }

    /// The secret for session passwords. It is empty until a door has proposed one.
    pub(super) fn secret(&self) -> &[u8] {
        self.store.tables[table::META].get(SECRET).unwrap_or_default()
    }

    fn set_secret(&mut self, proposed: &[u8], effects: &mut Effects) {
        if proposed.len() != 32 {
            return self.reply(code::MARSHALLING_ERROR, effects);
        }
        if self.secret().is_empty() {
            self.store.tables[table::META].put(SECRET, proposed);
        }
        self.reply(code::OK, effects);
        effects.reply.extend_from_slice(self.secret());
    }

    fn open_session(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) {
        let Some(session) = Session::requested(command.payload, command.envelope.origin, at.ticks) else {
            return self.reply(code::MARSHALLING_ERROR, effects);
        };
        let id = self.sessions.next_id(session.owner, at.wall_ms);
        self.sessions.put(&mut self.store.tables[table::SESSIONS], id, session);
        self.reply(code::OK, effects);
        effects.reply.put_i64(id as i64);
        effects.reply.put_i32(session.timeout_ms as i32);
    }

    fn raise_session(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) {
        let id = command.envelope.session;
        let session = Session::requested(command.payload, command.envelope.origin, at.ticks);
        let (Some(session), None) = (session, self.sessions.find(id)) else {
            return self.reply(code::SESSION_EXPIRED, effects);
        };
        self.sessions.put(&mut self.store.tables[table::SESSIONS], id, session);
        self.reply(code::OK, effects);
    }

    /// Moves a session to the command's edge. This changes no znode and takes no zxid.
    fn attach_session(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> bool {
        let mut reader = Reader::new(command.payload);
        let owner = command.envelope.origin;
        let (Ok(id), Some(session)) = (reader.i64(), Session::requested(reader.rest(), owner, at.ticks))
        else {
            self.reply(code::MARSHALLING_ERROR, effects);
            return false;
        };
        let Some(before) = self.sessions.find(id as u64) else {
            self.reply(code::SESSION_EXPIRED, effects);
            return false;
        };
        // The door has verified the password, but only the realm knows which kind of password this session needs.
        if before.has_secret != session.has_secret {
            self.reply(code::AUTH_FAILED, effects);
            return false;
        }
        self.sessions.put(&mut self.store.tables[table::SESSIONS], id as u64, session);
        if before.owner != owner {
            let moved = Event::Moved { session: id as u64, origin: owner.0 };
            moved.write(&mut self.scratch.lists, &mut effects.changes);
        }
        self.reply(code::OK, effects);
        effects.reply.put_i64(id);
        effects.reply.put_i32(session.timeout_ms as i32);
        false
    }

    /// Whether a proposed expiry still applies. A handshake committed since the proposal restarts the session's timeout.
    fn has_run_out(&self, id: u64, ticks: Nanos) -> bool {
        let may_end = |session: Session| session.may_end(ticks);
        planted::is(Bug::ExpireReturned) || self.sessions.find(id).is_some_and(may_end)
    }

    /// Whether a container or TTL znode is due for removal at this cluster time.
    pub fn is_due(&self, path: &[u8], ticks: Nanos) -> bool {
        let Ok(head) = self.head(path) else { return false };
        head.children == 0
            && match head.kind {
                Kind::Container => head.created > 0,
                Kind::Ttl { ms, written } => ticks.since(written) > Nanos(ms.saturating_mul(1_000_000)),
                Kind::Plain | Kind::Ephemeral { .. } => false,
            }
    }

    fn reap(&mut self, at: &Stamp, path: &[u8], effects: &mut Effects) {
        // Check again, because the znode may have gained a child or been written since the proposal.
        let is_idle = |head: Head| head.children == 0 && matches!(head.kind, Kind::Ttl { .. });
        let reaps_written = planted::is(Bug::ReapWritten) && self.head(path).is_ok_and(is_idle);
        if !self.is_due(path, at.ticks) && !reaps_written {
            return;
        }
        let node = self.head(path).expect("a due node exists");
        let parent = self.head(paths::split(path).0).expect("a node has a parent");
        self.unlink(path, &node, parent, self.zxid, &mut effects.changes);
    }

    /// Adds an imported session. No edge owns it until its client reconnects.
    pub fn import_session(&mut self, id: u64, timeout_ms: u32) {
        let session = Session { timeout_ms, owner: Origin::default(), since: Nanos(0), has_secret: false };
        self.sessions.put(&mut self.store.tables[table::SESSIONS], id, session);
    }
}

fn expect_version(current: i32, expected: i32) -> Result<(), i32> {
    match expected == -1 || expected == current {
        true => Ok(()),
        false => Err(code::BAD_VERSION),
    }
}

//! Executes commands: parses the payload, updates the tree, and writes the reply and the changes.

use quorate_api::{ApplyContext, Effects, Meter, Progress, Rate};
use quorate_base::{Nanos, Origin};
use quorate_tables::access::{Access, AlwaysOk};
use quorate_tables::{Command, Envelope};

use super::acl::{self, AuthIds, perm};
use super::changes::{self, ChangeWriter, StoredAcl};
use super::execution::{Execution, Task};
use super::failure::Failure;
use super::jute::{Reader, Stat, Write};
use super::keeper::{self, SubtreeDeletion};
use super::node::{NodeKind, NodeMeta};
use super::ops::{Change, SetAcl, SetData, VersionedPath, code, kind, op, opcode_of};
use super::permissions::Permissions;
use super::session::Session;
use super::store::table;
use super::work::CommandWork;
use super::{Settings, Tree, paths, quota};

/// What one step of a long command costs besides its reads and writes: the decoding, the indexes,
/// the event and the result. A command with one step pays for this with `COMMAND_COST`.
pub(super) const STEP: Rate = Rate::units(quorate_base::work::COMMAND_COST);

/// The key of the secret for session passwords in `table::META`.
const SECRET_KEY: &[u8; 6] = b"secret";

/// Buffers that keep their capacity from command to command.
#[derive(Default)]
pub(super) struct Scratch {
    /// The keys of the znodes that will be looked up next.
    pub prefetch_keys: Vec<Vec<u8>>,
    pub path: Vec<u8>,
    pub acl: Vec<u8>,
    pub changes: ChangeWriter,
}

/// Who sent a command, and the zxid, time and feature level at which it is applied.
pub struct RequestContext<'a> {
    pub permissions: Permissions<'a>,
    pub meter: &'a Meter,
    pub session: u64,
    pub zxid: u64,
    pub wall_ms: u64,
    pub ticks: Nanos,
    /// The current feature level.
    pub level: u16,
    pub limits: quorate_api::WorkLimits,
}

/// The result of a successful operation.
pub enum OpResult {
    /// The `Stat` of a new znode. Its path is in `Scratch::path`.
    Created(Stat),
    Stat(Stat),
    Empty,
}

pub type Outcome = Result<OpResult, i32>;

impl<'a> RequestContext<'a> {
    /// Splits a client's command into its context and its request record.
    pub fn parse(
        ctx: &ApplyContext,
        command: &Command<'a>,
        zxid: u64,
        meter: &'a Meter,
    ) -> Option<(RequestContext<'a>, &'a [u8])> {
        let (ids, record) = AuthIds::take(command.payload)?;
        let session = command.envelope.session;
        Some((
            RequestContext {
                permissions: Permissions::new(ids, meter),
                meter,
                session,
                zxid,
                wall_ms: ctx.wall_ms,
                ticks: ctx.ticks,
                level: ctx.level,
                limits: ctx.limits,
            },
            record,
        ))
    }
}

impl Tree {
    pub fn execute(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        self.store.begin_turn(ctx.level);
        let mut execution = match self.execution.take() {
            Some(execution) => execution,
            None => self.start(ctx, command, effects, meter),
        };
        if !self.run_task(ctx, command, &mut execution.task, effects, meter) {
            self.execution = Some(execution);
            return Progress::Pending;
        }

        let Execution { reply_offset, changes_offset, has_zxid, .. } = execution;
        if !effects.needs_reply() {
            effects.reply.truncate(reply_offset);
        }
        match has_zxid && effects.changes.len() > changes_offset + 8 {
            true => effects.changes[changes_offset..changes_offset + 8]
                .copy_from_slice(&self.zxid.to_be_bytes()),
            false if effects.changes.len() == changes_offset + 8 => {
                effects.changes.truncate(changes_offset)
            }
            false => {}
        }
        Progress::Done
    }

    /// Executes the quick part of a command. Any lengthy work is deferred to the task of the
    /// returned `Execution`.
    fn start(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Execution {
        let reply_offset = effects.reply.len();
        let changes_offset = effects.changes.len();
        self.store.work = CommandWork::new(ctx);
        self.scratch.changes.begin(changes_offset);
        effects.changes.extend_from_slice(&[0; 8]);

        let envelope = &command.envelope;
        // Remember the zxid to see whether the command takes a new one. Some commands, such as a
        // change of the settings, take none.
        let old_zxid = self.zxid;
        match envelope.kind {
            kind::ATTACH_SESSION => {
                if let Err(err) = self.attach_session(ctx, command, effects, meter) {
                    self.write_reply_header(err, effects);
                }
            }
            kind::OPEN_SESSION => self.with_next_zxid().open_session(ctx, command, effects, meter),
            kind::UPGRADE_SESSION => {
                self.with_next_zxid().upgrade_session(ctx, command, effects, meter)
            }
            kind::CLOSE_SESSION => {
                self.with_next_zxid().end_session(envelope.session, meter);
                self.write_reply_header(code::OK, effects);
            }
            kind::EXPIRE_SESSION => {
                self.with_next_zxid().expire_session(ctx, command.payload, meter)
            }
            kind::REAP => self.with_next_zxid().reap(ctx, command.payload, effects, meter),
            kind::CONFIG => {
                self.with_next_zxid().apply_config(ctx, command.payload, effects, meter)
            }
            kind::SETTINGS => {
                if let &[byte] = command.payload {
                    self.settings = Settings::from_byte(byte);
                }
            }
            kind::SECRET => self.set_secret(command.payload, effects, meter),
            kind::ANNOUNCE => self.announce(envelope.origin.node(), command.payload, meter),
            _ => self.apply_client_command(ctx, command, effects, meter),
        }
        Execution {
            reply_offset,
            changes_offset,
            has_zxid: self.zxid != old_zxid,
            task: std::mem::take(&mut self.task),
        }
    }

    /// Assigns the next zxid to the current command.
    fn with_next_zxid(&mut self) -> &mut Tree {
        self.zxid += 1;
        self
    }

    /// Writes a reply header with the current zxid and an error code.
    fn write_reply_header(&self, err: i32, effects: &mut Effects) {
        self.write_response_header(err, &mut effects.reply);
    }

    fn apply_client_command(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) {
        let opcode = opcode_of(command.envelope.kind);
        let parsed_command = RequestContext::parse(ctx, command, self.zxid + 1, meter).and_then(
            |(request, record)| match opcode {
                op::MULTI | op::RECONFIG => Some((request, record, None)),
                _ => Some((
                    request,
                    record,
                    Some(Change::read(opcode, &mut Reader::new(record)).ok()??),
                )),
            },
        );
        let Some((request, record, change)) = parsed_command else {
            // The door rejects malformed records. A malformed record that still reaches the log
            // changes nothing and takes no zxid.
            return self.write_reply_header(code::MARSHALLING_ERROR, effects);
        };
        self.zxid += 1;
        if let Err(err) = self.check_session(&command.envelope) {
            return self.write_reply_header(err, effects);
        }
        match change {
            // The door submits `reconfig` as a command only if reconfiguration is disabled.
            None if opcode == op::RECONFIG => {
                self.write_reply_header(code::RECONFIG_DISABLED, effects)
            }
            None => self.start_multi(record, effects),
            Some(change) => {
                let mut deletion = SubtreeDeletion::default();
                if !self.apply_single(&request, opcode, &change, &mut deletion, effects) {
                    self.task = Task::DeleteSubtree(deletion);
                }
            }
        }
    }

    /// Applies a change that is not part of a multi (a ZooKeeper transaction), and writes its
    /// reply. Returns false if the change needs another turn.
    #[inline]
    pub(super) fn apply_single(
        &mut self,
        request: &RequestContext<'_>,
        opcode: i32,
        change: &Change<'_>,
        deletion: &mut SubtreeDeletion,
        effects: &mut Effects,
    ) -> bool {
        match self.apply_write(request, change, deletion, &mut effects.changes) {
            None => return false,
            // Only the node that the client is connected to needs the reply.
            Some(Ok(_)) if !effects.needs_reply() => {}
            Some(Ok(result)) => {
                self.write_reply_header(code::OK, effects);
                self.write_result(opcode, &result, &mut effects.reply);
            }
            Some(Err(err)) => {
                self.write_reply_header(err, effects);
                if err == code::NO_AUTH {
                    acl::append_denied_path(change.path().unwrap_or_default(), &mut effects.reply);
                }
            }
        }
        true
    }

    /// Rejects a command for lack of disk space. Like every other write, it takes a zxid.
    pub(super) fn reject_client_command(&mut self, envelope: &Envelope, effects: &mut Effects) {
        self.zxid += 1;
        if effects.needs_reply() {
            self.write_reply_header(
                self.check_session(envelope).err().unwrap_or(code::SYSTEM_ERROR),
                effects,
            );
        }
    }

    /// Checks that the session exists and belongs to the edge that sent the command. A local
    /// session, which only its own node knows, is sent as id 0 and always passes.
    fn check_session(&self, envelope: &Envelope) -> Result<(), i32> {
        match self.sessions.get(envelope.session) {
            _ if envelope.session == 0 => Ok(()),
            None => Err(code::SESSION_EXPIRED),
            Some(session) if session.owner != envelope.origin => Err(code::SESSION_MOVED),
            Some(_) => Ok(()),
        }
    }

    /// Writes the body of a successful reply to the operation `opcode`.
    pub fn write_result(&self, opcode: i32, result: &OpResult, out: &mut Vec<u8>) {
        match result {
            OpResult::Created(stat) => {
                out.put_bytes(&self.scratch.path);
                if !matches!(opcode, op::CREATE | op::CREATE_IF_NOT_EXISTS) {
                    stat.write(out);
                }
            }
            OpResult::Stat(stat) => stat.write(out),
            OpResult::Empty => {}
        }
    }

    /// Applies one change, alone or as part of a multi. An error leaves the tree unchanged. Returns
    /// `None` if the deletion of a subtree is unfinished. The caller must then call again in the
    /// next turn, with the same `deletion`.
    pub fn apply_write(
        &mut self,
        request: &RequestContext<'_>,
        change: &Change<'_>,
        deletion: &mut SubtreeDeletion,
        events: &mut Vec<u8>,
    ) -> Option<Outcome> {
        let access = self.store.required(request.meter);
        let permissions = &request.permissions;
        request.meter.charge_each(Rate::PARSE, change.path().map_or(0, <[u8]>::len));

        Some(match change {
            Change::Create(create) => self.create(request, create, events),
            Change::Delete(delete) => self.delete(request, delete, events),
            Change::SetData(set) => self.set_data(request, set, events),
            Change::SetAcl(set) => self.set_acl(request, set),
            Change::Check(check) => self.check(permissions, check, access).map_err(i32::from),
            Change::CheckAbsent(check) => keeper::check_not_exists_result(
                self.check(permissions, check, access).map_err(i32::from),
            )
            .map(|()| OpResult::Empty),
            Change::CheckStat(check, stat) => {
                self.check_stat(permissions, check, stat, access).map_err(i32::from)
            }
            Change::TryDelete(delete) => {
                keeper::try_remove_result(self.delete(request, delete, events))
                    .map(|()| OpResult::Empty)
            }
            Change::DeleteTree(path, limit) => {
                let outcome = self
                    .delete_subtree(request, path.unwrap_or_default(), *limit, deletion, events)
                    .transpose()?;
                *deletion = SubtreeDeletion::default();
                outcome
            }
        })
    }

    /// The metadata of the znode at `path`, or `NO_NODE`.
    pub fn node_meta<A: Access>(
        &self,
        path: &[u8],
        access: A,
    ) -> Result<NodeMeta, Failure<A::Error>> {
        Ok(self.store.meta(path, access).map_err(Failure::Read)?.ok_or(code::NO_NODE)?)
    }

    /// Validates the path of a delete and checks the permission on the parent. Returns the path and
    /// the parent's metadata.
    #[inline]
    pub(super) fn check_delete<'a, A: Access>(
        &self,
        permissions: &Permissions<'_>,
        delete: &VersionedPath<'a>,
        access: A,
    ) -> Result<(&'a [u8], NodeMeta), Failure<A::Error>> {
        let path = delete.path.ok_or(code::MARSHALLING_ERROR)?;
        if !path.contains(&b'/') || path.contains(&0) || paths::is_builtin(path) {
            return Err(code::BAD_ARGUMENTS.into());
        }
        let parent = self.node_meta(paths::split(path).0, access)?;
        permissions.check(&self.store, parent.acl, perm::DELETE)?;
        Ok((path, parent))
    }

    fn delete(
        &mut self,
        request: &RequestContext<'_>,
        delete: &VersionedPath<'_>,
        events: &mut Vec<u8>,
    ) -> Outcome {
        let access = self.store.required(request.meter);
        let (path, parent) = self.check_delete(&request.permissions, delete, access)?;
        let node = self.node_meta(path, access)?;
        expect_version(node.version, delete.version)?;
        if node.children > 0 {
            return Err(code::NOT_EMPTY);
        }
        self.unlink(path, &node, parent, events, request.meter);
        Ok(OpResult::Empty)
    }

    /// Removes a childless znode and records the event.
    pub(super) fn unlink(
        &mut self,
        path: &[u8],
        node: &NodeMeta,
        mut parent: NodeMeta,
        events: &mut Vec<u8>,
        meter: &Meter,
    ) {
        let acls = [node.acl, parent.acl].map(|acl| StoredAcl::read(&self.store, acl, meter));
        self.scratch.changes.deleted(path, acls, events);
        self.store.remove(path, node, meter);

        parent.children -= 1;
        parent.pzxid = parent.pzxid.max(self.zxid);
        self.store.put_meta(paths::split(path).0, &parent, meter);
        quota::update_usage(&mut self.store, path, -i64::from(node.data_len), -1, meter);
    }

    fn set_data(
        &mut self,
        request: &RequestContext<'_>,
        set: &SetData<'_>,
        events: &mut Vec<u8>,
    ) -> Outcome {
        let meter = request.meter;
        let access = self.store.required(meter);
        let path = valid_path(set.path)?;
        let mut meta = self.node_meta(path, access)?;
        request.permissions.check(&self.store, meta.acl, perm::WRITE)?;

        let size_delta = set.data.map_or(0, <[u8]>::len) as i64 - i64::from(meta.data_len);
        if self.settings.enforce_quota {
            quota::check(&mut self.store, path, size_delta, 0, meter)?;
        }
        expect_version(meta.version, set.version)?;

        meta.version = meta.version.wrapping_add(1);
        meta.mzxid = request.zxid;
        meta.mtime = request.wall_ms;
        if let NodeKind::Ttl { written_at, .. } = &mut meta.kind {
            *written_at = request.ticks;
        }
        self.store.replace(path, &mut meta, set.data, meter);
        quota::update_usage(&mut self.store, path, size_delta, 0, meter);

        let acl = StoredAcl::read(&self.store, meta.acl, meter);
        self.scratch.changes.data_changed(path, acl, events);
        Ok(OpResult::Stat(meta.stat()))
    }

    fn set_acl(&mut self, request: &RequestContext<'_>, set: &SetAcl<'_>) -> Outcome {
        let access = self.store.required(request.meter);
        let path = valid_path(set.path)?;
        request.permissions.normalize(set.acl, &mut self.scratch.acl)?;
        let mut meta = self.node_meta(path, access)?;
        request.permissions.check(&self.store, meta.acl, perm::ADMIN)?;
        expect_version(meta.aversion, set.version)?;

        meta.aversion = meta.aversion.wrapping_add(1);
        let old_acl = meta.acl;
        meta.acl = self.store.intern_acl(&self.scratch.acl, request.meter);
        self.store.put_acl(path, &meta, old_acl, request.meter);
        Ok(OpResult::Stat(meta.stat()))
    }

    pub(super) fn check<A: Access>(
        &self,
        permissions: &Permissions<'_>,
        check: &VersionedPath<'_>,
        access: A,
    ) -> Result<OpResult, Failure<A::Error>> {
        let path = valid_path(check.path)?;
        let meta = self.node_meta(path, access)?;
        permissions.check(&self.store, meta.acl, perm::READ)?;
        expect_version(meta.version, check.version)?;
        Ok(OpResult::Empty)
    }

    /// The secret from which session passwords are derived. Empty until a door has proposed a
    /// secret.
    pub(super) fn secret(&self, meter: &Meter) -> &[u8] {
        self.store.tables[table::META].get(SECRET_KEY, meter).unwrap_or_default()
    }

    fn set_secret(&mut self, proposed_secret: &[u8], effects: &mut Effects, meter: &Meter) {
        if proposed_secret.len() != 32 {
            return self.write_reply_header(code::MARSHALLING_ERROR, effects);
        }
        if self.secret(meter).is_empty() {
            self.store.tables[table::META].put(SECRET_KEY, proposed_secret, meter);
        }
        self.write_reply_header(code::OK, effects);
        effects.reply.extend_from_slice(self.secret(meter));
    }

    fn open_session(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) {
        let Some(session) =
            Session::from_request(command.payload, command.envelope.origin, ctx.ticks)
        else {
            return self.write_reply_header(code::MARSHALLING_ERROR, effects);
        };
        let id = self.sessions.next_id(session.owner, ctx.wall_ms);
        self.sessions.put(&mut self.store.tables[table::SESSIONS], id, session, meter);
        self.write_reply_header(code::OK, effects);
        effects.reply.put_i64(id as i64);
        effects.reply.put_i32(session.timeout_ms as i32);
    }

    fn upgrade_session(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) {
        let id = command.envelope.session;
        let session = Session::from_request(command.payload, command.envelope.origin, ctx.ticks);
        let (Some(session), None) = (session, self.sessions.get(id)) else {
            return self.write_reply_header(code::SESSION_EXPIRED, effects);
        };
        self.sessions.put(&mut self.store.tables[table::SESSIONS], id, session, meter);
        self.write_reply_header(code::OK, effects);
    }

    /// Moves a session to the edge that sent the command. This changes no znode and takes no zxid.
    fn attach_session(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<(), i32> {
        let mut reader = Reader::new(command.payload);
        let owner = command.envelope.origin;
        let id = reader.i64()? as u64;
        let session = Session::from_request(reader.rest(), owner, ctx.ticks)
            .ok_or(code::MARSHALLING_ERROR)?;
        let old_session = self.sessions.get(id).ok_or(code::SESSION_EXPIRED)?;
        // The door has verified the password, but only the realm knows which kind of password this
        // session needs.
        if old_session.has_secret != session.has_secret {
            return Err(code::AUTH_FAILED);
        }
        self.sessions.put(&mut self.store.tables[table::SESSIONS], id, session, meter);
        if old_session.owner != owner {
            changes::write_session_moved(id, owner.0, &mut effects.changes);
        }
        self.write_reply_header(code::OK, effects);
        effects.reply.put_i64(id as i64);
        effects.reply.put_i32(session.timeout_ms as i32);
        Ok(())
    }

    /// Ends a session that has timed out, unless a handshake has restarted its timeout since the
    /// expiry was proposed.
    fn expire_session(&mut self, ctx: &ApplyContext, payload: &[u8], meter: &Meter) {
        self.pending_expiries = self.pending_expiries.saturating_sub(1);
        let Ok(id) = payload.try_into().map(u64::from_be_bytes) else { return };
        if self.sessions.get(id).is_some_and(|session| session.can_expire(ctx.ticks)) {
            self.end_session(id, meter);
        }
    }

    /// Whether a container or TTL znode is due for removal at this cluster time.
    pub fn is_reapable<A: Access>(
        &self,
        path: &[u8],
        ticks: Nanos,
        access: A,
    ) -> Result<bool, A::Error> {
        let Some(meta) = self.store.meta(path, access)? else { return Ok(false) };
        Ok(meta.children == 0
            && match meta.kind {
                NodeKind::Container => meta.children_created > 0,
                NodeKind::Ttl { ttl_ms, written_at } => {
                    ticks.since(written_at) > Nanos(ttl_ms.saturating_mul(1_000_000))
                }
                NodeKind::Persistent | NodeKind::Ephemeral { .. } => false,
            })
    }

    fn reap(&mut self, ctx: &ApplyContext, path: &[u8], effects: &mut Effects, meter: &Meter) {
        let access = self.store.required(meter);
        // Check again, because the znode may have gained a child or been written since the
        // proposal.
        if !self.is_reapable(path, ctx.ticks, access).always_ok() {
            return;
        }
        let node = self.node_meta(path, access).expect("a reapable znode exists");
        let parent = self.node_meta(paths::split(path).0, access).expect("a node has a parent");
        self.unlink(path, &node, parent, &mut effects.changes, meter);
    }

    /// Adds an imported session. No edge owns it until its client reconnects.
    pub fn import_session(&mut self, id: u64, timeout_ms: u32, meter: &Meter) {
        let session = Session {
            timeout_ms,
            owner: Origin::default(),
            handshake_at: Nanos(0),
            has_secret: false,
        };
        self.sessions.put(&mut self.store.tables[table::SESSIONS], id, session, meter);
    }
}

fn valid_path(path: Option<&[u8]>) -> Result<&[u8], i32> {
    path.filter(|path| paths::is_valid(path)).ok_or(code::BAD_ARGUMENTS)
}

fn expect_version(current: i32, expected: i32) -> Result<(), i32> {
    if expected == -1 || expected == current { Ok(()) } else { Err(code::BAD_VERSION) }
}

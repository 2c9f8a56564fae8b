//! A simple reference model against which the simulator checks the tree realm. It keeps every
//! version of every znode, computes counts on demand, and uses neither tables nor ACL ids.

mod keeper;
mod quotas;
mod unlogged;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quorate_api::ApplyContext;
use quorate_base::Nanos;
use quorate_base::checksum::hash128;
use quorate_tables::{Command, Envelope};

use super::acl::{self, AuthIds, perm};
use super::jute::{Reader, Stat, Write};
use super::keeper::{check_not_exists_result, expect_stat, try_remove_result};
use super::node::NodeKind;
use super::ops::{
    Change, Create, MultiOp, MultiOps, SetAcl, SetData, VersionedPath, code, kind, op, opcode_of,
};
use super::quota;
use super::read::event;
use super::session::{Session, Sessions};
use super::{Settings, multi, paths};

/// One version of a znode.
#[derive(Clone)]
pub struct Node {
    stat: Stat,
    data: Option<Rc<[u8]>>,
    acl: Rc<[u8]>,
    kind: NodeKind,
    /// The number of children ever created.
    children_created: u64,
}

/// What a watch observes at its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchKind {
    Data,
    Children,
    /// The znode's data, and the data of all its descendants.
    Recursive,
}

/// A watch event.
#[derive(Debug)]
pub struct Event {
    pub zxid: u64,
    pub event_type: u8,
    pub path: Rc<[u8]>,
    /// The ACL that decides which clients receive the event.
    acl: Rc<[u8]>,
}

/// The result of a client's command.
pub struct Outcome {
    pub session: u64,
    pub kind: u8,
    /// The hash of the request record, or `None` if the command was rejected because the disks were
    /// full.
    pub record_hash: Option<u128>,
    /// The reply without its zxid: the error code and the body.
    pub reply: Vec<u8>,
}

/// A znode's versions, each with the zxid that wrote it. `None` marks a deletion.
type Versions = Vec<(u64, Option<Rc<Node>>)>;

pub struct Model {
    pub zxid: u64,
    /// The versions of each znode, by path. The root's path is empty.
    nodes: BTreeMap<Vec<u8>, Versions>,
    pub sessions: BTreeMap<u64, Session>,
    /// Allocates session ids.
    id_allocator: Sessions,
    settings: Settings,
    /// All events so far, by the kind and path of the watches that they fire.
    events: BTreeMap<(WatchKind, Vec<u8>), Vec<Rc<Event>>>,
    /// The current command's events.
    pending_events: Vec<(WatchKind, Rc<Event>)>,
    /// The paths that the current command has changed.
    written_paths: BTreeSet<Vec<u8>>,
    /// The results of commands, by zxid.
    pub outcomes: BTreeMap<u64, Outcome>,
    /// The number of container and TTL znodes that were removed automatically.
    pub reaped: u64,
    pub failed_multis: u64,
    /// The part at which the next multi may exceed its limit of work. The model only estimates that
    /// work.
    pub over_limit_part: Option<usize>,
}

/// Who sent a command, and the context in which it is applied.
struct Caller<'a> {
    ids: AuthIds<'a>,
    session: u64,
    ctx: &'a ApplyContext,
}

type OpResult = Result<Vec<u8>, i32>;

fn key(path: &[u8]) -> &[u8] {
    if path == b"/" { b"" } else { path }
}

/// The range of keys in `Model::nodes` that contains all descendants of a path.
fn descendant_range(path: &[u8]) -> std::ops::Range<Vec<u8>> {
    [key(path), b"/"].concat()..[key(path), b"0"].concat()
}

fn expect_version(current: i32, expected: i32) -> Result<(), i32> {
    if expected == -1 || expected == current { Ok(()) } else { Err(code::BAD_VERSION) }
}

fn allows(acl: &[u8], perms: i32, ids: AuthIds<'_>) -> bool {
    acl::grants(acl::entries(acl), perms, ids)
}

fn check_acl(acl: &[u8], perms: i32, ids: AuthIds<'_>) -> Result<(), i32> {
    if allows(acl, perms, ids) { Ok(()) } else { Err(code::NO_AUTH) }
}

impl Node {
    fn data(&self) -> &[u8] {
        self.data.as_deref().unwrap_or_default()
    }

    fn stat(&self) -> Stat {
        Stat { data_length: self.data().len() as i32, ..self.stat }
    }

    fn is_reapable(&self, now: Nanos) -> bool {
        self.stat.num_children == 0
            && match self.kind {
                NodeKind::Container => self.children_created > 0,
                NodeKind::Ttl { ttl_ms, written_at } => {
                    now.since(written_at) > Nanos::from_millis(ttl_ms)
                }
                NodeKind::Persistent | NodeKind::Ephemeral { .. } => false,
            }
    }
}

impl Event {
    pub fn is_visible_to(&self, ids: AuthIds<'_>) -> bool {
        allows(&self.acl, perm::READ, ids)
    }
}

impl Default for Model {
    fn default() -> Model {
        let node = |num_children: i32, aversion: i32, acl: &[u8]| Node {
            stat: Stat { cversion: -num_children, aversion, num_children, ..Stat::default() },
            data: Some(Rc::default()),
            acl: acl.into(),
            kind: NodeKind::Persistent,
            children_created: 0,
        };
        let initial_nodes = [
            ("", node(1, 0, acl::OPEN)),
            ("/zookeeper", node(2, 0, acl::OPEN)),
            ("/zookeeper/quota", node(0, 0, acl::OPEN)),
            ("/zookeeper/config", node(0, -1, acl::READ_ONLY)),
        ];
        let initial_nodes =
            initial_nodes.map(|(path, node)| (path.into(), vec![(0, Some(Rc::new(node)))]));
        Model {
            zxid: 0,
            nodes: initial_nodes.into(),
            sessions: BTreeMap::new(),
            id_allocator: Sessions::default(),
            settings: Settings::default(),
            events: BTreeMap::new(),
            pending_events: Vec::new(),
            written_paths: BTreeSet::new(),
            outcomes: BTreeMap::new(),
            reaped: 0,
            failed_multis: 0,
            over_limit_part: None,
        }
    }
}

impl Model {
    pub fn node_at(&self, path: &[u8], zxid: u64) -> Option<&Rc<Node>> {
        let versions = self.nodes.get(key(path))?;
        versions.iter().rev().find(|(since_zxid, _)| *since_zxid <= zxid)?.1.as_ref()
    }

    fn node(&self, path: &[u8]) -> Result<Node, i32> {
        self.node_at(path, u64::MAX).map(|node| Node::clone(node)).ok_or(code::NO_NODE)
    }

    /// The paths of all existing znodes, in order.
    pub fn paths(&self) -> impl Iterator<Item = &[u8]> {
        let is_live = |versions: &[(u64, Option<Rc<Node>>)]| {
            versions.last().is_some_and(|(_, node)| node.is_some())
        };
        self.nodes.iter().filter(move |(_, versions)| is_live(versions)).map(|(path, _)| &path[..])
    }

    /// The number of znodes in the subtree at `path`, and the total size of their data.
    fn usage(&self, path: &[u8]) -> (i64, i64) {
        let descendants = self
            .nodes
            .range(descendant_range(path))
            .filter_map(|(_, versions)| versions.last()?.1.as_ref());
        let subtree = descendants.chain(self.node_at(path, u64::MAX));
        subtree.fold((0, 0), |(count, bytes), node| (count + 1, bytes + node.data().len() as i64))
    }

    fn put(&mut self, path: &[u8], node: Option<Node>) {
        self.undo(key(path));
        self.nodes.entry(key(path).into()).or_default().push((self.zxid, node.map(Rc::new)));
        self.written_paths.insert(key(path).into());
    }

    /// Undoes the current command's change to a znode.
    fn undo(&mut self, path: &[u8]) {
        if let Some(versions) = self.nodes.get_mut(path) {
            versions.pop_if(|(since_zxid, _)| *since_zxid == self.zxid);
        }
    }

    fn add_event(&mut self, watch_kind: WatchKind, event_type: u8, path: &[u8], acl: &Rc<[u8]>) {
        let event = Event { zxid: self.zxid, event_type, path: path.into(), acl: acl.clone() };
        self.pending_events.push((watch_kind, Rc::new(event)));
    }

    /// Updates the parent of a created or deleted znode, and records the event for child watches.
    fn update_parent(&mut self, path: &[u8], delta: i32) {
        let parent_path = paths::split(path).0;
        let mut parent = self.node(parent_path).expect("a node has a parent");
        parent.stat.num_children += delta;
        parent.stat.cversion += 1;
        parent.stat.pzxid = self.zxid as i64;
        parent.children_created += u64::from(delta > 0);
        let event_path = if parent_path.is_empty() { b"/" } else { parent_path };
        self.add_event(WatchKind::Children, event::CHILDREN_CHANGED, event_path, &parent.acl);
        self.put(parent_path, Some(parent));
    }

    /// Finishes a command: publishes its events and updates quota usage.
    fn finish_command(&mut self) {
        for (watch_kind, event) in std::mem::take(&mut self.pending_events) {
            let mut publish = |watch_kind, path: &[u8]| {
                self.events.entry((watch_kind, path.into())).or_default().push(event.clone());
            };
            publish(watch_kind, &event.path);
            if watch_kind == WatchKind::Data {
                let mut ancestor = &event.path[..];
                publish(WatchKind::Recursive, ancestor);
                while !paths::is_root(ancestor) {
                    ancestor = paths::split(ancestor).0;
                    publish(
                        WatchKind::Recursive,
                        if ancestor.is_empty() { b"/" } else { ancestor },
                    );
                }
            }
        }
        let written_paths = std::mem::take(&mut self.written_paths);
        // A written znode may itself be the `zookeeper_stats` znode of a new quota, whose usage
        // must then be counted.
        let find_quota_root =
            |path| quota::target_path(path, quota::STATS_NODE).or_else(|| self.quota_root(path));
        let quota_roots = written_paths.iter().filter_map(|path| find_quota_root(path));
        let quota_roots: BTreeSet<&[u8]> = quota_roots.collect();
        for root in quota_roots {
            let (count, bytes) = self.usage(root);
            let stats_path = quota::node_path(root, quota::STATS_NODE);
            if let Ok(node) = self.node(&stats_path) {
                let text = format!("count={count},bytes={bytes}").into_bytes();
                self.put(&stats_path, Some(Node { data: Some(text.into()), ..node }));
            }
        }
        self.written_paths.clear();
    }

    pub fn apply(&mut self, ctx: &ApplyContext, command: &Command<'_>) {
        let Envelope { kind, origin, session, .. } = command.envelope;
        let mut reader = Reader::new(command.payload);
        match kind {
            kind::ATTACH_SESSION => {
                let old = reader.i64().ok().and_then(|id| self.sessions.get_mut(&(id as u64)));
                let pair = old.zip(Session::from_request(reader.rest(), origin, ctx.ticks));
                if let Some((old, new)) = pair.filter(|(old, new)| old.has_secret == new.has_secret)
                {
                    *old = new;
                }
                return;
            }
            kind::SETTINGS => return self.settings = Settings::from_byte(command.payload[0]),
            kind::ANNOUNCE | kind::SECRET => return,
            _ => self.zxid += 1,
        }
        match kind {
            kind::OPEN_SESSION => {
                let session = Session::from_request(command.payload, origin, ctx.ticks);
                let id = self.id_allocator.next_id(origin, ctx.wall_ms);
                self.sessions.extend(session.map(|session| (id, session)));
            }
            kind::EXPIRE_SESSION => {
                let id = reader.i64().unwrap_or_default() as u64;
                if self.sessions.get(&id).is_some_and(|session| session.can_expire(ctx.ticks)) {
                    self.end_session(id);
                }
            }
            kind::REAP => {
                if self.node(command.payload).is_ok_and(|node| node.is_reapable(ctx.ticks)) {
                    self.reaped += 1;
                    self.unlink(command.payload);
                }
            }
            kind::CONFIG => self.apply_config(ctx, command.payload),
            _ => self.apply_client_command(ctx, command, session),
        }
        self.finish_command();
    }

    fn apply_client_command(&mut self, ctx: &ApplyContext, command: &Command<'_>, session: u64) {
        let Envelope { kind, origin, rejected_replies, .. } = command.envelope;
        let (ids, record) = AuthIds::take(command.payload)
            .unwrap_or_else(|| AuthIds::take(&[0, 0]).expect("a rejected command has no ids"));
        let caller = Caller { ids, session, ctx };
        let result = match self.sessions.get(&session).copied() {
            _ if kind == kind::CLOSE_SESSION => {
                self.end_session(session);
                Ok(Vec::new())
            }
            None => Err(code::SESSION_EXPIRED),
            Some(session) if session.owner != origin => Err(code::SESSION_MOVED),
            // The leader rejected the command because the disks were full.
            Some(_) if rejected_replies > 0 => Err(code::SYSTEM_ERROR),
            Some(_) if i32::from(kind) == op::MULTI => Ok(self.multi(&caller, record)),
            Some(_) => match Change::read(opcode_of(kind), &mut Reader::new(record)) {
                Ok(Some(change)) => self.apply_write(&caller, &change, opcode_of(kind)),
                _ => Err(code::MARSHALLING_ERROR),
            },
        };
        let reply = match result {
            Ok(body) => [&code::OK.to_be_bytes()[..], &body].concat(),
            Err(err) => err.to_be_bytes().to_vec(),
        };
        let record_hash = (rejected_replies == 0).then(|| hash128(record));
        self.outcomes.insert(self.zxid, Outcome { session, kind, record_hash, reply });
    }

    /// Applies a multi atomically. A rollback removes the versions that have this command's zxid.
    fn multi(&mut self, caller: &Caller<'_>, record: &[u8]) -> Vec<u8> {
        let parts = MultiOps::new(record).filter_map(|part| match part {
            Ok(MultiOp::Change(change)) => Some(change),
            _ => None,
        });
        let parts: Vec<Change<'_>> = parts.collect();
        let mut out = Vec::new();
        let mut copied_bytes = 0;
        for (index, change) in parts.iter().enumerate() {
            let reply_op = multi::result_opcode(change);
            let is_over_limit = self.over_limit_part == Some(index)
                && copied_bytes > super::work::MULTI_MAX / 4 * 3;
            let parent = self.node(super::paths::split(change.path().unwrap_or_default()).0);
            copied_bytes += parent.map_or(0, |parent| parent.stat().data_length as u64);
            match if is_over_limit {
                Err(code::BAD_ARGUMENTS)
            } else {
                self.apply_write(caller, change, reply_op)
            } {
                Ok(body) => {
                    multi::write_header(reply_op, code::OK, &mut out);
                    out.extend_from_slice(&body);
                }
                Err(err) => {
                    self.failed_multis += 1;
                    std::mem::take(&mut self.written_paths).iter().for_each(|path| self.undo(path));
                    self.pending_events.clear();
                    out.clear();
                    (0..index).for_each(|_| multi::write_error(code::OK, &mut out));
                    multi::write_error(err, &mut out);
                    parts[index + 1..]
                        .iter()
                        .for_each(|_| multi::write_error(code::RUNTIME_INCONSISTENCY, &mut out));
                    break;
                }
            }
        }
        multi::write_end(&mut out);
        out
    }

    /// Applies one change. `reply_op` is the opcode that determines the format of the reply.
    fn apply_write(&mut self, caller: &Caller<'_>, change: &Change<'_>, reply_op: i32) -> OpResult {
        match change {
            Change::Create(create) => self.create(caller, create, reply_op),
            Change::Delete(delete) => self.delete(caller, delete),
            Change::SetData(set) => self.set_data(caller, set),
            Change::SetAcl(set) => self.set_acl(caller, set),
            Change::Check(VersionedPath { path, version }) => {
                let node = self.node(path.unwrap_or_default())?;
                check_acl(&node.acl, perm::READ, caller.ids)?;
                expect_version(node.stat.version, *version).map(|()| Vec::new())
            }
            Change::CheckAbsent(check) => {
                check_not_exists_result(self.apply_write(caller, &Change::Check(*check), reply_op))
                    .map(|()| Vec::new())
            }
            Change::CheckStat(check, stat) => {
                self.apply_write(caller, &Change::Check(*check), reply_op)?;
                expect_stat(&self.node(check.path.unwrap_or_default())?.stat(), stat)
                    .map(|()| Vec::new())
            }
            Change::TryDelete(delete) => {
                try_remove_result(self.delete(caller, delete)).map(|()| Vec::new())
            }
            Change::DeleteTree(path, limit) => {
                self.delete_tree(caller, path.unwrap_or_default(), *limit)
            }
        }
    }

    fn create(&mut self, caller: &Caller<'_>, create: &Create<'_>, reply_op: i32) -> OpResult {
        let mut acl = Vec::new();
        acl::normalize(create.acl, caller.ids, &mut acl)?;
        let mut path = create.path.unwrap_or_default().to_vec();
        let parent = self.node(paths::split(&path).0)?;
        check_acl(&parent.acl, perm::CREATE, caller.ids)?;
        if matches!(create.flags, 2 | 3 | 6) {
            path.extend_from_slice(format!("{:010}", parent.children_created).as_bytes());
        }
        let mut out = Vec::new();
        out.put_bytes(&path);
        if self.node(&path).is_ok() {
            return if reply_op == op::CREATE_IF_NOT_EXISTS {
                Ok(out)
            } else {
                Err(code::NODE_EXISTS)
            };
        }
        if matches!(parent.kind, NodeKind::Ephemeral { .. }) {
            return Err(code::NO_CHILDREN_FOR_EPHEMERALS);
        }
        self.check_quota(&path, create.data.map_or(0, <[u8]>::len) as i64, 1)?;
        let zxid = self.zxid as i64;
        let wall_ms = caller.ctx.wall_ms as i64;
        let (kind, ephemeral_owner) = match create.flags {
            1 | 3 => (NodeKind::Ephemeral { session: caller.session }, caller.session as i64),
            4 => (NodeKind::Container, 0),
            5 | 6 => (NodeKind::Ttl { ttl_ms: create.ttl as u64, written_at: caller.ctx.ticks }, 0),
            _ => (NodeKind::Persistent, 0),
        };
        let stat = Stat {
            czxid: zxid,
            mzxid: zxid,
            pzxid: zxid,
            ctime: wall_ms,
            mtime: wall_ms,
            ..Stat::default()
        };
        let stat = Stat { ephemeral_owner, ..stat };
        let node = Node {
            stat,
            data: create.data.map(Into::into),
            acl: acl.into(),
            kind,
            children_created: 0,
        };
        if !matches!(reply_op, op::CREATE | op::CREATE_IF_NOT_EXISTS) {
            node.stat().write(&mut out);
        }
        self.add_event(WatchKind::Data, event::CREATED, &path, &node.acl);
        self.put(&path, Some(node));
        self.update_parent(&path, 1);
        Ok(out)
    }

    fn delete(&mut self, caller: &Caller<'_>, delete: &VersionedPath<'_>) -> OpResult {
        let path = delete.path.unwrap_or_default();
        if paths::is_builtin(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        check_acl(&self.node(paths::split(path).0)?.acl, perm::DELETE, caller.ids)?;
        let node = self.node(path)?;
        expect_version(node.stat.version, delete.version)?;
        if node.stat.num_children > 0 {
            return Err(code::NOT_EMPTY);
        }
        self.unlink(path);
        Ok(Vec::new())
    }

    fn unlink(&mut self, path: &[u8]) {
        let acl = self.node(path).expect("the znode exists").acl;
        self.add_event(WatchKind::Data, event::DELETED, path, &acl);
        self.add_event(WatchKind::Children, event::DELETED, path, &acl);
        self.put(path, None);
        self.update_parent(path, -1);
    }

    fn set_data(&mut self, caller: &Caller<'_>, set: &SetData<'_>) -> OpResult {
        let path = set.path.unwrap_or_default();
        let mut node = self.node(path)?;
        check_acl(&node.acl, perm::WRITE, caller.ids)?;
        let size_delta = set.data.map_or(0, <[u8]>::len) as i64 - node.data().len() as i64;
        self.check_quota(path, size_delta, 0)?;
        expect_version(node.stat.version, set.version)?;
        node.stat.version += 1;
        node.stat.mzxid = self.zxid as i64;
        node.stat.mtime = caller.ctx.wall_ms as i64;
        node.data = set.data.map(Into::into);
        if let NodeKind::Ttl { written_at, .. } = &mut node.kind {
            *written_at = caller.ctx.ticks;
        }
        self.replace(path, node, true)
    }

    fn set_acl(&mut self, caller: &Caller<'_>, set: &SetAcl<'_>) -> OpResult {
        let mut acl = Vec::new();
        acl::normalize(set.acl, caller.ids, &mut acl)?;
        let path = set.path.unwrap_or_default();
        let mut node = self.node(path)?;
        check_acl(&node.acl, perm::ADMIN, caller.ids)?;
        expect_version(node.stat.aversion, set.version)?;
        node.stat.aversion += 1;
        node.acl = acl.into();
        self.replace(path, node, false)
    }

    fn replace(&mut self, path: &[u8], node: Node, should_notify: bool) -> OpResult {
        let mut out = Vec::new();
        node.stat().write(&mut out);
        if should_notify {
            self.add_event(WatchKind::Data, event::DATA_CHANGED, path, &node.acl);
        }
        self.put(path, Some(node));
        Ok(out)
    }

    fn end_session(&mut self, id: u64) {
        if self.sessions.remove(&id).is_none() {
            return;
        }
        let is_owned = |path: &&[u8]| {
            self.node_at(path, u64::MAX).is_some_and(|node| node.stat.ephemeral_owner as u64 == id)
        };
        let ephemerals: Vec<Vec<u8>> = self.paths().filter(is_owned).map(<[u8]>::to_vec).collect();
        ephemerals.iter().for_each(|path| self.unlink(path));
    }

    fn apply_config(&mut self, ctx: &ApplyContext, text: &[u8]) {
        let path = b"/zookeeper/config";
        let mut node = self.node(path).expect("the configuration znode is built in");
        if node.data().strip_prefix(text).is_some_and(|rest| rest.starts_with(b"version=")) {
            return;
        }
        node.data = Some([text, format!("version={:x}", self.zxid).as_bytes()].concat().into());
        node.stat.version = -1;
        node.stat.mzxid = self.zxid as i64;
        node.stat.mtime = ctx.wall_ms as i64;
        let _ = self.replace(path, node, true);
    }

    /// Executes a query against the state at `zxid`. Returns the error code and the body.
    pub fn read(&self, query: &[u8], zxid: u64) -> Vec<u8> {
        let mut out = code::OK.to_be_bytes().to_vec();
        match self.execute_query(query, zxid, &mut out) {
            Ok(()) => out,
            Err(err) => err.to_be_bytes().to_vec(),
        }
    }

    fn execute_query(&self, query: &[u8], zxid: u64, out: &mut Vec<u8>) -> Result<(), i32> {
        let (session, rest) = query.split_first_chunk::<8>().ok_or(code::MARSHALLING_ERROR)?;
        let (ids, rest) = AuthIds::take(rest).ok_or(code::MARSHALLING_ERROR)?;
        let mut reader = Reader::new(rest);
        let opcode = reader.i32()?;
        let path = reader.bytes()?.unwrap_or_default();
        if opcode == op::SYNC {
            out.put_bytes(path);
            return Ok(());
        }
        if opcode == op::GET_EPHEMERALS {
            let is_owned =
                |node: &Rc<Node>| node.stat.ephemeral_owner == i64::from_be_bytes(*session);
            let ephemerals =
                self.nodes.keys().filter(|path| self.node_at(path, zxid).is_some_and(is_owned));
            let ephemerals: Vec<&Vec<u8>> =
                ephemerals.filter(|ephemeral| ephemeral.starts_with(path)).collect();
            out.put_i32(ephemerals.len() as i32);
            ephemerals.iter().for_each(|path| out.put_bytes(path));
            return Ok(());
        }
        let node = self.node_at(path, zxid).ok_or(code::NO_NODE)?;
        let perms = if opcode == op::GET_ACL { perm::READ | perm::ADMIN } else { perm::READ };
        check_acl(&node.acl, perms, ids)?;
        let subtree_paths = self.nodes.range(descendant_range(path)).map(|(path, _)| &path[..]);
        let descendants = subtree_paths.filter(|path| self.node_at(path, zxid).is_some());
        match opcode {
            op::FILTERED_LIST.. => return self.keeper_list(opcode, path, reader, ids, zxid, out),
            op::GET_DATA => out.put_nullable(node.data.as_deref()),
            op::GET_CHILDREN | op::GET_CHILDREN2 => {
                let names = descendants
                    .map(|child| &child[key(path).len() + 1..])
                    .filter(|name| !name.contains(&b'/'));
                let names: Vec<&[u8]> = names.collect();
                out.put_i32(names.len() as i32);
                names.iter().for_each(|name| out.put_bytes(name));
            }
            op::GET_ACL if allows(&node.acl, perm::ADMIN, ids) => out.extend_from_slice(&node.acl),
            op::GET_ACL => acl::write_masked(&node.acl, out),
            op::GET_ALL_CHILDREN_NUMBER => out.put_i32(descendants.count() as i32),
            _ => {}
        }
        if !matches!(opcode, op::GET_CHILDREN | op::GET_ALL_CHILDREN_NUMBER) {
            node.stat().write(out);
        }
        Ok(())
    }

    /// The event that a watch receives when a reconnecting client restores it at `zxid`.
    /// `since_zxid` is the last zxid that the client had seen. `is_exists_watch` is true if the
    /// watch waits for a missing znode to be created. If `ids` may not read the znode, only its
    /// deletion is reported.
    pub fn missed_event(
        &self,
        watch_kind: WatchKind,
        is_exists_watch: bool,
        path: &[u8],
        since_zxid: u64,
        zxid: u64,
        ids: AuthIds<'_>,
    ) -> u8 {
        match (watch_kind, self.node_at(path, zxid)) {
            (_, Some(node)) if !allows(&node.acl, perm::READ, ids) => event::NONE,
            (WatchKind::Recursive, _) => event::NONE,
            (_, Some(_)) if is_exists_watch => event::CREATED,
            (_, None) if is_exists_watch => event::NONE,
            (_, None) => event::DELETED,
            (WatchKind::Data, Some(node)) if node.stat.mzxid > since_zxid as i64 => {
                event::DATA_CHANGED
            }
            (WatchKind::Children, Some(node)) if node.stat.pzxid > since_zxid as i64 => {
                event::CHILDREN_CHANGED
            }
            _ => event::NONE,
        }
    }

    /// All events so far for watches of this kind on this path.
    pub fn events(&self, watch_kind: WatchKind, path: &[u8]) -> &[Rc<Event>] {
        self.events.get(&(watch_kind, path.into())).map_or(&[], |events| events)
    }
}

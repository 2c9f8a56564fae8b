//! A simple model of the tree realm, with which the simulator checks the real one. It keeps every version of every znode,
//! computes counts on demand, and uses neither tables nor ACL numbers.

mod keeper;
mod limits;
mod unlogged;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quorate_base::Nanos;
use quorate_base::sum::hash128;
use quorate_state::{Command, Envelope};

use super::acl::{self, Ids, perm};
use super::jute::{Malformed, Reader, Stat, Write};
use super::keeper::{absent, expect_stat, tried};
use super::node::Kind;
use super::ops::{Change, Create, Part, Parts, SetAcl, SetData, Versioned, code, kind, op, op_of};
use super::quota;
use super::read::event;
use super::session::{Session, Sessions};
use super::{Settings, multi, paths};
use crate::Stamp;

/// One version of a znode.
#[derive(Clone)]
pub struct Node {
    stat: Stat,
    data: Option<Rc<[u8]>>,
    list: Rc<[u8]>,
    kind: Kind,
    /// The number of children ever created.
    created: u64,
}

/// The target of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Watched {
    Data,
    Children,
    /// The node's data, and that of all nodes below it.
    Below,
}

/// A watch event.
#[derive(Debug)]
pub struct Event {
    pub zxid: u64,
    pub what: u8,
    pub path: Rc<[u8]>,
    /// The ACL that decides which clients receive the event.
    list: Rc<[u8]>,
}

/// The result of a client's command.
pub struct Outcome {
    pub session: u64,
    pub kind: u8,
    /// The hash of the request record, or `None` if the log has a stub because the disks were full.
    pub record: Option<u128>,
    /// The reply without its zxid: the error code and the body.
    pub reply: Vec<u8>,
}

/// A znode's versions, each with the zxid that wrote it. `None` marks a deletion.
type Versions = Vec<(u64, Option<Rc<Node>>)>;

pub struct Model {
    pub zxid: u64,
    /// The root's path is empty.
    nodes: BTreeMap<Vec<u8>, Versions>,
    pub sessions: BTreeMap<u64, Session>,
    /// Allocates session ids.
    numbers: Sessions,
    settings: Settings,
    /// All events, by watch target and path.
    events: BTreeMap<(Watched, Vec<u8>), Vec<Rc<Event>>>,
    /// The current command's events. `written` has the paths that it has changed.
    fresh: Vec<(Watched, Rc<Event>)>,
    written: BTreeSet<Vec<u8>>,
    /// The results of commands, by zxid.
    pub outcomes: BTreeMap<u64, Outcome>,
    /// The numbers of removed container and TTL znodes, and of failed multis.
    pub reaped: u64,
    pub failed: u64,
}

/// The caller and the time of a command.
struct By<'a> {
    ids: Ids<'a>,
    session: u64,
    at: &'a Stamp,
}

type Done = Result<Vec<u8>, i32>;

fn key(path: &[u8]) -> &[u8] {
    if path == b"/" { b"" } else { path }
}

/// The range that contains all descendants of a path.
fn under(path: &[u8]) -> std::ops::Range<Vec<u8>> {
    [key(path), b"/"].concat()..[key(path), b"0"].concat()
}

fn expect(current: i32, expected: i32) -> Result<(), i32> {
    if expected == -1 || expected == current { Ok(()) } else { Err(code::BAD_VERSION) }
}

fn allow(list: &[u8], perms: i32, ids: Ids<'_>) -> Result<(), i32> {
    if acl::allows(list, perms, ids) { Ok(()) } else { Err(code::NO_AUTH) }
}

impl Node {
    fn data(&self) -> &[u8] {
        self.data.as_deref().unwrap_or_default()
    }

    fn stat(&self) -> Stat {
        Stat { data_length: self.data().len() as i32, ..self.stat }
    }

    fn is_due(&self, now: Nanos) -> bool {
        self.stat.num_children == 0
            && match self.kind {
                Kind::Container => self.created > 0,
                Kind::Ttl { ms, written } => now.since(written) > Nanos::from_millis(ms),
                Kind::Plain | Kind::Ephemeral { .. } => false,
            }
    }
}

impl Event {
    pub fn may_see(&self, ids: Ids<'_>) -> bool {
        acl::allows(&self.list, perm::READ, ids)
    }
}

impl Default for Model {
    fn default() -> Model {
        let node = |num_children: i32, aversion: i32, list: &[u8]| Node {
            stat: Stat { cversion: -num_children, aversion, num_children, ..Stat::default() },
            data: Some(Rc::default()),
            list: list.into(),
            kind: Kind::Plain,
            created: 0,
        };
        let founded = [
            ("", node(1, 0, acl::OPEN)),
            ("/zookeeper", node(2, 0, acl::OPEN)),
            ("/zookeeper/quota", node(0, 0, acl::OPEN)),
            ("/zookeeper/config", node(0, -1, acl::READ_ONLY)),
        ];
        let founded = founded.map(|(path, node)| (path.into(), vec![(0, Some(Rc::new(node)))]));
        Model {
            zxid: 0,
            nodes: founded.into(),
            sessions: BTreeMap::new(),
            numbers: Sessions::default(),
            settings: Settings::default(),
            events: BTreeMap::new(),
            fresh: Vec::new(),
            written: BTreeSet::new(),
            outcomes: BTreeMap::new(),
            reaped: 0,
            failed: 0,
        }
    }
}

impl Model {
    pub fn at(&self, path: &[u8], zxid: u64) -> Option<&Rc<Node>> {
        let versions = self.nodes.get(key(path))?;
        versions.iter().rev().find(|(since, _)| *since <= zxid)?.1.as_ref()
    }

    fn node(&self, path: &[u8]) -> Result<Node, i32> {
        self.at(path, u64::MAX).map(|node| Node::clone(node)).ok_or(code::NO_NODE)
    }

    /// The paths of all existing znodes, in order.
    pub fn paths(&self) -> impl Iterator<Item = &[u8]> {
        let lives =
            |versions: &[(u64, Option<Rc<Node>>)]| versions.last().is_some_and(|(_, node)| node.is_some());
        self.nodes.iter().filter(move |(_, versions)| lives(versions)).map(|(path, _)| &path[..])
    }

    /// How many nodes there are at and below a path, and how many bytes of data they hold.
    fn usage(&self, path: &[u8]) -> (i64, i64) {
        let below = self.nodes.range(under(path)).filter_map(|(_, versions)| versions.last()?.1.as_ref());
        let all = below.chain(self.at(path, u64::MAX));
        all.fold((0, 0), |(count, bytes), node| (count + 1, bytes + node.data().len() as i64))
    }

    fn put(&mut self, path: &[u8], node: Option<Node>) {
        self.take_back(key(path));
        self.nodes.entry(key(path).into()).or_default().push((self.zxid, node.map(Rc::new)));
        self.written.insert(key(path).into());
    }

    /// Undoes the current command's change to a znode.
    fn take_back(&mut self, path: &[u8]) {
        if let Some(versions) = self.nodes.get_mut(path) {
            versions.pop_if(|(since, _)| *since == self.zxid);
        }
    }

    fn tell(&mut self, on: Watched, what: u8, path: &[u8], list: &Rc<[u8]>) {
        let event = Event { zxid: self.zxid, what, path: path.into(), list: list.clone() };
        self.fresh.push((on, Rc::new(event)));
    }

    /// Updates the parent of a created or deleted znode, and records the event for child watches.
    fn count_child(&mut self, path: &[u8], step: i32) {
        let above = paths::split(path).0;
        let mut parent = self.node(above).expect("a node has a parent");
        parent.stat.num_children += step;
        parent.stat.cversion += 1;
        parent.stat.pzxid = self.zxid as i64;
        parent.created += u64::from(step > 0);
        let shown = if above.is_empty() { b"/" } else { above };
        self.tell(Watched::Children, event::CHILDREN_CHANGED, shown, &parent.list);
        self.put(above, Some(parent));
    }

    /// Finishes a command: publishes its events and updates quota usage.
    fn end(&mut self) {
        for (on, event) in std::mem::take(&mut self.fresh) {
            let mut tell = |on, path: &[u8]| {
                self.events.entry((on, path.into())).or_default().push(event.clone());
            };
            tell(on, &event.path);
            if on == Watched::Data {
                let mut at = &event.path[..];
                tell(Watched::Below, at);
                while !paths::is_root(at) {
                    at = paths::split(at).0;
                    tell(Watched::Below, if at.is_empty() { b"/" } else { at });
                }
            }
        }
        let written = std::mem::take(&mut self.written);
        // The written znode may itself be a new quota's stats znode.
        let governor = |path| quota::governed(path, quota::STATS).or_else(|| self.governor(path));
        let governed = written.iter().filter_map(|path| governor(path));
        let governed: BTreeSet<&[u8]> = governed.collect();
        for at in governed {
            let (count, bytes) = self.usage(at);
            let stats = quota::beside(at, quota::STATS);
            if let Ok(node) = self.node(&stats) {
                let text = format!("count={count},bytes={bytes}").into_bytes();
                self.put(&stats, Some(Node { data: Some(text.into()), ..node }));
            }
        }
        self.written.clear();
    }

    // Commands.

    pub fn apply(&mut self, at: &Stamp, command: &Command<'_>) {
        let Envelope { kind, origin, session, .. } = command.envelope;
        let mut reader = Reader::new(command.payload);
        match kind {
            kind::ATTACH_SESSION => {
                let old = reader.i64().ok().and_then(|id| self.sessions.get_mut(&(id as u64)));
                let both = old.zip(Session::requested(reader.rest(), origin, at.ticks));
                if let Some((old, new)) = both.filter(|(old, new)| old.has_secret == new.has_secret) {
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
                let session = Session::requested(command.payload, origin, at.ticks);
                let id = self.numbers.next_id(origin, at.wall_ms);
                self.sessions.extend(session.map(|session| (id, session)));
            }
            kind::EXPIRE_SESSION => {
                let id = reader.i64().unwrap_or_default() as u64;
                if self.sessions.get(&id).is_some_and(|session| session.may_end(at.ticks)) {
                    self.end_session(id);
                }
            }
            kind::REAP => {
                if self.node(command.payload).is_ok_and(|node| node.is_due(at.ticks)) {
                    self.reaped += 1;
                    self.unlink(command.payload);
                }
            }
            kind::CONFIG => self.configure(at, command.payload),
            _ => self.client(at, command, session),
        }
        self.end();
    }

    fn client(&mut self, at: &Stamp, command: &Command<'_>, session: u64) {
        let Envelope { kind, origin, refused, .. } = command.envelope;
        let (ids, record) =
            Ids::take(command.payload).unwrap_or_else(|| Ids::take(&[0, 0]).expect("a stub has none"));
        let by = By { ids, session, at };
        let done = match self.sessions.get(&session).copied() {
            _ if kind == kind::CLOSE_SESSION => {
                self.end_session(session);
                Ok(Vec::new())
            }
            None => Err(code::SESSION_EXPIRED),
            Some(session) if session.owner != origin => Err(code::SESSION_MOVED),
            // The disks were full.
            Some(_) if refused > 0 => Err(code::SYSTEM_ERROR),
            Some(_) if i32::from(kind) == op::MULTI => Ok(self.multi(&by, record)),
            Some(_) => match Change::read(op_of(kind), &mut Reader::new(record)) {
                Ok(Some(change)) => self.change(&by, &change, op_of(kind)),
                _ => Err(code::MARSHALLING_ERROR),
            },
        };
        let reply = match done {
            Ok(body) => [&code::OK.to_be_bytes()[..], &body].concat(),
            Err(err) => err.to_be_bytes().to_vec(),
        };
        let record = (refused == 0).then(|| hash128(record));
        self.outcomes.insert(self.zxid, Outcome { session, kind, record, reply });
    }

    /// Applies a multi atomically. A rollback removes the versions that have this command's zxid.
    fn multi(&mut self, by: &By<'_>, record: &[u8]) -> Vec<u8> {
        let parts = Parts::new(record).filter_map(|part| match part {
            Ok(Part::Change(change)) => Some(change),
            _ => None,
        });
        let parts: Vec<Change<'_>> = parts.collect();
        let mut out = Vec::new();
        for (at, change) in parts.iter().enumerate() {
            let shown = multi::code_of(change);
            match self.change(by, change, shown) {
                Ok(body) => {
                    multi::header(shown, code::OK, &mut out);
                    out.extend_from_slice(&body);
                }
                Err(err) => {
                    self.failed += 1;
                    std::mem::take(&mut self.written).iter().for_each(|path| self.take_back(path));
                    self.fresh.clear();
                    out.clear();
                    (0..at).for_each(|_| multi::failure(code::OK, &mut out));
                    multi::failure(err, &mut out);
                    parts[at + 1..]
                        .iter()
                        .for_each(|_| multi::failure(code::RUNTIME_INCONSISTENCY, &mut out));
                    break;
                }
            }
        }
        multi::end(&mut out);
        out
    }

    /// `shown` is the opcode that determines the format of the reply.
    fn change(&mut self, by: &By<'_>, change: &Change<'_>, shown: i32) -> Done {
        match change {
            Change::Create(create) => self.create(by, create, shown),
            Change::Delete(delete) => self.delete(by, delete),
            Change::SetData(set) => self.set_data(by, set),
            Change::SetAcl(set) => self.set_acl(by, set),
            Change::Check(Versioned { path, version }) => {
                let node = self.node(path.unwrap_or_default())?;
                allow(&node.list, perm::READ, by.ids)?;
                expect(node.stat.version, *version).map(|()| Vec::new())
            }
            Change::CheckAbsent(check) => {
                absent(self.change(by, &Change::Check(*check), shown)).map(|()| Vec::new())
            }
            Change::CheckStat(check, stat) => {
                self.change(by, &Change::Check(*check), shown)?;
                expect_stat(&self.node(check.path.unwrap_or_default())?.stat(), stat).map(|()| Vec::new())
            }
            Change::TryDelete(delete) => tried(self.delete(by, delete)).map(|()| Vec::new()),
            Change::DeleteTree(path, limit) => self.delete_tree(by, path.unwrap_or_default(), *limit),
        }
    }

    fn create(&mut self, by: &By<'_>, create: &Create<'_>, shown: i32) -> Done {
        let mut list = Vec::new();
        acl::fix_up(create.acl, by.ids, by.at.level, &mut list)?;
        let mut path = create.path.unwrap_or_default().to_vec();
        let parent = self.node(paths::split(&path).0)?;
        allow(&parent.list, perm::CREATE, by.ids)?;
        if matches!(create.flags, 2 | 3 | 6) {
            path.extend_from_slice(format!("{:010}", parent.created).as_bytes());
        }
        let mut out = Vec::new();
        out.put_bytes(&path);
        if self.node(&path).is_ok() {
            return if shown == op::CREATE_IF_NOT_EXISTS { Ok(out) } else { Err(code::NODE_EXISTS) };
        }
        if matches!(parent.kind, Kind::Ephemeral { .. }) {
            return Err(code::NO_CHILDREN_FOR_EPHEMERALS);
        }
        self.check_quota(&path, create.data.map_or(0, <[u8]>::len) as i64, 1)?;
        let (zxid, time) = (self.zxid as i64, by.at.wall_ms as i64);
        let (kind, ephemeral_owner) = match create.flags {
            1 | 3 => (Kind::Ephemeral { session: by.session }, by.session as i64),
            4 => (Kind::Container, 0),
            5 | 6 => (Kind::Ttl { ms: create.ttl as u64, written: by.at.ticks }, 0),
            _ => (Kind::Plain, 0),
        };
        let stat = Stat {
            czxid: zxid,
            mzxid: zxid,
            pzxid: zxid,
            ctime: time,
            mtime: time,
            ephemeral_owner,
            ..Stat::default()
        };
        let node = Node { stat, data: create.data.map(Into::into), list: list.into(), kind, created: 0 };
        if !matches!(shown, op::CREATE | op::CREATE_IF_NOT_EXISTS) {
            node.stat().write(&mut out);
        }
        self.tell(Watched::Data, event::CREATED, &path, &node.list);
        self.put(&path, Some(node));
        self.count_child(&path, 1);
        Ok(out)
    }

    fn delete(&mut self, by: &By<'_>, delete: &Versioned<'_>) -> Done {
        let path = delete.path.unwrap_or_default();
        if paths::is_special(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        allow(&self.node(paths::split(path).0)?.list, perm::DELETE, by.ids)?;
        let node = self.node(path)?;
        expect(node.stat.version, delete.version)?;
        if node.stat.num_children > 0 {
            return Err(code::NOT_EMPTY);
        }
        self.unlink(path);
        Ok(Vec::new())
    }

    fn unlink(&mut self, path: &[u8]) {
        let list = self.node(path).expect("it is there").list;
        self.tell(Watched::Data, event::DELETED, path, &list);
        self.tell(Watched::Children, event::DELETED, path, &list);
        self.put(path, None);
        self.count_child(path, -1);
    }

    fn set_data(&mut self, by: &By<'_>, set: &SetData<'_>) -> Done {
        let path = set.path.unwrap_or_default();
        let mut node = self.node(path)?;
        allow(&node.list, perm::WRITE, by.ids)?;
        let more = set.data.map_or(0, <[u8]>::len) as i64 - node.data().len() as i64;
        self.check_quota(path, more, 0)?;
        expect(node.stat.version, set.version)?;
        node.stat.version += 1;
        (node.stat.mzxid, node.stat.mtime) = (self.zxid as i64, by.at.wall_ms as i64);
        node.data = set.data.map(Into::into);
        if let Kind::Ttl { written, .. } = &mut node.kind {
            *written = by.at.ticks;
        }
        self.replace(path, node, true)
    }

    fn set_acl(&mut self, by: &By<'_>, set: &SetAcl<'_>) -> Done {
        let mut list = Vec::new();
        acl::fix_up(set.acl, by.ids, by.at.level, &mut list)?;
        let path = set.path.unwrap_or_default();
        let mut node = self.node(path)?;
        allow(&node.list, perm::ADMIN, by.ids)?;
        expect(node.stat.aversion, set.version)?;
        node.stat.aversion += 1;
        node.list = list.into();
        self.replace(path, node, false)
    }

    fn replace(&mut self, path: &[u8], node: Node, told: bool) -> Done {
        let mut out = Vec::new();
        node.stat().write(&mut out);
        if told {
            self.tell(Watched::Data, event::DATA_CHANGED, path, &node.list);
        }
        self.put(path, Some(node));
        Ok(out)
    }

    fn end_session(&mut self, id: u64) {
        if self.sessions.remove(&id).is_none() {
            return;
        }
        let owned =
            |path: &&[u8]| self.at(path, u64::MAX).is_some_and(|node| node.stat.ephemeral_owner as u64 == id);
        let own: Vec<Vec<u8>> = self.paths().filter(owned).map(<[u8]>::to_vec).collect();
        own.iter().for_each(|path| self.unlink(path));
    }

    fn configure(&mut self, at: &Stamp, text: &[u8]) {
        let path = b"/zookeeper/config";
        let mut node = self.node(path).expect("every tree has it");
        if node.data().strip_prefix(text).is_some_and(|rest| rest.starts_with(b"version=")) {
            return;
        }
        node.data = Some([text, format!("version={:x}", self.zxid).as_bytes()].concat().into());
        (node.stat.version, node.stat.mzxid, node.stat.mtime) = (-1, self.zxid as i64, at.wall_ms as i64);
        let _ = self.replace(path, node, true);
    }

    // Reads.

    /// Answers a query from the state at `zxid`. Returns the error code and the body.
    pub fn read(&self, query: &[u8], zxid: u64) -> Vec<u8> {
        let mut out = code::OK.to_be_bytes().to_vec();
        match self.answer(query, zxid, &mut out) {
            Ok(Ok(())) => out,
            Ok(Err(err)) => err.to_be_bytes().to_vec(),
            Err(_) => code::MARSHALLING_ERROR.to_be_bytes().to_vec(),
        }
    }

    fn answer(&self, query: &[u8], zxid: u64, out: &mut Vec<u8>) -> Result<Result<(), i32>, Malformed> {
        let (session, rest) = query.split_first_chunk::<8>().ok_or(Malformed::Short)?;
        let (ids, rest) = Ids::take(rest).ok_or(Malformed::Short)?;
        let mut reader = Reader::new(rest);
        let code = reader.i32()?;
        let path = reader.bytes()?.unwrap_or_default();
        if code == op::SYNC {
            out.put_bytes(path);
            return Ok(Ok(()));
        }
        if code == op::GET_EPHEMERALS {
            let owned = |node: &Rc<Node>| node.stat.ephemeral_owner == i64::from_be_bytes(*session);
            let own = self.nodes.keys().filter(|path| self.at(path, zxid).is_some_and(owned));
            let own: Vec<&Vec<u8>> = own.filter(|own| own.starts_with(path)).collect();
            out.put_i32(own.len() as i32);
            own.iter().for_each(|path| out.put_bytes(path));
            return Ok(Ok(()));
        }
        let Some(node) = self.at(path, zxid) else { return Ok(Err(code::NO_NODE)) };
        let perms = if code == op::GET_ACL { perm::READ | perm::ADMIN } else { perm::READ };
        if let Err(err) = allow(&node.list, perms, ids) {
            return Ok(Err(err));
        }
        let below = || {
            self.nodes
                .range(under(path))
                .map(|(path, _)| &path[..])
                .filter(|path| self.at(path, zxid).is_some())
        };
        match code {
            op::GET_DATA => out.put_nullable(node.data.as_deref()),
            op::GET_CHILDREN | op::GET_CHILDREN2 => {
                let names =
                    below().map(|child| &child[key(path).len() + 1..]).filter(|name| !name.contains(&b'/'));
                let names: Vec<&[u8]> = names.collect();
                out.put_i32(names.len() as i32);
                names.iter().for_each(|name| out.put_bytes(name));
            }
            op::GET_ACL if acl::allows(&node.list, perm::ADMIN, ids) => out.extend_from_slice(&node.list),
            op::GET_ACL => acl::write_masked(&node.list, out),
            op::GET_ALL_CHILDREN_NUMBER => out.put_i32(below().count() as i32),
            _ => {}
        }
        if !matches!(code, op::GET_CHILDREN | op::GET_ALL_CHILDREN_NUMBER) {
            node.stat().write(out);
        }
        Ok(Ok(()))
    }

    /// The event that a watch set at `since` receives when it is restored at `zxid`. `exists` marks a watch on a missing znode.
    /// For a znode that `ids` may not read, only a deletion is reported.
    pub fn missed(&self, on: Watched, exists: bool, path: &[u8], since: u64, zxid: u64, ids: Ids<'_>) -> u8 {
        match (on, self.at(path, zxid)) {
            (_, Some(node)) if !acl::allows(&node.list, perm::READ, ids) => event::NONE,
            (Watched::Below, _) => event::NONE,
            (_, Some(_)) if exists => event::CREATED,
            (_, None) if exists => event::NONE,
            (_, None) => event::DELETED,
            (Watched::Data, Some(node)) if node.stat.mzxid > since as i64 => event::DATA_CHANGED,
            (Watched::Children, Some(node)) if node.stat.pzxid > since as i64 => event::CHILDREN_CHANGED,
            _ => event::NONE,
        }
    }

    /// All events so far for this watch target and path.
    pub fn events(&self, on: Watched, path: &[u8]) -> &[Rc<Event>] {
        self.events.get(&(on, path.into())).map_or(&[], |events| events)
    }
}

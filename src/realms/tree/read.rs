//! Answers clients' reads from the current state.
//!
//! ```text
//! query  = session u64, ids (`Ids`), operation i32, the client's record
//! answer = zxid i64, err i32, body
//! ```
//! The answer to `setWatches` is meant for the door. It has one byte per path, in the order of the record: the type of the missed
//! event, or 0. A `NO_AUTH` answer includes the denied path (see `acl::note`).

use super::acl::{self, Ids, perm};
use super::jute::{Malformed, Reader, Write, strings};
use super::keeper::Listing;
use super::multi::{end, failure, header};
use super::node::{Head, Node};
use super::ops::{Part, Parts, Watched, code, op};
use super::store::table;
use super::{Tree, config, paths, session};
use crate::{BYTES_PER_VISIT, Flow, Mark, Resume};

/// Types of events on the wire.
pub mod event {
    pub const NONE: u8 = 0;
    pub const CREATED: u8 = 1;
    pub const DELETED: u8 = 2;
    pub const DATA_CHANGED: u8 = 3;
    pub const CHILDREN_CHANGED: u8 = 4;
}

/// The door's internal queries. The door never accepts these codes from clients.
pub mod own {
    /// Numbers for monitoring: znodes, ephemerals, bytes, sessions, each u64.
    pub const FACTS: i32 = 1001;
    /// Sessions and their ephemerals, as the `dump` word shows them.
    pub const DUMP: i32 = 1002;
    /// Reads `/zookeeper/config` for a `reconfig`: the client's write permission (a bool), the data and the Stat.
    pub const CONFIG: i32 = 1003;
    /// A `multiRead` that is answered in Keeper's format, in which a failed part keeps its opcode and has no body.
    pub const KEEPER_MULTI_READ: i32 = 1004;
    /// The secret for session passwords, or nothing.
    pub const SECRET: i32 = 1005;
    /// Checks a write before it is logged. See `precheck`.
    pub const PRECHECK: i32 = 1006;
}

/// The fixed cost of a query, in visits.
const READ_VISITS: usize = 2;

/// The maximum size of an answer. It exceeds the limits of clients and of a connection's output buffer.
const ANSWER_MAX: usize = 32 << 20;

/// The number of znodes that a `multiRead` may scan in any tree. It may also list a larger tree once, which takes three scans.
const SCANNED_MAX: u64 = 500_000;

/// A query, before it is encoded.
pub struct Query<'a> {
    pub session: u64,
    /// The result of `OwnIds::bytes`.
    pub ids: &'a [u8],
    pub code: i32,
    pub record: &'a [u8],
}

impl Query<'_> {
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.session.to_be_bytes());
        out.extend_from_slice(self.ids);
        out.put_i32(self.code);
        out.extend_from_slice(self.record);
    }
}

/// Why a query failed: an error code, or a malformed record.
enum Refusal {
    Code(i32),
    Malformed,
}

impl From<Malformed> for Refusal {
    fn from(_: Malformed) -> Refusal {
        Refusal::Malformed
    }
}

impl From<i32> for Refusal {
    fn from(code: i32) -> Refusal {
        Refusal::Code(code)
    }
}

type Answer = Result<(), Refusal>;

impl Tree {
    pub(super) fn answer(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        let before = out.len();
        let start = mark.at.as_ref().map_or(before, |place| place.start);
        if mark.at.is_none() {
            out.put_i64(self.zxid as i64);
            out.put_i32(code::OK);
        }
        let withheld = mark.visits - self.store.tables[table::NODES].visits(mark.visits);
        mark.visits -= withheld;
        let reading = self.store.work.read();
        let mut result = self.try_answer(query, mark, start, out);
        if !matches!(result, Ok(Flow::Again)) {
            mark.visits += withheld;
        }
        if out.len() - start > ANSWER_MAX {
            result = Err(code::SYSTEM_ERROR.into());
        }
        mark.spend(READ_VISITS + self.store.work.visits_since(reading), out.len().saturating_sub(before));
        let refusal = match result {
            Ok(flow) => return flow,
            Err(Refusal::Code(code)) => code,
            Err(Refusal::Malformed) => code::MARSHALLING_ERROR,
        };
        mark.at = None;
        out.truncate(start + 8);
        out.put_i32(refusal);
        if refusal == code::NO_AUTH {
            // Every record that can be denied starts with its path, after the session, the ids and the opcode.
            let record = query.get(8..).and_then(Ids::take).and_then(|(_, rest)| rest.get(4..));
            let path = record.and_then(|record| Reader::new(record).bytes().ok().flatten());
            acl::note(path.unwrap_or_default(), out);
        }
        Flow::Done
    }

    /// Runs a query, or resumes it from `mark`. Its answer begins at offset `start` of `out`.
    fn try_answer(
        &self,
        query: &[u8],
        mark: &mut Mark,
        start: usize,
        out: &mut Vec<u8>,
    ) -> Result<Flow, Refusal> {
        let (session, rest) = query.split_first_chunk::<8>().ok_or(Refusal::Malformed)?;
        let (ids, rest) = Ids::take(rest).ok_or(Refusal::Malformed)?;
        let mut reader = Reader::new(rest);
        let code = reader.i32()?;
        match code {
            op::EXISTS => {
                let path = path_of(Watched::read(&mut reader)?)?;
                if path.contains(&0) {
                    return Err(code::BAD_ARGUMENTS.into());
                }
                self.readable(path, perm::READ, ids)?.stat().write(out);
            }
            op::GET_DATA => self.get_data(path_of(Watched::read(&mut reader)?)?, ids, out)?,
            op::GET_CHILDREN | op::GET_CHILDREN2 => {
                let path = path_of(Watched::read(&mut reader)?)?;
                let place = mark.at.get_or_insert_with(|| Resume { start, ..Resume::default() });
                let Some(node) = self.get_children(path, ids, place, &mut mark.visits, out)? else {
                    return Ok(Flow::Again);
                };
                if code == op::GET_CHILDREN2 {
                    node.stat().write(out);
                }
            }
            op::GET_ACL => self.get_acl(reader.bytes()?.ok_or(Refusal::Malformed)?, ids, out)?,
            op::FILTERED_LIST | op::LIST_WITH_DATA | op::LIST_RECURSIVE => {
                let place = mark.at.get_or_insert_with(|| Resume { start, ..Resume::default() });
                if !self.list(&Listing::read(code, &mut reader)?, ids, place, &mut mark.visits, out)? {
                    return Ok(Flow::Again);
                }
            }
            op::MULTI_READ | own::KEEPER_MULTI_READ => {
                let place = mark.at.get_or_insert_with(|| Resume { start, ..Resume::default() });
                if !self.multi_read(code, reader.rest(), ids, place, &mut mark.visits, out)? {
                    return Ok(Flow::Again);
                }
            }
            op::GET_EPHEMERALS => {
                let prefix = reader.bytes()?.unwrap_or_default();
                let place = mark.at.get_or_insert_with(|| Resume { start, ..Resume::default() });
                if !self.get_ephemerals(u64::from_be_bytes(*session), prefix, place, &mut mark.visits, out) {
                    return Ok(Flow::Again);
                }
            }
            op::GET_ALL_CHILDREN_NUMBER => {
                let path = reader.bytes()?.ok_or(Refusal::Malformed)?;
                self.readable(path, perm::READ, ids)?;
                let place = mark.at.get_or_insert_with(|| Resume { start, ..Resume::default() });
                if !self.store.below(path, place, &mut mark.visits) {
                    return Ok(Flow::Again);
                }
                // For the empty path, the count covers every path that starts with "/", including the root.
                let itself = u64::from(path.is_empty());
                out.put_i32((place.count + itself) as i32);
            }
            op::SYNC => {
                let path = reader.bytes()?;
                out.put_nullable(path);
            }
            op::SET_WATCHES | op::SET_WATCHES2 => {
                let before = out.len();
                self.missed(code, &mut reader, ids, out)?;
                mark.spend(out.len() - before, 0);
            }
            own::FACTS => {
                for fact in self.facts() {
                    out.extend_from_slice(&fact.to_be_bytes());
                }
            }
            own::PRECHECK => {
                let place = mark.at.get_or_insert_with(|| Resume { start, ..Resume::default() });
                if !self.precheck(
                    u64::from_be_bytes(*session),
                    ids,
                    reader.rest(),
                    place,
                    &mut mark.visits,
                    out,
                )? {
                    return Ok(Flow::Again);
                }
            }
            own::SECRET => out.extend_from_slice(self.secret()),
            own::DUMP => self.dump(out),
            own::CONFIG => {
                let node = self.store.node(config::PATH).ok_or(code::NO_NODE)?;
                out.put_bool(self.allow(node.acl(), perm::WRITE, ids).is_ok());
                out.put_nullable(node.data());
                node.stat().write(out);
            }
            _ => return Err(code::UNIMPLEMENTED.into()),
        }
        mark.at = None;
        Ok(Flow::Done)
    }

    pub(super) fn readable(&self, path: &[u8], perms: i32, ids: Ids<'_>) -> Result<Node<'_>, i32> {
        let node = self.store.node(path).ok_or(code::NO_NODE)?;
        self.allow(node.acl(), perms, ids)?;
        Ok(node)
    }

    fn get_data(&self, path: &[u8], ids: Ids<'_>, out: &mut Vec<u8>) -> Result<(), i32> {
        let node = self.readable(path, perm::READ, ids)?;
        out.put_nullable(node.data());
        node.stat().write(out);
        Ok(())
    }

    /// Appends the children's names. Returns the znode when finished, or `None` if it needs another turn.
    fn get_children(
        &self,
        path: &[u8],
        ids: Ids<'_>,
        place: &mut Resume,
        visits: &mut usize,
        out: &mut Vec<u8>,
    ) -> Result<Option<Node<'_>>, i32> {
        let node = self.readable(path, perm::READ, ids)?;
        if place.key.is_empty() {
            out.put_i32(node.children() as i32);
        }
        let through = node.children() == 0
            || self.store.children(path, place, visits, |name| out.put_bytes(name))
            || out.len() - place.start > ANSWER_MAX;
        Ok(through.then_some(node))
    }

    fn get_acl(&self, path: &[u8], ids: Ids<'_>, out: &mut Vec<u8>) -> Result<(), i32> {
        let node = self.readable(path, perm::READ | perm::ADMIN, ids)?;
        let list = self.store.acl_list(node.acl());
        match acl::allows(list, perm::ADMIN, ids) {
            true => out.extend_from_slice(list),
            false => acl::write_masked(list, out),
        }
        node.stat().write(out);
        Ok(())
    }

    /// Returns false if it needs another turn.
    fn multi_read(
        &self,
        format: i32,
        record: &[u8],
        ids: Ids<'_>,
        place: &mut Resume,
        visits: &mut usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, Refusal> {
        let begins = place.part == 0 && place.key.is_empty();
        if begins && !Parts::check(record)? && Parts::new(record).next().is_some() {
            return Err(Refusal::Malformed);
        }
        let mut parts = Parts::new(&record[place.part..]);
        loop {
            let (before, reading) = (out.len(), self.store.work.read());
            if *visits == 0 || before - place.start > ANSWER_MAX {
                return Ok(before - place.start > ANSWER_MAX);
            }
            let Some(part) = parts.next() else { break };
            let part = part?;
            if place.key.is_empty() {
                if place.scanned > SCANNED_MAX.max(3 * self.store.tables[table::NODES].len()) {
                    return Err(code::SYSTEM_ERROR.into());
                }
                place.part_start = before - place.start;
                header(part.code(), code::OK, out);
            }
            let path = part.path().ok_or(Refusal::Malformed)?;
            let is_through = match part {
                Part::GetData(_) => self.get_data(path, ids, out).map(|()| true),
                Part::Exists(_) => {
                    self.readable(path, perm::READ, ids).map(|node| node.stat().write(out)).map(|()| true)
                }
                Part::GetChildren(_) => {
                    self.get_children(path, ids, place, visits, out).map(|node| node.is_some())
                }
                Part::List(listing) => self.list(&listing, ids, place, visits, out),
                Part::Change(_) => return Err(Refusal::Malformed),
            };
            match is_through {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(err) => {
                    out.truncate(place.start + place.part_start);
                    match format {
                        op::MULTI_READ => failure(err, out),
                        _ => header(part.code(), err, out),
                    }
                    if err == code::NO_AUTH {
                        place.refused.get_or_insert(place.part);
                    }
                }
            }
            (place.part, place.pass) = (record.len() - parts.rest().len(), 0);
            place.key.clear();
            let copied = out.len().saturating_sub(before) / BYTES_PER_VISIT;
            *visits = visits.saturating_sub(1 + copied + self.store.work.visits_since(reading));
            if self.store.tables[table::NODES].should_pause() {
                *visits = 0;
            }
        }
        end(out);
        if let Some(part) = place.refused {
            let path = Parts::new(&record[part..]).next().and_then(|part| part.ok()?.path());
            acl::note(path.unwrap_or_default(), out);
        }
        Ok(true)
    }

    /// Returns false if it needs another turn.
    fn get_ephemerals(
        &self,
        session: u64,
        prefix: &[u8],
        place: &mut Resume,
        visits: &mut usize,
        out: &mut Vec<u8>,
    ) -> bool {
        let all = matches!(prefix.trim_ascii(), b"" | b"/");
        if place.key.is_empty() {
            out.put_i32(0);
        }
        let last = std::mem::take(&mut place.key);
        for path in self.store.ephemerals_of(session, &last) {
            if all || path.starts_with(prefix) {
                out.put_bytes(path);
                place.count += 1;
            }
            *visits = visits.saturating_sub(1 + path.len() / BYTES_PER_VISIT);
            if *visits == 0 {
                place.key = path.to_vec();
                return false;
            }
        }
        let count = place.start + 12;
        out[count..count + 4].copy_from_slice(&(place.count as i32).to_be_bytes());
        true
    }

    /// Finds the events that a reconnected client's watches have missed since its last zxid. Like live events, these are
    /// suppressed for znodes that the client may not read.
    fn missed(&self, code: i32, reader: &mut Reader<'_>, ids: Ids<'_>, out: &mut Vec<u8>) -> Answer {
        let since = reader.i64()?;
        let (data, exist, child) =
            (reader.string_vector()?, reader.string_vector()?, reader.string_vector()?);
        let lasting = match code {
            op::SET_WATCHES2 => [reader.string_vector()?, reader.string_vector()?],
            _ => [&[][..], &[][..]],
        };
        let is_paged = self.store.tables[table::NODES].away() > 0;
        let heads = is_paged.then(|| self.store.heads([data, exist, child].into_iter().flat_map(strings)));
        let head =
            |path| heads.as_ref().map_or_else(|| self.head(path).ok(), |heads| heads.get(path).copied());
        let told = |node: &Head, event: u8| match self.allow(node.acl, perm::READ, ids) {
            Ok(()) => event,
            Err(_) => event::NONE,
        };
        for path in strings(data) {
            out.push(match head(path) {
                None => event::DELETED,
                Some(node) if node.mzxid as i64 > since => told(&node, event::DATA_CHANGED),
                Some(_) => event::NONE,
            });
        }
        for path in strings(exist) {
            out.push(head(path).map_or(event::NONE, |node| told(&node, event::CREATED)));
        }
        for path in strings(child) {
            out.push(match head(path) {
                None => event::DELETED,
                Some(node) if node.pzxid as i64 > since => told(&node, event::CHILDREN_CHANGED),
                Some(_) => event::NONE,
            });
        }
        out.extend(lasting.into_iter().flat_map(strings).map(|_| event::NONE));
        Ok(())
    }

    fn dump(&self, out: &mut Vec<u8>) {
        use std::io::Write;
        let mut text = Vec::new();
        let _ = writeln!(text, "SessionTracker dump:\nGlobal Sessions({}):", self.sessions.len());
        for id in session::ids(&self.store.tables[table::SESSIONS]) {
            let timeout = self.sessions.find(id).map_or(0, |session| session.timeout_ms);
            let _ = writeln!(text, "0x{id:x}\t{timeout}ms");
        }
        let _ = writeln!(
            text,
            "ephemeral nodes dump:\nSessions with Ephemerals ({}):",
            self.store.ephemeral_owners().count()
        );
        for (session, own) in self.store.ephemeral_owners() {
            let _ = writeln!(text, "0x{session:x}:");
            for path in own {
                let _ = writeln!(text, "\t{}", String::from_utf8_lossy(path));
            }
        }
        out.extend_from_slice(&text);
    }
}

/// The path of a read. As in ZooKeeper, a null path is a marshalling error.
fn path_of<'a>(read: Watched<'a>) -> Result<&'a [u8], Refusal> {
    let path = read.path.ok_or(Refusal::Malformed)?;
    debug_assert!(paths::is_root(path) || !path.is_empty());
    Ok(path)
}

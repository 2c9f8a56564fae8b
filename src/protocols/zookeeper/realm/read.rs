//! Serves client reads from the current state.
//!
//! ```text
//! query    = session u64, ids (`AuthIds`), opcode i32, the client's record
//! response = zxid i64, err i32, body
//! ```
//! The door consumes the response to `setWatches` itself. That response has one byte per path, in
//! request order: the type of the missed event, or 0. A `NO_AUTH` response includes the denied path
//! (see `acl::append_denied_path`).

use quorate_api::{BYTES_PER_VISIT, Progress, QueryBudget, QueryCursor};
use quorate_tables::access::{Fallible, ReadError};

use super::acl::{self, AuthIds, perm};
use super::failure::{Failure, split_failure};
use super::jute::{Reader, Write, strings};
use super::keeper::ListRequest;
use super::multi::{write_end, write_error, write_header};
use super::node::{Node, NodeMeta};
use super::ops::{MultiOp, MultiOps, WatchedPath, code, op};
use super::store::table;
use super::{Tree, config, session};

/// The types of watch events, with ZooKeeper's numbers.
pub mod event {
    pub const NONE: u8 = 0;
    pub const CREATED: u8 = 1;
    pub const DELETED: u8 = 2;
    pub const DATA_CHANGED: u8 = 3;
    pub const CHILDREN_CHANGED: u8 = 4;
}

/// The opcodes of the door's own queries. The door never accepts these codes from clients.
pub mod internal_op {
    /// Returns the four numbers of `Tree::stats`, each as a u64.
    pub const STATS: i32 = 1001;
    /// Lists sessions and their ephemeral znodes for the four-letter command `dump`.
    pub const DUMP: i32 = 1002;
    /// Reads `/zookeeper/config` for a `reconfig`. The response holds whether the client may write
    /// that znode, its data and its `Stat`.
    pub const CONFIG: i32 = 1003;
    /// A `multiRead` with ClickHouse Keeper's response format, in which a failed part keeps its
    /// opcode and has no body.
    pub const KEEPER_MULTI_READ: i32 = 1004;
    /// Returns the secret for session passwords, which is empty if it has not been set.
    pub const SECRET: i32 = 1005;
    /// Checks a write before it is logged. See `precheck`.
    pub const PRECHECK: i32 = 1006;
}

/// The fixed cost of a query, expressed as a number of visited records.
const QUERY_BASE_VISITS: usize = 2;

/// The maximum size of a query's response. Clients and the output buffer of a connection have lower
/// limits of their own.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// A `multiRead` fails if a part would begin after this many bytes of results. A small request can
/// repeat a large znode.
const MULTI_READ_BYTES_MAX: usize = 8 << 20;

/// A `multiRead` fails once it has scanned more znodes than this. In a large tree, the limit rises
/// to three times the number of znodes, because one listing with names, `Stat`s and data scans its
/// znodes three times.
const SCANNED_NODES_MAX: u64 = 500_000;

/// A query before it is encoded.
pub struct Query<'a> {
    pub session: u64,
    /// The connection's authenticated ids, as `AuthIdSet::bytes` encodes them.
    pub ids: &'a [u8],
    pub opcode: i32,
    pub record: &'a [u8],
}

impl Query<'_> {
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.session.to_be_bytes());
        out.extend_from_slice(self.ids);
        out.put_i32(self.opcode);
        out.extend_from_slice(self.record);
    }
}

impl Tree {
    pub(super) fn execute_query(
        &self,
        query: &[u8],
        budget: &mut QueryBudget,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<Progress, ReadError> {
        let start_len = out.len();
        let mut cursor = budget.resume.take().unwrap_or_else(|| {
            out.put_i64(self.zxid as i64);
            out.put_i32(code::OK);
            QueryCursor { response_offset: start_len, ..QueryCursor::default() }
        });
        let start = cursor.response_offset;
        let reserved_visits =
            budget.visits - self.store.tables[table::NODES].visit_limit(budget.visits);
        budget.visits -= reserved_visits;
        let work_start = self.store.work.read();
        let result = self.try_execute_query(query, &mut cursor, &mut budget.visits, out, access);

        if result != Ok(false) {
            budget.visits += reserved_visits;
        }

        budget.spend(
            QUERY_BASE_VISITS + self.store.work.visits_since(work_start),
            out.len().saturating_sub(start_len),
        );

        let error_code = match split_failure(result)? {
            _ if out.len() - start > RESPONSE_BYTES_MAX => code::SYSTEM_ERROR,
            Ok(true) => return Ok(Progress::Done),
            Ok(false) => {
                budget.resume = Some(cursor);
                return Ok(Progress::Pending);
            }
            Err(code) => code,
        };
        out.truncate(start + 8);
        out.put_i32(error_code);
        if error_code == code::NO_AUTH {
            // Every request record that can be denied starts with its path.
            let path = Tree::query_record(query)
                .and_then(|record| Reader::new(record).bytes().ok().flatten());
            acl::append_denied_path(path.unwrap_or_default(), out);
        }
        Ok(Progress::Done)
    }

    /// Runs a query, or resumes it from `cursor`. Returns false if the query needs another turn.
    fn try_execute_query(
        &self,
        query: &[u8],
        cursor: &mut QueryCursor,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<bool, Failure> {
        let (session, rest) = query.split_first_chunk::<8>().ok_or(code::MARSHALLING_ERROR)?;
        let (ids, rest) = AuthIds::take(rest).ok_or(code::MARSHALLING_ERROR)?;
        let session = u64::from_be_bytes(*session);
        let mut reader = Reader::new(rest);
        let opcode = reader.i32()?;

        match opcode {
            op::GET_CHILDREN | op::GET_CHILDREN2 => {
                let path = read_watched_path(&mut reader)?;
                let node = self.get_children(path, ids, cursor, visits, out, access)?;
                if let Some(node) = node.filter(|_| opcode == op::GET_CHILDREN2) {
                    node.stat().write(out);
                }
                Ok(node.is_some())
            }
            op::FILTERED_LIST | op::LIST_WITH_DATA | op::LIST_RECURSIVE => {
                let request = ListRequest::read(opcode, &mut reader)?;
                self.list(&request, ids, cursor, visits, out, access)
            }
            op::MULTI_READ | internal_op::KEEPER_MULTI_READ => {
                self.multi_read(opcode, reader.rest(), ids, cursor, visits, out, access)
            }
            op::GET_EPHEMERALS => {
                let prefix = reader.bytes()?.unwrap_or_default();
                Ok(self.get_ephemerals(session, prefix, cursor, visits, out))
            }
            op::GET_ALL_CHILDREN_NUMBER => {
                let path = reader.bytes()?.ok_or(code::MARSHALLING_ERROR)?;
                self.get_descendant_count(path, ids, cursor, visits, out, access)
            }
            op::SET_WATCHES | op::SET_WATCHES2 => {
                let start_len = out.len();
                self.write_missed_events(opcode, &mut reader, ids, out, access)?;
                *visits = visits.saturating_sub(out.len() - start_len);
                Ok(true)
            }
            internal_op::PRECHECK => {
                self.precheck(session, ids, reader.rest(), cursor, visits, out, access)
            }
            _ => self.execute_short_query(opcode, &mut reader, ids, out, access).map(|()| true),
        }
    }

    /// Runs a query that always ends in its first turn.
    #[inline]
    fn execute_short_query(
        &self,
        opcode: i32,
        reader: &mut Reader<'_>,
        ids: AuthIds<'_>,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<(), Failure> {
        match opcode {
            op::EXISTS => {
                let path = read_watched_path(reader)?;
                if path.contains(&0) {
                    return Err(code::BAD_ARGUMENTS.into());
                }
                self.authorized_node(path, perm::READ, ids, access)?.stat().write(out);
            }
            op::GET_DATA => self.get_data(read_watched_path(reader)?, ids, out, access)?,
            op::GET_ACL => {
                self.get_acl(reader.bytes()?.ok_or(code::MARSHALLING_ERROR)?, ids, out, access)?
            }
            op::SYNC => out.put_nullable(reader.bytes()?),
            internal_op::STATS => {
                out.extend_from_slice(self.stats().map(u64::to_be_bytes).as_flattened())
            }
            internal_op::SECRET => out.extend_from_slice(self.secret()),
            internal_op::DUMP => self.dump(out),
            internal_op::CONFIG => {
                let node = self.store.node(config::PATH, access)?.ok_or(code::NO_NODE)?;
                out.put_bool(self.check_acl(node.acl(), perm::WRITE, ids).is_ok());
                out.put_nullable(node.data());
                node.stat().write(out);
            }
            _ => return Err(code::UNIMPLEMENTED.into()),
        }
        Ok(())
    }

    /// Appends the number of a znode's descendants. Returns false if the query needs another turn.
    fn get_descendant_count(
        &self,
        path: &[u8],
        ids: AuthIds<'_>,
        cursor: &mut QueryCursor,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<bool, Failure> {
        self.authorized_node(path, perm::READ, ids, access)?;
        if !self.store.count_descendants(path, cursor, visits, access)? {
            return Ok(false);
        }

        // For the empty path, the count covers every path that starts with "/", including the root.
        let root_count = u64::from(path.is_empty());
        out.put_i32((cursor.count + root_count) as i32);
        Ok(true)
    }

    pub(super) fn authorized_node(
        &self,
        path: &[u8],
        perms: i32,
        ids: AuthIds<'_>,
        access: Fallible,
    ) -> Result<Node<'_>, Failure> {
        let node = self.store.node(path, access)?.ok_or(code::NO_NODE)?;
        self.check_acl(node.acl(), perms, ids)?;
        Ok(node)
    }

    fn get_data(
        &self,
        path: &[u8],
        ids: AuthIds<'_>,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<(), Failure> {
        let node = self.authorized_node(path, perm::READ, ids, access)?;
        out.put_nullable(node.data());
        node.stat().write(out);
        Ok(())
    }

    /// Appends the children's names. Returns the znode when finished, or `None` if the query needs
    /// another turn.
    fn get_children(
        &self,
        path: &[u8],
        ids: AuthIds<'_>,
        cursor: &mut QueryCursor,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<Option<Node<'_>>, Failure> {
        let node = self.authorized_node(path, perm::READ, ids, access)?;
        if cursor.key.is_empty() {
            out.put_i32(node.children() as i32);
        }
        let is_done = node.children() == 0
            || self.store.children(path, cursor, visits, access, |name| out.put_bytes(name))?
            || out.len() - cursor.response_offset > RESPONSE_BYTES_MAX;
        Ok(is_done.then_some(node))
    }

    fn get_acl(
        &self,
        path: &[u8],
        ids: AuthIds<'_>,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<(), Failure> {
        let node = self.authorized_node(path, perm::READ | perm::ADMIN, ids, access)?;
        let acl = self.store.acl(node.acl());
        match acl::allows(acl, perm::ADMIN, ids) {
            true => out.extend_from_slice(acl),
            false => acl::write_masked(acl, out),
        }
        node.stat().write(out);
        Ok(())
    }

    /// Appends the results of a `multiRead`. Returns false if the query needs another turn.
    fn multi_read(
        &self,
        opcode: i32,
        record: &[u8],
        ids: AuthIds<'_>,
        cursor: &mut QueryCursor,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<bool, Failure> {
        let is_first_turn = cursor.next_part == 0 && cursor.key.is_empty();
        if is_first_turn && !MultiOps::check(record)? && MultiOps::new(record).next().is_some() {
            return Err(code::MARSHALLING_ERROR.into());
        }
        let mut parts = MultiOps::new(&record[cursor.next_part..]);
        loop {
            let start_len = out.len();
            let work_start = self.store.work.read();
            if *visits == 0 || start_len - cursor.response_offset > RESPONSE_BYTES_MAX {
                return Ok(start_len - cursor.response_offset > RESPONSE_BYTES_MAX);
            }
            let Some(part) = parts.next() else { break };
            let part = part?;
            if cursor.key.is_empty() {
                self.begin_part(part.opcode(), cursor, out)?;
            }

            let path = part.path().ok_or(code::MARSHALLING_ERROR)?;
            let is_done = match part {
                MultiOp::GetData(_) => self.get_data(path, ids, out, access).map(|()| true),
                MultiOp::Exists(_) => self
                    .authorized_node(path, perm::READ, ids, access)
                    .map(|node| node.stat().write(out))
                    .map(|()| true),
                MultiOp::GetChildren(_) => self
                    .get_children(path, ids, cursor, visits, out, access)
                    .map(|node| node.is_some()),
                MultiOp::List(listing) => self.list(&listing, ids, cursor, visits, out, access),
                MultiOp::Change(_) => return Err(code::MARSHALLING_ERROR.into()),
            };
            match split_failure(is_done)? {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(err) => write_part_error(opcode, part.opcode(), err, cursor, out),
            }

            cursor.next_part = record.len() - parts.rest().len();
            cursor.finished_scans = 0;
            cursor.key.clear();
            let copy_cost = out.len().saturating_sub(start_len) / BYTES_PER_VISIT;
            *visits =
                visits.saturating_sub(1 + copy_cost + self.store.work.visits_since(work_start));
            if self.store.tables[table::NODES].should_pause() {
                *visits = 0;
            }
        }
        write_end(out);
        if let Some(part_offset) = cursor.denied_part_offset {
            let path =
                MultiOps::new(&record[part_offset..]).next().and_then(|part| part.ok()?.path());
            acl::append_denied_path(path.unwrap_or_default(), out);
        }
        Ok(true)
    }

    /// Writes the header of a part of a `multiRead`, unless the earlier parts were too expensive.
    fn begin_part(
        &self,
        opcode: i32,
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<(), i32> {
        let response_len = out.len() - cursor.response_offset;
        let scanned_max = SCANNED_NODES_MAX.max(3 * self.store.tables[table::NODES].len());
        if cursor.scanned_records > scanned_max || response_len > MULTI_READ_BYTES_MAX {
            return Err(code::SYSTEM_ERROR);
        }

        cursor.part_result_offset = response_len;
        write_header(opcode, code::OK, out);
        Ok(())
    }

    /// Appends the session's ephemeral paths that start with `prefix`. Returns false if the query
    /// needs another turn.
    fn get_ephemerals(
        &self,
        session: u64,
        prefix: &[u8],
        cursor: &mut QueryCursor,
        visits: &mut usize,
        out: &mut Vec<u8>,
    ) -> bool {
        let matches_all = matches!(prefix.trim_ascii(), b"" | b"/");
        if cursor.key.is_empty() {
            out.put_i32(0);
        }
        let last_path = std::mem::take(&mut cursor.key);
        for path in self.store.ephemerals_of(session, &last_path) {
            if matches_all || path.starts_with(prefix) {
                out.put_bytes(path);
                cursor.count += 1;
            }
            *visits = visits.saturating_sub(1 + path.len() / BYTES_PER_VISIT);
            if *visits == 0 {
                cursor.key = path.to_vec();
                return false;
            }
        }
        let count_offset = cursor.response_offset + 12;
        out[count_offset..count_offset + 4].copy_from_slice(&(cursor.count as i32).to_be_bytes());
        true
    }

    /// Appends one byte for each watch of a reconnected client: the event that the watch has missed
    /// since the client's last zxid. Events other than deletions are suppressed for znodes that the
    /// client may not read.
    fn write_missed_events(
        &self,
        opcode: i32,
        reader: &mut Reader<'_>,
        ids: AuthIds<'_>,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<(), Failure> {
        let since_zxid = reader.i64()?;
        let data_watches = reader.string_vector()?;
        let exist_watches = reader.string_vector()?;
        let child_watches = reader.string_vector()?;
        let persistent_watches = match opcode {
            op::SET_WATCHES2 => [reader.string_vector()?, reader.string_vector()?],
            _ => [&[][..], &[][..]],
        };

        let paths = [data_watches, exist_watches, child_watches].into_iter().flat_map(strings);
        let metas = match self.store.tables[table::NODES].evicted_count() {
            0 => None,
            _ => Some(self.store.node_metas(paths, access)?),
        };
        let find_meta = |path| match &metas {
            Some(metas) => Ok(metas.get(path).copied()),
            None => self.store.node(path, access).map(|node| node.map(Node::meta)),
        };
        let visible_event =
            |node: &NodeMeta, event: u8| match self.check_acl(node.acl, perm::READ, ids) {
                Ok(()) => event,
                Err(_) => event::NONE,
            };

        for path in strings(data_watches) {
            out.push(match find_meta(path)? {
                None => event::DELETED,
                Some(node) if node.mzxid as i64 > since_zxid => {
                    visible_event(&node, event::DATA_CHANGED)
                }
                Some(_) => event::NONE,
            });
        }
        for path in strings(exist_watches) {
            out.push(
                find_meta(path)?.map_or(event::NONE, |node| visible_event(&node, event::CREATED)),
            );
        }
        for path in strings(child_watches) {
            out.push(match find_meta(path)? {
                None => event::DELETED,
                Some(node) if node.pzxid as i64 > since_zxid => {
                    visible_event(&node, event::CHILDREN_CHANGED)
                }
                Some(_) => event::NONE,
            });
        }
        out.extend(persistent_watches.into_iter().flat_map(strings).map(|_| event::NONE));
        Ok(())
    }

    fn dump(&self, out: &mut Vec<u8>) {
        use std::io::Write;
        let _ = writeln!(out, "SessionTracker dump:\nGlobal Sessions({}):", self.sessions.len());
        for id in session::ids(&self.store.tables[table::SESSIONS]) {
            let timeout_ms = self.sessions.get(id).map_or(0, |session| session.timeout_ms);
            let _ = writeln!(out, "0x{id:x}\t{timeout_ms}ms");
        }
        let owner_count = self.store.ephemeral_owners().count();
        let _ = writeln!(out, "ephemeral nodes dump:\nSessions with Ephemerals ({owner_count}):");
        for (session, ephemerals) in self.store.ephemeral_owners() {
            let _ = writeln!(out, "0x{session:x}:");
            for path in ephemerals {
                let _ = writeln!(out, "\t{}", String::from_utf8_lossy(path));
            }
        }
    }
}

/// Replaces the result of the current part of a `multiRead` by an error.
fn write_part_error(
    opcode: i32,
    part_opcode: i32,
    err: i32,
    cursor: &mut QueryCursor,
    out: &mut Vec<u8>,
) {
    out.truncate(cursor.response_offset + cursor.part_result_offset);
    match opcode {
        op::MULTI_READ => write_error(err, out),
        _ => write_header(part_opcode, err, out),
    }
    if err == code::NO_AUTH {
        cursor.denied_part_offset.get_or_insert(cursor.next_part);
    }
}

/// Decodes a `WatchedPath` and returns its path. As in ZooKeeper, a null path is a marshalling
/// error.
fn read_watched_path<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], i32> {
    WatchedPath::read(reader)?.path.ok_or(code::MARSHALLING_ERROR)
}

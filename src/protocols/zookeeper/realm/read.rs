//! Serves client reads from the current state.
//!
//! ```text
//! query    = session u64, ids (`AuthIds`), opcode i32, the client's record
//! response = zxid i64, err i32, body
//! ```
//! The door consumes the response to `setWatches` itself. That response has one byte per path, in
//! request order: the type of the missed event, or 0. A `NO_AUTH` response includes the denied path
//! (see `acl::append_denied_path`).

use std::ops::{Bound, ControlFlow};

use quorate_api::{Meter, Progress, QueryCursor, Rate};
use quorate_tables::access::{Fallible, ReadError};

use super::acl::{self, AuthIds, perm};
use super::failure::{Failure, split_failure};
use super::jute::{Reader, Write, strings};
use super::keeper::ListRequest;
use super::multi::{write_end, write_error, write_header};
use super::node::Node;
use super::ops::{MultiOp, MultiOps, WatchedPath, code, op};
use super::permissions::Permissions;
use super::store::Slice;
use super::{Tree, config, paths};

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

/// The maximum size of a query's response. Clients and the output buffer of a connection have lower
/// limits of their own.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// Copying bytes into a response that grows. Such a copy also touches new memory.
pub(super) const OUTPUT: Rate = Rate::STORE;

/// The size of a response's zxid and error code.
pub(super) const HEADER_BYTES: usize = 12;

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

/// Who sent a query, and how it may read in this turn.
pub(super) struct ReadContext<'a> {
    pub session: u64,
    pub permissions: Permissions<'a>,
    pub slice: Slice<'a>,
    pub access: Fallible<'a>,
}

impl<'a> ReadContext<'a> {
    /// Splits a query into its context, and its opcode with the record.
    #[inline]
    fn parse(
        query: &'a [u8],
        slice: Slice<'a>,
        access: Fallible<'a>,
    ) -> Option<(ReadContext<'a>, Reader<'a>)> {
        let (session, rest) = query.split_first_chunk()?;
        let (ids, rest) = AuthIds::take(rest)?;
        let session = u64::from_be_bytes(*session);
        let permissions = Permissions::new(ids, slice.meter);
        Some((ReadContext { session, permissions, slice, access }, Reader::new(rest)))
    }

    #[inline]
    pub fn meter(&self) -> &'a Meter {
        self.slice.meter
    }
}

impl Tree {
    /// Runs one turn of a query. Each turn makes progress, however short its slice is.
    pub(super) fn execute_query(
        &self,
        query: &[u8],
        resume: &mut Option<QueryCursor>,
        slice: Slice<'_>,
        access: Fallible<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Progress, ReadError> {
        let mut cursor = resume.take().unwrap_or_else(|| {
            let response_offset = out.len();
            self.write_response_header(code::OK, out);
            QueryCursor { response_offset, ..QueryCursor::default() }
        });
        let start = cursor.response_offset;

        let result = match ReadContext::parse(query, slice, access) {
            Some((read, mut reader)) => self.dispatch_query(&read, &mut reader, &mut cursor, out),
            None => Err(code::MARSHALLING_ERROR.into()),
        };
        let error_code = match split_failure(result)? {
            _ if out.len() - start > RESPONSE_BYTES_MAX => code::SYSTEM_ERROR,
            Ok(true) => return Ok(Progress::Done),
            Ok(false) => {
                *resume = Some(cursor);
                return Ok(Progress::Pending);
            }
            Err(code) => code,
        };

        out.truncate(start);
        self.write_response_header(error_code, out);
        if error_code == code::NO_AUTH {
            // Every request record that can be denied starts with its path.
            let path = Tree::query_record(query)
                .and_then(|record| Reader::new(record).bytes().ok().flatten());
            acl::append_denied_path(path.unwrap_or_default(), out);
        }
        Ok(Progress::Done)
    }

    #[inline]
    pub(super) fn write_response_header(&self, err: i32, out: &mut Vec<u8>) {
        out.put_i64(self.zxid as i64);
        out.put_i32(err);
    }

    /// Runs a query, or resumes it from `cursor`. Returns false if the query needs another turn.
    fn dispatch_query(
        &self,
        read: &ReadContext<'_>,
        reader: &mut Reader<'_>,
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        let opcode = reader.i32()?;
        match opcode {
            op::GET_CHILDREN | op::GET_CHILDREN2 => {
                let node = self.get_children(read, read_watched_path(reader)?, cursor, out)?;
                if let Some(node) = node.filter(|_| opcode == op::GET_CHILDREN2) {
                    node.stat().write(out);
                }
                Ok(node.is_some())
            }
            op::FILTERED_LIST | op::LIST_WITH_DATA | op::LIST_RECURSIVE => {
                self.list(read, &ListRequest::read(opcode, reader)?, cursor, out)
            }
            op::MULTI_READ | internal_op::KEEPER_MULTI_READ => {
                self.multi_read(read, opcode, reader.rest(), cursor, out)
            }
            op::GET_EPHEMERALS => {
                Ok(self.get_ephemerals(read, reader.bytes()?.unwrap_or_default(), cursor, out))
            }
            op::SET_WATCHES | op::SET_WATCHES2 => {
                self.write_missed_events(read, opcode, reader, cursor, out)
            }
            internal_op::PRECHECK => self.precheck_write(read, reader.rest(), cursor, out),
            internal_op::DUMP => Ok(self.dump(cursor, read.slice, out)),
            _ => self.execute_short_query(read, opcode, reader, out).map(|()| true),
        }
    }

    /// Runs a query that always ends in its first turn.
    #[inline]
    fn execute_short_query(
        &self,
        read: &ReadContext<'_>,
        opcode: i32,
        reader: &mut Reader<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        match opcode {
            op::EXISTS => {
                let path = read_watched_path(reader)?;
                if path.contains(&0) {
                    return Err(code::BAD_ARGUMENTS.into());
                }
                self.authorized_node(read, path, perm::READ)?.stat().write(out);
            }
            op::GET_DATA => self.get_data(read, read_watched_path(reader)?, out)?,
            op::GET_ACL => self.get_acl(read, read_path(reader)?, out)?,
            op::GET_ALL_CHILDREN_NUMBER => {
                out.put_i32(self.descendant_count(read, read_path(reader)?)? as i32)
            }
            op::SYNC => out.put_nullable(reader.bytes()?),
            internal_op::STATS => {
                out.extend_from_slice(self.stats().map(u64::to_be_bytes).as_flattened())
            }
            internal_op::SECRET => out.extend_from_slice(self.secret(read.meter())),
            internal_op::CONFIG => {
                let node = self.store.node(config::PATH, read.access)?.ok_or(code::NO_NODE)?;
                out.put_bool(read.permissions.check(&self.store, node.acl(), perm::WRITE).is_ok());
                out.put_nullable(self.store.load_data(config::PATH, node, read.access)?);
                node.stat().write(out);
            }
            _ => return Err(code::UNIMPLEMENTED.into()),
        }
        Ok(())
    }

    fn descendant_count(&self, read: &ReadContext<'_>, path: &[u8]) -> Result<u64, Failure> {
        self.authorized_node(read, path, perm::READ)?;

        // For the empty path, the count covers every path that starts with "/", including the root.
        let root_count = u64::from(path.is_empty());
        Ok(self.store.count_descendants(path, read.access)? + root_count)
    }

    #[inline]
    pub(super) fn authorized_node(
        &self,
        read: &ReadContext<'_>,
        path: &[u8],
        perms: i32,
    ) -> Result<Node<'_>, Failure> {
        let node = self.store.node(path, read.access)?.ok_or(code::NO_NODE)?;
        read.permissions.check(&self.store, node.acl(), perms)?;
        Ok(node)
    }

    fn get_data(
        &self,
        read: &ReadContext<'_>,
        path: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        let node = self.authorized_node(read, path, perm::READ)?;
        let data = self.store.load_data(path, node, read.access)?;
        read.meter().charge_each(OUTPUT, data.map_or(0, <[u8]>::len));

        out.put_nullable(data);
        node.stat().write(out);
        Ok(())
    }

    /// Appends the children's names. Returns the znode when finished, or `None` if the query needs
    /// another turn.
    fn get_children(
        &self,
        read: &ReadContext<'_>,
        path: &[u8],
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<Option<Node<'_>>, Failure> {
        let node = self.authorized_node(read, path, perm::READ)?;
        if cursor.key.is_empty() {
            out.put_i32(node.children() as i32);
        }
        if node.children() == 0 {
            return Ok(Some(node));
        }

        let prefix = paths::children_prefix(path);
        let mut key_buf = Vec::new();
        let is_done = self.store.scan_prefix(
            &prefix,
            &mut cursor.key,
            read.slice,
            read.access,
            |key, _| {
                read.meter().charge_each(OUTPUT, key.len());
                key.copy_to(&mut key_buf);
                out.put_bytes(&key_buf[prefix.len()..]);
                ControlFlow::Continue(())
            },
        )?;
        Ok(is_done.then_some(node))
    }

    fn get_acl(
        &self,
        read: &ReadContext<'_>,
        path: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        let node = self.authorized_node(read, path, perm::READ | perm::ADMIN)?;
        let acl = self.store.acl(node.acl(), read.meter());
        match read.permissions.check(&self.store, node.acl(), perm::ADMIN) {
            Ok(()) => out.extend_from_slice(acl),
            Err(_) => {
                read.meter().charge_each(Rate::PARSE, acl.len());
                acl::write_masked(acl, out);
            }
        }
        node.stat().write(out);
        Ok(())
    }

    /// Appends the results of a `multiRead`. Returns false if the query needs another turn.
    fn multi_read(
        &self,
        read: &ReadContext<'_>,
        opcode: i32,
        record: &[u8],
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        let is_first_turn = cursor.next_part == 0 && cursor.key.is_empty();
        if is_first_turn && !MultiOps::check(record)? && MultiOps::new(record).next().is_some() {
            return Err(code::MARSHALLING_ERROR.into());
        }

        let mut parts = MultiOps::new(&record[cursor.next_part..]);
        while let Some(part) = parts.next() {
            let part = part?;
            if cursor.key.is_empty() {
                cursor.part_result_offset = out.len() - cursor.response_offset;
                write_header(part.opcode(), code::OK, out);
            }

            let path = part.path().ok_or(code::MARSHALLING_ERROR)?;
            read.meter().charge(Rate::RECORD.cost(1) + Rate::TRANSFER.cost(path.len()));
            match split_failure(self.read_part(read, &part, path, cursor, out))? {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(err) => write_part_error(opcode, part.opcode(), err, cursor, out),
            }

            cursor.next_part = record.len() - parts.rest().len();
            cursor.finished_scans = 0;
            cursor.key.clear();
            if self.store.should_yield(read.slice) {
                return Ok(false);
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

    /// Appends the body of one result of a `multiRead`. Returns false if it needs another turn.
    fn read_part(
        &self,
        read: &ReadContext<'_>,
        part: &MultiOp<'_>,
        path: &[u8],
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        match part {
            MultiOp::GetData(_) => self.get_data(read, path, out)?,
            MultiOp::Exists(_) => self.authorized_node(read, path, perm::READ)?.stat().write(out),
            MultiOp::GetChildren(_) => {
                return Ok(self.get_children(read, path, cursor, out)?.is_some());
            }
            MultiOp::List(listing) => return self.list(read, listing, cursor, out),
            MultiOp::Change(_) => return Err(code::MARSHALLING_ERROR.into()),
        }
        Ok(true)
    }

    /// Appends the session's ephemeral paths that start with `prefix`. Returns false if the query
    /// needs another turn.
    fn get_ephemerals(
        &self,
        read: &ReadContext<'_>,
        prefix: &[u8],
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> bool {
        let prefix = if matches!(prefix.trim_ascii(), b"" | b"/") { b"" } else { prefix };
        let last_path = std::mem::take(&mut cursor.key);
        let from = if last_path.is_empty() {
            out.put_i32(0);
            Bound::Included(prefix)
        } else {
            Bound::Excluded(&last_path[..])
        };

        let paths = self.store.ephemerals_of(read.session, from);
        for path in paths.take_while(|path| path.starts_with(prefix)) {
            read.meter().charge(Rate::ITEM.cost(2) + OUTPUT.cost(path.len()));
            out.put_bytes(path);
            cursor.count += 1;

            if self.store.should_yield(read.slice) {
                cursor.key = path.to_vec();
                return false;
            }
        }

        let count_offset = cursor.response_offset + HEADER_BYTES;
        out[count_offset..count_offset + 4].copy_from_slice(&(cursor.count as i32).to_be_bytes());
        true
    }

    /// Appends one byte for each watch of a reconnected client: the event that the watch has missed
    /// since the client's last zxid. Returns false if the query needs another turn.
    fn write_missed_events(
        &self,
        read: &ReadContext<'_>,
        opcode: i32,
        reader: &mut Reader<'_>,
        cursor: &QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        let since_zxid = reader.i64()?;
        let mut read_vector = |event_type| -> Result<_, Failure> {
            Ok(strings(reader.string_vector()?).map(move |path| (event_type, path)))
        };
        let vectors = [
            read_vector(event::DATA_CHANGED)?,
            read_vector(event::CREATED)?,
            read_vector(event::CHILDREN_CHANGED)?,
        ];

        let finished_count = out.len() - cursor.response_offset - HEADER_BYTES;
        let mut watches = vectors.into_iter().flatten().skip(finished_count).peekable();
        while let Some((event_type, path)) = watches.next() {
            out.push(self.missed_event(read, event_type, path, since_zxid)?);
            if watches.peek().is_some() && self.store.should_yield(read.slice) {
                return Ok(false);
            }
        }

        if opcode == op::SET_WATCHES2 {
            let persistent_watches = [reader.string_vector()?, reader.string_vector()?];
            out.extend(persistent_watches.into_iter().flat_map(strings).map(|_| event::NONE));
        }
        Ok(true)
    }

    /// The event that a watch for `event_type` has missed. Events other than deletions are
    /// suppressed for znodes that the client may not read.
    fn missed_event(
        &self,
        read: &ReadContext<'_>,
        event_type: u8,
        path: &[u8],
        since_zxid: i64,
    ) -> Result<u8, ReadError> {
        let Some(node) = self.store.node(path, read.access)?.map(Node::meta) else {
            return Ok(if event_type == event::CREATED { event::NONE } else { event::DELETED });
        };

        let has_changed = match event_type {
            event::DATA_CHANGED => node.mzxid as i64 > since_zxid,
            event::CHILDREN_CHANGED => node.pzxid as i64 > since_zxid,
            _ => true,
        };
        let is_visible =
            has_changed && read.permissions.check(&self.store, node.acl, perm::READ).is_ok();
        Ok(if is_visible { event_type } else { event::NONE })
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

fn read_path<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], i32> {
    reader.bytes()?.ok_or(code::MARSHALLING_ERROR)
}

//! ClickHouse Keeper's list operations. They list only the ephemeral or non-ephemeral children of a
//! znode, its children with their `Stat`s and data, or all its descendants.

use std::ops::ControlFlow;

use quorate_api::{QueryCursor, Rate};

use super::super::acl::perm;
use super::super::failure::Failure;
use super::super::jute::{self, Reader, Stat, Write};
use super::super::node::{Node, NodeKind};
use super::super::ops::{WatchedPath, code, op};
use super::super::read::{OUTPUT, ReadContext};
use super::super::{Tree, paths};

/// A list request, such as `getChildren2` or one of Keeper's extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListRequest<'a> {
    pub op: i32,
    pub target: WatchedPath<'a>,
    /// `Some(true)` lists only ephemeral znodes, and `Some(false)` lists only non-ephemeral znodes.
    ephemeral_filter: Option<bool>,
    with_stats: bool,
    with_data: bool,
    limit: u32,
}

/// Selects what one scan over the listed znodes writes. Each column is a separate vector in the
/// response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Column {
    Names,
    Paths,
    Stats,
    Data,
}

impl<'a> ListRequest<'a> {
    pub fn read(op: i32, reader: &mut Reader<'a>) -> jute::Result<ListRequest<'a>> {
        let target = WatchedPath {
            path: reader.bytes()?,
            watch: op != op::LIST_RECURSIVE && reader.bool()?,
        };
        let mut request = ListRequest {
            op,
            target,
            ephemeral_filter: None,
            with_stats: false,
            with_data: false,
            limit: u32::MAX,
        };
        if matches!(op, op::FILTERED_LIST | op::LIST_WITH_DATA) {
            request.ephemeral_filter = match reader.byte()? {
                1 => Some(false),
                2 => Some(true),
                _ => None,
            };
        }
        if op == op::LIST_WITH_DATA {
            request.with_stats = reader.bool()?;
            request.with_data = reader.bool()?;
        } else if op == op::LIST_RECURSIVE {
            request.limit = reader.i32()? as u32;
        }
        Ok(request)
    }

    /// Skips the body of a successful response.
    pub fn skip_response(&self, response: &mut Reader<'_>) -> jute::Result<()> {
        response.string_vector()?;
        if self.op != op::LIST_RECURSIVE {
            Stat::read(response)?;
        }
        if self.op == op::LIST_WITH_DATA {
            (0..response.count(1)?).try_for_each(|_| Stat::read(response).map(drop))?;
            response.string_vector()?;
        }
        Ok(())
    }

    /// Lists the scans that build the response. Each has a column, and the key prefix to scan. The
    /// prefix is `None` if the client did not request the column, which then stays empty.
    fn scans(&self, path: &[u8]) -> Vec<(Column, Option<Vec<u8>>)> {
        if self.op == op::LIST_RECURSIVE {
            return paths::descendant_prefixes(path)
                .into_iter()
                .map(|prefix| (Column::Paths, Some(prefix)))
                .collect();
        }
        let columns = [
            (Column::Names, true),
            (Column::Stats, self.with_stats),
            (Column::Data, self.with_data),
        ];
        let columns = columns.into_iter().take(if self.op == op::LIST_WITH_DATA { 3 } else { 1 });
        columns
            .map(|(column, is_requested)| {
                (column, is_requested.then(|| paths::children_prefix(path)))
            })
            .collect()
    }

    fn includes(&self, node: Node<'_>) -> bool {
        let is_ephemeral = matches!(node.kind(), NodeKind::Ephemeral { .. });
        self.ephemeral_filter.is_none_or(|ephemeral_filter| ephemeral_filter == is_ephemeral)
    }

    /// Whether each child's ACL must be checked. The parent's ACL is enough only if the response
    /// reveals nothing but the children's names.
    fn needs_child_acls(&self) -> bool {
        self.ephemeral_filter.is_some()
            || self.with_stats
            || self.with_data
            || self.op == op::LIST_RECURSIVE
    }
}

impl Tree {
    /// Appends the response to a list request. Returns false if the request needs another turn.
    /// `cursor.bytes` is the offset of the current vector in the response, and `cursor.count` is
    /// the vector's length so far.
    pub(in super::super) fn list(
        &self,
        read: &ReadContext<'_>,
        request: &ListRequest<'_>,
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        let path = request.target.path.ok_or(code::MARSHALLING_ERROR)?;
        let parent = self.authorized_node(read, path, perm::READ)?;
        let is_full = |cursor: &QueryCursor| cursor.count == u64::from(request.limit);

        for (column, prefix) in request.scans(path).into_iter().skip(cursor.finished_scans) {
            // Each scan starts a new vector, except that all `Paths` scans share one.
            if cursor.key.is_empty() && (column != Column::Paths || cursor.finished_scans == 0) {
                cursor.bytes = (out.len() - cursor.response_offset) as u64;
                cursor.count = 0;
                out.put_i32(0);
            }

            let is_done = match prefix.filter(|_| !is_full(cursor)) {
                Some(prefix) => self.scan_column(read, request, column, &prefix, cursor, out)?,
                None => true,
            };

            let count_offset = cursor.response_offset + cursor.bytes as usize;
            out[count_offset..count_offset + 4]
                .copy_from_slice(&(cursor.count as i32).to_be_bytes());
            if is_full(cursor) {
                break;
            }
            if !is_done {
                return Ok(false);
            }
            if column == Column::Names {
                parent.stat().write(out);
            }
            cursor.finished_scans += 1;
        }
        Ok(true)
    }

    /// Appends one column of the znodes under a key prefix, up to the request's limit. Returns
    /// false if the scan needs another turn.
    fn scan_column(
        &self,
        read: &ReadContext<'_>,
        request: &ListRequest<'_>,
        column: Column,
        prefix: &[u8],
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        let QueryCursor { key: last_key, count, .. } = cursor;
        let mut key_buf = Vec::new();
        let mut path = Vec::new();
        let mut result = Ok(false);

        let is_done =
            self.store.scan_prefix(prefix, last_key, read.slice, read.access, |key, node| {
                read.meter().charge_each(Rate::TRANSFER, key.len());
                key.copy_to(&mut key_buf);
                paths::key_to_path(&key_buf, &mut path);

                result = self.write_item(read, request, column, &path, node, out);
                *count += u64::from(result == Ok(true));
                match result.is_err() || *count == u64::from(request.limit) {
                    true => ControlFlow::Break(()),
                    false => ControlFlow::Continue(()),
                }
            })?;
        result.map(|_| is_done)
    }

    /// Appends one column of a znode. Returns false if the request does not select the znode.
    fn write_item(
        &self,
        read: &ReadContext<'_>,
        request: &ListRequest<'_>,
        column: Column,
        path: &[u8],
        node: Node<'_>,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        if request.needs_child_acls() {
            read.permissions.check(&self.store, node.acl(), perm::READ)?;
        }
        if !request.includes(node) {
            return Ok(false);
        }

        let start_len = out.len();
        match column {
            Column::Names => out.put_bytes(paths::split(path).1),
            Column::Paths => out.put_bytes(path),
            Column::Stats => node.stat().write(out),
            Column::Data => {
                out.put_bytes(self.store.load_data(path, node, read.access)?.unwrap_or_default())
            }
        }
        read.meter().charge_each(OUTPUT, out.len() - start_len);
        Ok(true)
    }
}

//! ClickHouse Keeper's list operations. They list only the ephemeral or non-ephemeral children of a
//! znode, its children with their `Stat`s and data, or all its descendants.

use quorate_api::{BYTES_PER_VISIT, QueryCursor};
use quorate_tables::Key;
use quorate_tables::access::Fallible;

use super::super::acl::{AuthIds, perm};
use super::super::apply::ACL_BYTES_PER_VISIT;
use super::super::failure::Failure;
use super::super::jute::{self, Reader, Stat, Write};
use super::super::node::{Node, NodeKind};
use super::super::ops::{WatchedPath, code, op};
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

impl Column {
    fn write(self, path: &[u8], node: Node<'_>, out: &mut Vec<u8>) {
        match self {
            Column::Names => out.put_bytes(paths::split(path).1),
            Column::Paths => out.put_bytes(path),
            Column::Stats => node.stat().write(out),
            Column::Data => out.put_bytes(node.data().unwrap_or_default()),
        }
    }
}

impl Tree {
    pub(super) fn acl_cost(&self, node: Node<'_>) -> usize {
        self.store.acl(node.acl()).len() / ACL_BYTES_PER_VISIT
    }

    /// Appends the response to a list request. Returns false if the request needs another turn.
    /// `cursor.bytes` is the offset of the current vector in the response, and `cursor.count` is
    /// the vector's length so far.
    pub(in super::super) fn list(
        &self,
        request: &ListRequest<'_>,
        ids: AuthIds<'_>,
        cursor: &mut QueryCursor,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<bool, Failure> {
        let path = request.target.path.ok_or(code::MARSHALLING_ERROR)?;
        let parent = self.authorized_node(path, perm::READ, ids, access)?;
        let mut key = Vec::new();
        let mut child_path = Vec::new();
        let mut result = Ok(());
        let is_full = |cursor: &QueryCursor| cursor.count == u64::from(request.limit);

        for (column, prefix) in request.scans(path).into_iter().skip(cursor.finished_scans) {
            // Each scan starts a new vector, except that all `Paths` scans share one.
            if cursor.key.is_empty() && (column != Column::Paths || cursor.finished_scans == 0) {
                cursor.bytes = (out.len() - cursor.response_offset) as u64;
                cursor.count = 0;
                out.put_i32(0);
            }

            let visit = |cursor: &mut QueryCursor, stored_key: Key<'_>, node: Node<'_>| {
                if result.is_ok() && !is_full(cursor) && request.needs_child_acls() {
                    result = self.check_acl(node.acl(), perm::READ, ids);
                }
                if result.is_err() || is_full(cursor) {
                    return 0;
                }

                stored_key.copy_to(&mut key);
                paths::key_to_path(&key, &mut child_path);
                let start_len = out.len();
                if request.includes(node) {
                    cursor.count += 1;
                    column.write(&child_path, node, out);
                }
                (out.len() - start_len) / BYTES_PER_VISIT + self.acl_cost(node)
            };
            let is_done = match prefix {
                Some(prefix) => self.store.scan_prefix(&prefix, cursor, visits, access, visit)?,
                None => true,
            };
            result?;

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
}

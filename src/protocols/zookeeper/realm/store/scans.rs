//! Visits the children or the descendants of a znode, one slice at a time.

use std::ops::{Bound, ControlFlow};

use quorate_api::{Meter, QueryCursor};
use quorate_tables::Key;
use quorate_tables::access::{Access, Cursor, Required};

use super::Store;
use super::table::NODES;
use crate::realm::node::{Node, NodeMeta};
use crate::realm::paths;

/// The work that a command or a query may do before it yields.
#[derive(Clone, Copy)]
pub struct Slice<'m> {
    pub meter: &'m Meter,
    /// The value of `Meter::work` at which the slice ends.
    end: usize,
}

impl<'m> Slice<'m> {
    /// The rest of the meter's own slice.
    #[inline]
    pub fn of(meter: &'m Meter) -> Slice<'m> {
        Slice::with_length(meter, meter.slice_left())
    }

    /// A slice that begins now.
    #[inline]
    pub fn with_length(meter: &'m Meter, length: usize) -> Slice<'m> {
        Slice { meter, end: meter.work().saturating_add(length) }
    }

    #[inline]
    pub(super) fn is_used_up(self) -> bool {
        self.meter.work() >= self.end
    }
}

/// Where a scan of `prefix` resumes. `last_key` is empty if the scan has not begun.
fn resume_bound<'k>(prefix: &'k [u8], last_key: &'k [u8]) -> Bound<&'k [u8]> {
    if last_key.is_empty() { Bound::Included(prefix) } else { Bound::Excluded(last_key) }
}

impl Store {
    /// Calls `visit` for the znodes in the table whose keys are longer than `prefix` and start with
    /// it. Returns true, and clears `last_key`, if the scan is complete or `visit` has ended it.
    /// Otherwise the next call resumes after `last_key`. A query always visits at least one znode.
    pub fn scan_prefix<A: Access>(
        &self,
        prefix: &[u8],
        last_key: &mut Vec<u8>,
        slice: Slice<'_>,
        access: A,
        mut visit: impl FnMut(Key<'_>, Node<'_>) -> ControlFlow<()>,
    ) -> Result<bool, A::Error> {
        let from = resume_bound(prefix, last_key);
        let nodes = &self.tables[NODES];
        let awaits_start = self.awaits_repair(access, |access| {
            let mut records = nodes.ascend(from, access)?;
            records.try_next()?.map_or(Ok(None), |_| records.try_next())
        });
        if awaits_start {
            return Ok(false);
        }

        let mut records = nodes.ascend(from, access)?;
        while let Some((key, record)) = records.try_next()?
            && key.starts_with(prefix)
        {
            if key.len() <= prefix.len().max(1) {
                continue; // The root is neither its own child nor its own descendant.
            }
            if visit(key, Node::new(record)).is_break() {
                break;
            }

            let must_pause = self.should_yield(slice)
                || self.awaits_repair(access, |access| {
                    nodes.ascend(Bound::Excluded(&key.to_vec()), access)?.try_next()
                });
            if must_pause {
                key.copy_to(last_key);
                return Ok(false);
            }
        }

        last_key.clear();
        Ok(true)
    }

    /// The number of a znode's descendants in the table. Visits none of them.
    pub fn count_descendants<A: Access>(&self, path: &[u8], access: A) -> Result<u64, A::Error> {
        let nodes = &self.tables[NODES];
        if paths::is_root(path) {
            return Ok(nodes.len() - 1);
        }

        let prefixes = paths::descendant_prefixes(path);
        prefixes.iter().map(|prefix| nodes.count_prefix(prefix, access)).sum()
    }

    /// Calls `visit` for each descendant of a znode other than the root, in key order, and as the
    /// current command has left it. `visit` gets the length of the path, and `None` for a znode
    /// that the command has deleted. Returns false if the scan needs another turn with `cursor`.
    pub fn scan_descendants(
        &self,
        path: &[u8],
        cursor: &mut QueryCursor,
        access: Required<'_>,
        mut visit: impl FnMut(usize, Option<NodeMeta>) -> Result<(), i32>,
    ) -> Result<bool, i32> {
        for prefix in paths::descendant_prefixes(path).iter().skip(cursor.finished_scans) {
            if !self.scan_with_buffer(prefix, &mut cursor.key, access, &mut visit)? {
                return Ok(false);
            }
            cursor.finished_scans += 1;
        }
        Ok(true)
    }

    /// Merges a scan of the table with the changes of the current multi.
    fn scan_with_buffer(
        &self,
        prefix: &[u8],
        last_key: &mut Vec<u8>,
        access: Required<'_>,
        visit: &mut impl FnMut(usize, Option<NodeMeta>) -> Result<(), i32>,
    ) -> Result<bool, i32> {
        let changes = self.buffer.range(resume_bound(prefix, last_key), Bound::Unbounded);
        let mut changes = changes.take_while(|(key, _)| key.starts_with(prefix)).peekable();

        let mut visit_up_to = |key: Key<'_>, node: Node<'_>| {
            while let Some((new_key, meta)) = changes.next_if(|(next, _)| key.compare(next).is_gt())
            {
                visit(new_key.len(), meta)?;
            }
            let change = changes.next_if(|(next, _)| key.compare(next).is_eq());
            visit(key.len(), change.map_or(Some(node.meta()), |(_, meta)| meta))
        };

        let mut result = Ok(());
        let slice = Slice::of(access.meter());
        let Ok(is_done) = self.scan_prefix(prefix, last_key, slice, access, |key, node| {
            result = visit_up_to(key, node);
            if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        result?;

        if is_done {
            changes.try_for_each(|(key, meta)| visit(key.len(), meta))?;
        }
        Ok(is_done)
    }

    /// The highest key below `before` that belongs to a descendant of a znode other than the root.
    /// An empty `before` means no bound. The current multi may have deleted that descendant.
    pub fn previous_descendant<A: Access>(
        &self,
        path: &[u8],
        before: &[u8],
        access: A,
    ) -> Result<Option<Vec<u8>>, A::Error> {
        for prefix in paths::descendant_prefixes(path).iter().rev() {
            let mut prefix_end = prefix.clone();
            *prefix_end.last_mut().expect("only the root has an empty prefix") += 1;
            let end = if before.is_empty() { &prefix_end[..] } else { before.min(&prefix_end) };
            if end <= &prefix[..] {
                continue;
            }

            let record = self.tables[NODES].descend(Bound::Excluded(end), access)?.try_next()?;
            let change = self.buffer.range(Bound::Unbounded, Bound::Excluded(end)).next_back();
            let key = record.map(|(key, _)| key.to_vec()).max(change.map(|(key, _)| key.to_vec()));
            if let Some(key) = key.filter(|key| key.starts_with(prefix)) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }
}

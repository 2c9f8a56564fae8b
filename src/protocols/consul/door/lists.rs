//! Builds responses that list the records of a table, a bounded number in each turn. All turns read
//! the same immutable state, so a response of any length is consistent and does not stall other
//! clients.
//!
//! The session calls a handler again, with the same `Reply`, as long as the handler returns
//! `Progress::Continue`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quorate_tables::Table;

use crate::codecs::filter::{Fields, Filter};
use crate::door::cursor::{ListCursor, Rank, SortedRow};
use crate::door::error::server_error;
use crate::door::json::put_text;
use crate::door::progress::{Progress, ReadResult};
use crate::door::reply::Reply;
use crate::door::request::Request;
use crate::realm::State;
use crate::realm::tables::{TableId, key};

/// The maximum number of records that one turn converts to JSON rows. Each row may also read a few
/// related records.
const ROWS_PER_TURN: usize = 250;
/// The maximum number of records that one turn scans if it writes no rows for them.
pub const SCANS_PER_TURN: usize = 1_000;
/// Once a turn has written or filtered this many bytes, it starts no further row.
pub const BYTES_PER_TURN: usize = 64 << 10;
/// The work that each turn of a list response charges to the edge's work budget, even if a filter
/// rejects all its rows.
pub const SLICE_WORK: usize = quorate_base::work::TURN_BUDGET / 4;

/// The records of a table whose keys have a given prefix.
pub struct ListSource<'a> {
    table: &'a Table,
    prefix: Vec<u8>,
    /// Which of the zero-separated parts of a record's key holds the node's name, counted from 0.
    node_name_part: usize,
    /// The key at which the requested page starts. An empty key selects the first page.
    start_key: Vec<u8>,
    limit: Option<u64>,
}

impl<'a> ListSource<'a> {
    /// Selects the records of `table` whose keys start with the parts in `names`. If `names` is
    /// empty, selects all records.
    pub fn by_names(state: &'a State, table: TableId, names: &[&str]) -> ListSource<'a> {
        let prefix = if names.is_empty() { Vec::new() } else { key(&[names, &[""]].concat()) };
        let node_name_part = usize::from(table == TableId::Instances);
        ListSource {
            table: state.table(table),
            prefix,
            node_name_part,
            start_key: Vec::new(),
            limit: None,
        }
    }

    /// Extracts the name of a record's node from the record's key. The name is in lower case.
    pub fn node_name<'b>(&self, row_key: &'b [u8]) -> &'b str {
        let name = row_key.split(|byte| *byte == 0).nth(self.node_name_part).unwrap_or_default();
        std::str::from_utf8(name).unwrap_or_default()
    }

    /// Selects the entries of the key-value store under `prefix`.
    pub fn keys(state: &'a State, prefix: &[u8]) -> ListSource<'a> {
        ListSource { prefix: prefix.to_vec(), ..ListSource::by_names(state, TableId::Keys, &[]) }
    }

    /// Restricts the list to at most `limit` rows, starting at `start_key`.
    pub fn page(self, start_key: Vec<u8>, limit: Option<u64>) -> ListSource<'a> {
        ListSource { start_key, limit, ..self }
    }
}

/// Limits the rows and bytes that a list produces in one turn.
struct TurnLimit {
    remaining_rows: usize,
    start_bytes: usize,
}

impl TurnLimit {
    fn new(start_bytes: usize) -> TurnLimit {
        TurnLimit { remaining_rows: ROWS_PER_TURN, start_bytes }
    }

    /// Counts another row, or returns false if that row must wait for the next turn. The list has
    /// written or filtered `bytes` bytes so far.
    fn admit_row(&mut self, bytes: usize, table: &Table) -> bool {
        if self.remaining_rows == 0
            || bytes - self.start_bytes >= BYTES_PER_TURN
            || table.should_pause()
        {
            return false;
        }
        self.remaining_rows -= 1;
        true
    }
}

impl ListCursor {
    /// Writes the next of the sorted rows. Returns false if some remain for the next turn.
    fn add_sorted_rows(
        &mut self,
        body: &mut Vec<u8>,
        source: &ListSource<'_>,
        turn: &mut TurnLimit,
        render: &mut impl FnMut(&mut RowWriter<'_>, &[u8], &[u8]),
    ) -> bool {
        let limit = source.limit.unwrap_or(u64::MAX);
        while let Some(SortedRow { key: row_key, record, .. }) =
            self.sorted_rows.get_mut(self.sorted_position)
            && self.row_count < limit
        {
            if !turn.admit_row(body.len() + self.matched_bytes, source.table) {
                return false;
            }

            self.sorted_position += 1;
            let row_key = std::mem::take(row_key);
            let record = record.take();
            let record = record.as_deref().or_else(|| source.table.get(&row_key));
            record.map(|record| self.add(body, &row_key, record, render));
        }
        true
    }

    /// Writes the next rows in the order of the table, unless the list is sorted. Returns false if
    /// some remain for the next turn.
    fn add_table_rows(
        &mut self,
        body: &mut Vec<u8>,
        source: &ListSource<'_>,
        turn: &mut TurnLimit,
        render: &mut impl FnMut(&mut RowWriter<'_>, &[u8], &[u8]),
    ) -> bool {
        let limit = source.limit.unwrap_or(u64::MAX);
        let mut key = Vec::new();

        // Restart the table scan at `next_key` each time `render` asks to skip a prefix.
        'seek: while !self.is_sorted {
            for (table_key, record) in source.table.ascend(Bound::Included(&self.next_key)) {
                if !table_key.starts_with(&source.prefix) || self.row_count == limit {
                    break 'seek;
                }
                if !turn.admit_row(body.len() + self.matched_bytes, source.table) {
                    self.next_key = table_key.to_vec();
                    return false;
                }

                table_key.copy_to(&mut key);
                if let Some(prefix) = self.add(body, &key, record, render) {
                    self.next_key = prefix_end(&prefix);
                    match self.next_key.is_empty() {
                        true => break 'seek,
                        false => continue 'seek,
                    }
                }
            }
            break;
        }
        true
    }

    /// Calls `render` to write the rows of one record. Returns `RowWriter::skip_prefix`, if
    /// `render` has set it.
    fn add(
        &mut self,
        out: &mut Vec<u8>,
        key: &[u8],
        record: &[u8],
        render: &mut impl FnMut(&mut RowWriter<'_>, &[u8], &[u8]),
    ) -> Option<Vec<u8>> {
        let ListCursor { row_count, filter, matched_bytes, tags, .. } = self;
        let mut rows = RowWriter {
            out,
            row_count,
            filter: filter.as_ref(),
            matched_bytes,
            tags,
            skip_prefix: None,
        };
        render(&mut rows, key, record);
        rows.skip_prefix
    }
}

/// Writes the JSON rows that one record contributes to a response. A record may produce any number
/// of rows.
pub struct RowWriter<'a> {
    out: &'a mut Vec<u8>,
    row_count: &'a mut u64,
    filter: Option<&'a Filter>,
    matched_bytes: &'a mut usize,
    /// The tags of each service name. A handler collects them here over several records, and then
    /// writes one row for them all.
    pub tags: &'a mut BTreeMap<String, BTreeSet<String>>,
    /// If set, the list skips all remaining records with this key prefix.
    pub skip_prefix: Option<Vec<u8>>,
}

impl RowWriter<'_> {
    pub fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.put(None, write);
    }

    /// Adds a row as the value of the key `name`. Use this method if the response is a JSON object
    /// instead of an array.
    pub fn add_named(&mut self, name: &str, write: impl FnOnce(&mut Vec<u8>)) {
        self.put(Some(name), write);
    }

    /// Tests a row against the filter without adding it.
    pub fn accepts(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let length = self.out.len();
        let row_count = *self.row_count;
        if self.filter.is_some() {
            self.put(None, write);
            self.out.truncate(length);
        }
        std::mem::replace(self.row_count, row_count) > row_count || self.filter.is_none()
    }

    /// Like `add_named`, but bypasses the filter. Use this method for a row that aggregates rows
    /// already tested with `accepts`.
    pub fn add_summary(&mut self, name: &str, write: impl FnOnce(&mut Vec<u8>)) {
        let filter = self.filter.take();
        self.put(Some(name), write);
        self.filter = filter;
    }

    fn put(&mut self, name: Option<&str>, write: impl FnOnce(&mut Vec<u8>)) {
        let rollback_len = self.out.len();
        if *self.row_count > 0 {
            self.out.push(b',');
        }
        if let Some(name) = name {
            put_text(self.out, name);
            self.out.push(b':');
        }
        let start = self.out.len();
        write(self.out);
        let is_match = |filter: &Filter| {
            *self.matched_bytes += filter.cost * (self.out.len() - start);
            filter.matches(&serde_json::from_slice(&self.out[start..]).unwrap_or_default())
        };
        match self.filter.is_none_or(is_match) {
            true => *self.row_count += 1,
            false => self.out.truncate(rollback_len),
        }
    }
}

/// Returns the smallest key above all keys that start with `prefix`, or an empty key if there is
/// none.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.last() == Some(&0xff) {
        end.pop();
    }
    end.last_mut().into_iter().for_each(|last| *last += 1);
    end
}

impl Reply {
    /// Writes a JSON array, calling `render` for each record. `fields` are the fields that
    /// `?filter` may refer to.
    pub fn list(
        &mut self,
        request: &Request,
        fields: &'static Fields,
        source: &ListSource<'_>,
        render: impl FnMut(&mut RowWriter<'_>, &[u8], &[u8]),
    ) -> ReadResult {
        self.list_enclosed(request, fields, source, (b"[", b"]"), render)
    }

    /// Like `list`, but encloses the rows in `head` and `tail`.
    pub fn list_enclosed(
        &mut self,
        request: &Request,
        fields: &'static Fields,
        source: &ListSource<'_>,
        (head, tail): (&[u8], &[u8]),
        mut render: impl FnMut(&mut RowWriter<'_>, &[u8], &[u8]),
    ) -> ReadResult {
        let Reply { body, cursor, .. } = self;
        if !cursor.has_started {
            if let Some(text) = request.non_empty_param("filter").filter(|_| !fields.is_empty()) {
                cursor.filter = Some(Filter::new(&text, fields).map_err(server_error)?);
            }
            cursor.has_started = true;
            cursor.next_key.clone_from((&source.prefix).max(&source.start_key));
            body.extend_from_slice(head);
        }

        let mut turn = TurnLimit::new(body.len() + cursor.matched_bytes);
        if !cursor.add_sorted_rows(body, source, &mut turn, &mut render)
            || !cursor.add_table_rows(body, source, &mut turn, &mut render)
        {
            return Ok(Progress::Continue);
        }

        body.extend_from_slice(tail);
        Ok(Progress::Done)
    }

    /// Orders the records by the result of `rank`, and drops those for which it returns `None`.
    /// Call this method before `list`.
    pub fn sort(
        &mut self,
        source: &ListSource<'_>,
        mut rank: impl FnMut(&[u8]) -> Option<Rank>,
    ) -> Progress {
        let ListCursor { next_key, sorted_rows, is_sorted, .. } = &mut self.cursor;
        if *is_sorted {
            return Progress::Done;
        }
        let start_key = next_key.as_slice().max(&source.prefix).to_vec();
        for (index, (table_key, _)) in source.table.ascend(Bound::Included(&start_key)).enumerate()
        {
            if !table_key.starts_with(&source.prefix) {
                break;
            }
            let row_key = table_key.to_vec();
            if index == ROWS_PER_TURN || source.table.should_pause() {
                *next_key = row_key;
                return Progress::Continue;
            }
            sorted_rows.extend(rank(&row_key).map(|rank| SortedRow {
                rank,
                key: row_key,
                record: None,
            }));
        }
        sorted_rows.sort_by(|a, b| a.rank.total_cmp(&b.rank));
        *is_sorted = true;
        Progress::Done
    }

    /// Adds rows that are not in the table, each with its rank, key and data. Call this method
    /// before `sort`.
    pub fn add_extra_rows(&mut self, extra_rows: impl Iterator<Item = (Rank, Vec<u8>, Vec<u8>)>) {
        let ListCursor { next_key, sorted_rows, is_sorted, .. } = &mut self.cursor;
        if next_key.is_empty() && !*is_sorted {
            let rows = extra_rows.map(|(rank, row_key, record)| SortedRow {
                rank,
                key: row_key,
                record: Some(record),
            });
            *sorted_rows = rows.collect();
        }
    }

    /// The highest rank among the rows that `sort` has ordered, or `None` if there are no rows.
    pub fn last_rank(&self) -> Option<Rank> {
        self.cursor.sorted_rows.last().map(|last| last.rank)
    }

    /// Keeps only the first `limit` of the rows that `sort` has ordered.
    pub fn truncate_rows(&mut self, limit: usize) {
        self.cursor.sorted_rows.truncate(limit);
    }

    /// Calls `inspect` with each record's key and data, to get the record's modification index and
    /// whether the caller may read it. Returns the largest index and whether any record is
    /// readable, or `None` if the scan must continue in the next turn. Call this method before
    /// `list`.
    pub fn scan_max_index(
        &mut self,
        source: &ListSource<'_>,
        inspect: impl Fn(&[u8], &[u8]) -> Option<(u64, bool)>,
    ) -> Option<(u64, bool)> {
        let ListCursor { next_key, max_index, has_visible_record, is_scan_complete, .. } =
            &mut self.cursor;
        if *is_scan_complete {
            return Some((*max_index, *has_visible_record));
        }
        let start_key = next_key.as_slice().max(&source.prefix).to_vec();
        let mut key = Vec::new();
        for (index, (table_key, record)) in
            source.table.ascend(Bound::Included(&start_key)).enumerate()
        {
            if !table_key.starts_with(&source.prefix) {
                break;
            }
            table_key.copy_to(&mut key);
            if index == SCANS_PER_TURN || source.table.should_pause() {
                *next_key = key;
                return None;
            }
            if let Some((record_index, is_visible)) = inspect(&key, record) {
                *max_index = (*max_index).max(record_index);
                *has_visible_record = *has_visible_record || is_visible;
            }
        }
        *is_scan_complete = true;
        Some((*max_index, *has_visible_record))
    }

    /// Whether the headers are final, so that the body written so far can be sent.
    pub fn has_started(&self) -> bool {
        self.cursor.has_started
    }
}

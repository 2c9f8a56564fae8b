//! Builds responses that list the records of a table, a bounded number in each turn. All turns read
//! the same immutable state, so a response of any length is consistent and does not stall other
//! clients.
//!
//! The session calls a handler again, with the same `Reply`, as long as the handler returns
//! `Progress::Continue`. If the meter runs out within a record, the list removes that record's
//! rows, so that a worker can continue with it.

use std::ops::Bound;

use quorate_base::meter::{Meter, Rate};
use quorate_tables::PagedTable;
use quorate_tables::access::{Cursor, ReadError};

use crate::codecs::filter::{Fields, Filter};
use crate::codecs::parse_json;
use crate::door::cursor::{ListCursor, Rank, SortedRow, StepLimit, TagsByService};
use crate::door::error::server_error;
use crate::door::json::{BODY_BYTE, check_growth, put_text};
use crate::door::progress::{Progress, ReadResult};
use crate::door::reply::Reply;
use crate::door::request::Request;
use crate::realm::Reader;
use crate::realm::tables::{TableId, key};

/// The records of a table whose keys have a given prefix.
pub struct ListSource<'a> {
    state: Reader<'a>,
    table: &'a PagedTable,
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
    pub fn by_names(state: Reader<'a>, table: TableId, names: &[&str]) -> ListSource<'a> {
        let prefix = if names.is_empty() { Vec::new() } else { key(&[names, &[""]].concat()) };
        ListSource::by_prefix(state, table, prefix)
    }

    pub fn by_prefix(state: Reader<'a>, table: TableId, prefix: Vec<u8>) -> ListSource<'a> {
        ListSource {
            state,
            table: state.state().table(table).as_paged(),
            prefix,
            node_name_part: usize::from(table == TableId::Instances),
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
    pub fn keys(state: Reader<'a>, prefix: &[u8]) -> ListSource<'a> {
        ListSource {
            state,
            table: state.state().keys(),
            prefix: prefix.to_vec(),
            node_name_part: 0,
            start_key: Vec::new(),
            limit: None,
        }
    }

    /// Restricts the list to at most `limit` rows, starting at `start_key`.
    pub fn page(self, start_key: Vec<u8>, limit: Option<u64>) -> ListSource<'a> {
        ListSource { start_key, limit, ..self }
    }
}

/// One step of a list, which calls `render` for each record.
struct ListStep<'a, F> {
    source: &'a ListSource<'a>,
    body: &'a mut Vec<u8>,
    cursor: &'a mut ListCursor,
    limit: StepLimit<'a>,
    /// The work of each record besides its reads and its output.
    record_cost: usize,
    render: F,
}

impl<F: FnMut(&mut RowWriter<'_>, &[u8], &[u8]) -> Result<(), ReadError>> ListStep<'_, F> {
    fn is_page_full(&self) -> bool {
        self.source.limit.is_some_and(|limit| self.cursor.row_count >= limit)
    }

    /// Writes the next of the sorted rows. Returns false if some remain for the next step.
    fn add_sorted_rows(&mut self) -> Result<bool, ReadError> {
        while let Some(row) = self.cursor.sorted_rows.get(self.cursor.sorted_position).cloned()
            && !self.is_page_full()
        {
            if self.limit.is_reached(self.body.len()) {
                return Ok(false);
            }

            let record = match row.record.as_deref() {
                None => self.source.table.get(&row.key, self.source.state.access())?,
                record => record,
            };
            if let Some(record) = record {
                self.add(&row.key, record)?;
            }
            self.cursor.sorted_position += 1;
        }
        Ok(true)
    }

    /// Writes the next rows in the order of the table. Returns false if some remain for the next
    /// step.
    fn add_table_rows(&mut self) -> Result<bool, ReadError> {
        let ListSource { state, table, prefix, .. } = self.source;
        let mut key = Vec::new();

        // Restart the table scan at `next_key` each time `render` asks to skip a prefix.
        'seek: loop {
            let mut records =
                table.ascend(Bound::Included(&self.cursor.next_key), state.access())?;
            while let Some((table_key, record)) = records.try_next()? {
                if !table_key.starts_with(prefix) || self.is_page_full() {
                    break;
                }
                if self.limit.is_reached(self.body.len()) {
                    return Ok(false);
                }

                table_key.copy_to(&mut key);
                let Some(skipped_prefix) = self.add(&key, record)? else {
                    self.cursor.next_key.clone_from(&key);
                    self.cursor.next_key.push(0);
                    continue;
                };

                self.cursor.next_key = prefix_end(&skipped_prefix);
                if self.cursor.next_key.is_empty() {
                    break;
                }
                continue 'seek;
            }
            return Ok(true);
        }
    }

    /// Writes all rows of one record, or none. Returns `RowWriter::skip_prefix`, if `render` has
    /// set it.
    fn add(&mut self, key: &[u8], record: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        let meter = self.source.state.meter();
        meter.charge(self.record_cost + Rate::TRANSFER.cost(key.len() + record.len()));

        let body_len = self.body.len();
        let ListCursor { row_count, filter, tags, .. } = &mut *self.cursor;
        let mut rows = RowWriter {
            out: &mut *self.body,
            row_count: *row_count,
            filter: filter.as_ref(),
            meter,
            tags,
            skip_prefix: None,
        };

        match (self.render)(&mut rows, key, record) {
            Ok(()) => {
                *row_count = rows.row_count;
                Ok(rows.skip_prefix)
            }
            Err(error) => {
                self.body.truncate(body_len);
                Err(error)
            }
        }
    }
}

/// Writes the JSON rows that one record contributes to a response. A record may produce any number
/// of rows.
pub struct RowWriter<'a> {
    out: &'a mut Vec<u8>,
    row_count: u64,
    filter: Option<&'a Filter>,
    meter: &'a Meter,
    /// A handler collects tags here over several records, and then writes one row for them all.
    pub tags: &'a mut TagsByService,
    /// If set, the list skips all remaining records with this key prefix.
    pub skip_prefix: Option<Vec<u8>>,
}

impl RowWriter<'_> {
    pub fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Result<(), ReadError> {
        self.try_add(None, |out| {
            write(out);
            Ok(())
        })
    }

    /// Like `add`, for a row that takes further reads. If the response is a JSON object instead of
    /// an array, the row is the value of the key `name`.
    pub fn try_add(
        &mut self,
        name: Option<&str>,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        let rollback_len = self.out.len();
        self.begin_row(name);

        let start = self.out.len();
        write(self.out)?;
        self.meter.charge_each(BODY_BYTE, self.out.len() - rollback_len);
        self.meter.check_memory(self.out.len())?;

        match self.matches_filter(start)? {
            true => self.row_count += 1,
            false => self.out.truncate(rollback_len),
        }
        Ok(())
    }

    /// Tests a row against the filter without adding it.
    pub fn accepts(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), ReadError>,
    ) -> Result<bool, ReadError> {
        let start = self.out.len();
        write(self.out)?;
        check_growth(self.out, start, self.meter)?;

        let is_match = self.matches_filter(start)?;
        self.out.truncate(start);
        Ok(is_match)
    }

    /// Adds the value of the key `name`, bypassing the filter. Use this method for a row that
    /// aggregates rows already tested with `accepts`.
    pub fn add_summary(&mut self, name: &str, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.out.len();
        self.begin_row(Some(name));
        write(self.out);

        self.row_count += 1;
        self.meter.charge_each(BODY_BYTE, self.out.len() - start);
    }

    fn begin_row(&mut self, name: Option<&str>) {
        if self.row_count > 0 {
            self.out.push(b',');
        }
        if let Some(name) = name {
            put_text(self.out, name);
            self.out.push(b':');
        }
    }

    fn matches_filter(&self, row_start: usize) -> Result<bool, ReadError> {
        let Some(filter) = self.filter else { return Ok(true) };
        let row = parse_json(&self.out[row_start..], self.meter)?.unwrap_or_default();
        Ok(filter.matches(&row, self.meter)?)
    }
}

/// Returns the smallest key above all keys that start with `prefix`, or an empty key if there is
/// none.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    quorate_base::prefix_end(prefix).unwrap_or_default()
}

impl Reply {
    /// Writes a JSON array, calling `render` for each record. `fields` are the fields that
    /// `?filter` may refer to.
    pub fn list(
        &mut self,
        request: &Request,
        fields: &'static Fields,
        source: &ListSource<'_>,
        render: impl FnMut(&mut RowWriter<'_>, &[u8], &[u8]) -> Result<(), ReadError>,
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
        render: impl FnMut(&mut RowWriter<'_>, &[u8], &[u8]) -> Result<(), ReadError>,
    ) -> ReadResult {
        let meter = source.state.meter();
        if !self.cursor.has_started {
            if let Some(text) = request.non_empty_param("filter").filter(|_| !fields.is_empty()) {
                self.cursor.filter =
                    Some(Filter::new(&text, fields, meter)?.map_err(server_error)?);
            }
            self.cursor.has_started = true;
            self.cursor.next_key.clone_from((&source.prefix).max(&source.start_key));
            self.body.extend_from_slice(head);
        }

        // Handlers look up parameters for each record. `Request::charged_values` covers the values.
        let record_cost = Rate::RECORD.cost(1) + Rate::ITEM.cost(request.params.len());
        let limit = self.step_limit(source.state);
        let Reply { body, cursor, .. } = self;
        let is_sorted = cursor.is_sorted;
        let mut step = ListStep { source, body, cursor, limit, record_cost, render };

        let has_ended = if is_sorted { step.add_sorted_rows()? } else { step.add_table_rows()? };
        if !has_ended {
            return Ok(Progress::Continue);
        }
        self.body.extend_from_slice(tail);
        Ok(Progress::Done)
    }

    /// Calls `visit` for the next records of a pass that writes nothing. Returns false if some
    /// remain for the next step.
    fn scan(
        &mut self,
        source: &ListSource<'_>,
        mut visit: impl FnMut(&mut ListCursor, &[u8], &[u8]) -> Result<(), ReadError>,
    ) -> Result<bool, ReadError> {
        let mut limit = StepLimit::new(source.state, usize::MAX);
        let start_key = self.cursor.next_key.as_slice().max(&source.prefix);
        let mut records = source.table.ascend(Bound::Included(start_key), source.state.access())?;
        let mut key = Vec::new();

        while let Some((table_key, record)) = records.try_next()?
            && table_key.starts_with(&source.prefix)
        {
            table_key.copy_to(&mut key);
            if limit.is_reached(0) {
                self.cursor.next_key = key;
                return Ok(false);
            }
            visit(&mut self.cursor, &key, record)?;
        }
        Ok(true)
    }

    /// Orders the records by the result of `rank` for their key and data, and drops those for which
    /// it returns `None`. Call this method before `list`.
    pub fn sort(
        &mut self,
        source: &ListSource<'_>,
        mut rank: impl FnMut(&[u8], &[u8]) -> Result<Option<Rank>, ReadError>,
    ) -> Result<Progress, ReadError> {
        if self.cursor.is_sorted {
            return Ok(Progress::Done);
        }

        let meter = source.state.meter();
        let has_ended = self.scan(source, |cursor, key, record| {
            let Some(rank) = rank(key, record)? else { return Ok(()) };
            Ok(cursor.push_sorted_row(SortedRow { rank, key: key.into(), record: None }, meter)?)
        })?;
        if !has_ended {
            return Ok(Progress::Continue);
        }

        meter.try_charge_each(Rate::RECORD, 2 * self.cursor.sorted_rows.len())?;
        self.cursor.sorted_rows.sort_by(|a, b| a.rank.total_cmp(&b.rank));
        self.cursor.is_sorted = true;
        Ok(Progress::Done)
    }

    /// Adds a row that is not in the table. Call this method before `sort`, if `is_first_step`.
    pub fn add_extra_row(
        &mut self,
        rank: Rank,
        key: Vec<u8>,
        record: Vec<u8>,
        meter: &Meter,
    ) -> Result<(), ReadError> {
        Ok(self.cursor.push_sorted_row(SortedRow { rank, key, record: Some(record) }, meter)?)
    }

    /// Whether `sort` has not run yet.
    pub fn is_first_step(&self) -> bool {
        self.cursor.next_key.is_empty() && !self.cursor.is_sorted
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
    ) -> Result<Option<(u64, bool)>, ReadError> {
        let add_record = |cursor: &mut ListCursor, key: &[u8], record: &[u8]| {
            if let Some((record_index, is_visible)) = inspect(key, record) {
                cursor.max_index = cursor.max_index.max(record_index);
                cursor.has_visible_record |= is_visible;
            }
            Ok(())
        };
        if !self.cursor.is_scan_complete {
            self.cursor.is_scan_complete = self.scan(source, add_record)?;
        }

        let ListCursor { max_index, has_visible_record, is_scan_complete, .. } = self.cursor;
        Ok(is_scan_complete.then_some((max_index, has_visible_record)))
    }

    /// Whether the headers are final, so that the body written so far can be sent.
    pub fn has_started(&self) -> bool {
        self.cursor.has_started
    }
}

//! Builds list responses from a table's records, a bounded number in each turn. All turns read the same immutable state, so a
//! list of any length is consistent and does not stall other clients.
//!
//! The session calls a handler again, with the same reply, as long as it returns `Progress::Continue`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quorate_realms::catalog::State;
use quorate_realms::catalog::tables::{Place, key};
use quorate_state::Table;
use quorate_wire::filter::{Fields, Filter};

use crate::cursor::{ListCursor, Rank, Sorted};
use crate::json::put_text;
use crate::progress::{Progress, ReadResult};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;

/// The number of records rendered in one turn. A row may read a few related records.
const ROWS: usize = 250;
/// The number of records scanned in one turn when no rows are rendered.
pub const SCANS: usize = 1_000;
/// A turn starts no further row after this many bytes.
pub const BYTES: usize = 64 << 10;
/// The work of one slice of a list. A slice takes time even if a filter rejects all its rows.
pub const SLICE_WORK: usize = quorate_base::work::TURN / 4;

/// The records of a table whose keys have a given prefix.
pub struct Source<'a> {
    table: &'a Table,
    start: Vec<u8>,
    /// The position of the node's name among the parts of a key.
    node: usize,
    /// The first key of the page. Empty starts at the beginning.
    from: Vec<u8>,
    limit: Option<u64>,
}

impl<'a> Source<'a> {
    /// Selects the records whose composite keys start with `names`.
    pub fn named(state: &'a State, place: Place, names: &[&str]) -> Source<'a> {
        let start = if names.is_empty() { Vec::new() } else { key(&[names, &[""]].concat()) };
        Source {
            table: state.table(place),
            start,
            node: usize::from(place == Place::Instances),
            from: Vec::new(),
            limit: None,
        }
    }

    /// The name of a record's node, in lower case.
    pub fn node<'b>(&self, place: &'b [u8]) -> &'b str {
        let name = place.split(|byte| *byte == 0).nth(self.node).unwrap_or_default();
        std::str::from_utf8(name).unwrap_or_default()
    }

    /// Selects the entries of the key-value store under `prefix`.
    pub fn keys(state: &'a State, prefix: &[u8]) -> Source<'a> {
        let start = prefix.to_vec();
        Source { table: state.table(Place::Keys), start, node: 0, from: Vec::new(), limit: None }
    }

    /// Restricts the list to at most `limit` rows, starting at the key `from`.
    pub fn part(self, from: Vec<u8>, limit: Option<u64>) -> Source<'a> {
        Source { from, limit, ..self }
    }
}

impl ListCursor {
    /// Renders the rows of one record. Returns the prefix to skip, if `row` set one.
    fn add(
        &mut self,
        out: &mut Vec<u8>,
        key: &[u8],
        record: &[u8],
        row: &mut impl FnMut(&mut Rows<'_>, &[u8], &[u8]),
    ) -> Option<Vec<u8>> {
        let ListCursor { rows: count, filter, tried, tags, .. } = self;
        let mut rows = Rows { out, count, filter: filter.as_ref(), tried, tags, skip_prefix: None };
        row(&mut rows, key, record);
        rows.skip_prefix
    }
}

/// Collects the rows of one record. A record may produce any number of rows.
pub struct Rows<'a> {
    out: &'a mut Vec<u8>,
    count: &'a mut u64,
    filter: Option<&'a Filter>,
    tried: &'a mut usize,
    /// Tags by service name, accumulated over several records that share one row.
    pub tags: &'a mut BTreeMap<String, BTreeSet<String>>,
    /// If set, the list skips all remaining records with this key prefix.
    pub skip_prefix: Option<Vec<u8>>,
}

impl Rows<'_> {
    pub fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.put(None, write);
    }

    /// Adds a row to a list that is a JSON object.
    pub fn add_named(&mut self, name: &str, write: impl FnOnce(&mut Vec<u8>)) {
        self.put(Some(name), write);
    }

    /// Whether the filter accepts this row, which is not added.
    pub fn accepts(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let (length, count) = (self.out.len(), *self.count);
        if self.filter.is_some() {
            self.put(None, write);
            self.out.truncate(length);
        }
        std::mem::replace(self.count, count) > count || self.filter.is_none()
    }

    /// Like `add_named`, for a row that sums up others that `accepts` has judged.
    pub fn add_summary(&mut self, name: &str, write: impl FnOnce(&mut Vec<u8>)) {
        let filter = self.filter.take();
        self.put(Some(name), write);
        self.filter = filter;
    }

    fn put(&mut self, name: Option<&str>, write: impl FnOnce(&mut Vec<u8>)) {
        let before = self.out.len();
        if *self.count > 0 {
            self.out.push(b',');
        }
        if let Some(name) = name {
            put_text(self.out, name);
            self.out.push(b':');
        }
        let start = self.out.len();
        write(self.out);
        let fits = |filter: &Filter| {
            *self.tried += filter.cost * (self.out.len() - start);
            filter.fits(&serde_json::from_slice(&self.out[start..]).unwrap_or_default())
        };
        match self.filter.is_none_or(fits) {
            true => *self.count += 1,
            false => self.out.truncate(before),
        }
    }
}

/// The smallest key above all keys with the prefix `start`. Empty if there is none.
pub fn prefix_end(start: &[u8]) -> Vec<u8> {
    let mut end = start.to_vec();
    while end.last() == Some(&0xff) {
        end.pop();
    }
    end.last_mut().into_iter().for_each(|last| *last += 1);
    end
}

impl Reply {
    /// Writes a JSON array, calling `row` for each record. `fields` are the fields that `?filter` may refer to.
    pub fn list(
        &mut self,
        request: &Request,
        fields: &'static Fields,
        source: &Source<'_>,
        row: impl FnMut(&mut Rows<'_>, &[u8], &[u8]),
    ) -> ReadResult {
        self.list_within(request, fields, source, (b"[", b"]"), row)
    }

    /// Like `list`, but encloses the rows in `head` and `tail`.
    pub fn list_within(
        &mut self,
        request: &Request,
        fields: &'static Fields,
        source: &Source<'_>,
        (head, tail): (&[u8], &[u8]),
        mut row: impl FnMut(&mut Rows<'_>, &[u8], &[u8]),
    ) -> ReadResult {
        let Reply { body, cursor, .. } = self;
        if !cursor.has_begun {
            if let Some(text) = request.param("filter").filter(|text| !text.is_empty() && !fields.is_empty())
            {
                cursor.filter = Some(Filter::new(&text, fields).map_err(|why| Refused::new(500, why))?);
            }
            cursor.has_begun = true;
            cursor.next.clone_from((&source.start).max(&source.from));
            body.extend_from_slice(head);
        }
        let (mut left, mut key, begun) = (ROWS, Vec::new(), body.len() + cursor.tried);
        let most = source.limit.unwrap_or(u64::MAX);
        while let Some(Sorted { place, record, .. }) = cursor.sorted.get_mut(cursor.shown)
            && cursor.rows < most
        {
            if left == 0 || body.len() + cursor.tried - begun >= BYTES {
                return Ok(Progress::Continue);
            }
            left -= 1;
            cursor.shown += 1;
            let (place, record) = (std::mem::take(place), record.take());
            let record = record.as_deref().or_else(|| source.table.get(&place));
            record.map(|record| cursor.add(body, &place, record, &mut row));
        }
        'all: while !cursor.is_sorted {
            for (found, record) in source.table.ascend(Bound::Included(&cursor.next)) {
                if !found.starts_with(&source.start) || cursor.rows == most {
                    break 'all;
                }
                if left == 0 || body.len() + cursor.tried - begun >= BYTES {
                    cursor.next = found.to_vec();
                    return Ok(Progress::Continue);
                }
                left -= 1;
                found.copy_to(&mut key);
                if let Some(start) = cursor.add(body, &key, record, &mut row) {
                    cursor.next = prefix_end(&start);
                    match cursor.next.is_empty() {
                        true => break 'all,
                        false => continue 'all,
                    }
                }
            }
            break;
        }
        body.extend_from_slice(tail);
        Ok(Progress::Done)
    }

    /// Orders the list by `rank` and drops records without one. Call this before `list`.
    pub fn sort(&mut self, source: &Source<'_>, rank: impl Fn(&[u8]) -> Option<Rank>) -> Progress {
        let ListCursor { next, sorted, is_sorted, .. } = &mut self.cursor;
        if *is_sorted {
            return Progress::Done;
        }
        let from = next.as_slice().max(&source.start).to_vec();
        for (nth, (found, _)) in source.table.ascend(Bound::Included(&from)).enumerate() {
            if !found.starts_with(&source.start) {
                break;
            }
            let place = found.to_vec();
            if nth == ROWS {
                *next = place;
                return Progress::Continue;
            }
            sorted.extend(rank(&place).map(|rank| Sorted { rank, place, record: None }));
        }
        sorted.sort_by(|Sorted { rank: (one, first), .. }, Sorted { rank: (other, second), .. }| {
            one.total_cmp(other).then(first.cmp(second))
        });
        *is_sorted = true;
        Progress::Done
    }

    /// Adds rows that are not in the table, each with its rank, key and data. Call this before `sort`.
    pub fn sort_also(&mut self, others: impl Iterator<Item = (Rank, Vec<u8>, Vec<u8>)>) {
        let ListCursor { next, sorted, is_sorted, .. } = &mut self.cursor;
        if next.is_empty() && !*is_sorted {
            let all = others.map(|(rank, place, record)| Sorted { rank, place, record: Some(record) });
            *sorted = all.collect();
        }
    }

    /// The highest rank in a sorted list.
    pub fn last_rank(&self) -> Option<Rank> {
        self.cursor.sorted.last().map(|last| last.rank)
    }

    /// Truncates a sorted list.
    pub fn keep_first(&mut self, most: usize) {
        self.cursor.sorted.truncate(most);
    }

    /// Scans the records and returns the largest number from `look`, and whether any record is visible. Call this before
    /// `list`. Returns `None` if the scan must continue in the next turn.
    pub fn largest(
        &mut self,
        source: &Source<'_>,
        look: impl Fn(&[u8], &[u8]) -> Option<(u64, bool)>,
    ) -> Option<(u64, bool)> {
        let ListCursor { next, largest, is_seen, is_measured, .. } = &mut self.cursor;
        if *is_measured {
            return Some((*largest, *is_seen));
        }
        let (from, mut key) = (next.as_slice().max(&source.start).to_vec(), Vec::new());
        for (nth, (found, record)) in source.table.ascend(Bound::Included(&from)).enumerate() {
            if !found.starts_with(&source.start) {
                break;
            }
            found.copy_to(&mut key);
            if nth == SCANS {
                *next = key;
                return None;
            }
            if let Some((number, is_shown)) = look(&key, record) {
                (*largest, *is_seen) = ((*largest).max(number), *is_seen || is_shown);
            }
        }
        *is_measured = true;
        Some((*largest, *is_seen))
    }

    /// Whether the headers are final, so that the body written so far can be sent.
    pub fn has_begun(&self) -> bool {
        self.cursor.has_begun
    }
}

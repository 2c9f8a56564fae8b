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

use super::json::put_text;
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;

/// The number of records rendered in one turn. A row may read a few related records.
const ROWS: usize = 250;
/// The number of records scanned in one turn when no rows are rendered.
const LOOKS: usize = 1_000;
/// A turn starts no further row after this many bytes.
const BYTES: usize = 64 << 10;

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

/// The position in a list that is written over several turns.
#[derive(Debug, Default)]
pub struct Course {
    /// The key of the next record to visit. Empty before the first turn.
    next: Vec<u8>,
    has_begun: bool,
    rows: u64,
    filter: Option<Filter>,
    /// The bytes matched against the filter's patterns. They count towards the turn's budget.
    tried: usize,
    /// See `Rows::tags`.
    tags: BTreeMap<String, BTreeSet<String>>,
    /// See `Reply::largest`.
    largest: u64,
    is_seen: bool,
    is_measured: bool,
    /// The records in output order, if that differs from the table's order. See `Reply::sort`.
    sorted: Vec<Sorted>,
    is_sorted: bool,
    shown: usize,
}

#[derive(Debug)]
struct Sorted {
    rank: Rank,
    place: Vec<u8>,
    /// The row's data, for rows that are not in the table.
    record: Option<Vec<u8>>,
}

/// An ascending sort key: a distance, then a number that breaks ties.
pub type Rank = (f64, u64);

impl Course {
    /// Marks the headers as final, so that the body can be sent as it is written.
    pub fn begin(&mut self) {
        self.has_begun = true;
    }

    /// Renders the rows of one record. Returns the prefix to skip, if `row` set one.
    fn add(
        &mut self,
        out: &mut Vec<u8>,
        key: &[u8],
        record: &[u8],
        row: &mut impl FnMut(&mut Rows<'_>, &[u8], &[u8]),
    ) -> Option<Vec<u8>> {
        let Course { rows: count, filter, tried, tags, .. } = self;
        let mut rows = Rows { out, count, filter: filter.as_ref(), tried, tags, passes_over: None };
        row(&mut rows, key, record);
        rows.passes_over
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
    pub passes_over: Option<Vec<u8>>,
}

impl Rows<'_> {
    pub fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.put(None, write);
    }

    /// Adds a row to a list that is a JSON object.
    pub fn add_named(&mut self, name: &str, write: impl FnOnce(&mut Vec<u8>)) {
        self.put(Some(name), write);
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
            *self.tried += filter.patterns * (self.out.len() - start);
            filter.fits(&serde_json::from_slice(&self.out[start..]).unwrap_or_default())
        };
        match self.filter.is_none_or(fits) {
            true => *self.count += 1,
            false => self.out.truncate(before),
        }
    }
}

/// The smallest key above all keys with the prefix `start`. Empty if there is none.
pub fn behind(start: &[u8]) -> Vec<u8> {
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
        asked: &Asked,
        fields: &'static Fields,
        source: &Source<'_>,
        row: impl FnMut(&mut Rows<'_>, &[u8], &[u8]),
    ) -> Result<(), Stopped> {
        self.list_within(asked, fields, source, (b"[", b"]"), row)
    }

    /// Like `list`, but encloses the rows in `head` and `tail`.
    pub fn list_within(
        &mut self,
        asked: &Asked,
        fields: &'static Fields,
        source: &Source<'_>,
        (head, tail): (&[u8], &[u8]),
        mut row: impl FnMut(&mut Rows<'_>, &[u8], &[u8]),
    ) -> Result<(), Stopped> {
        let Reply { body, course, .. } = self;
        if !course.has_begun {
            if let Some(text) = asked.param("filter").filter(|text| !text.is_empty() && !fields.is_empty()) {
                course.filter = Some(Filter::new(&text, fields).map_err(|why| Refused::new(500, why))?);
            }
            course.has_begun = true;
            course.next.clone_from((&source.start).max(&source.from));
            body.extend_from_slice(head);
        }
        let (mut left, mut key, begun) = (ROWS, Vec::new(), body.len() + course.tried);
        let most = source.limit.unwrap_or(u64::MAX);
        while let Some(Sorted { place, record, .. }) = course.sorted.get_mut(course.shown)
            && course.rows < most
        {
            if left == 0 || body.len() + course.tried - begun >= BYTES {
                return Err(Stopped::Again);
            }
            left -= 1;
            course.shown += 1;
            let (place, record) = (std::mem::take(place), record.take());
            let record = record.as_deref().or_else(|| source.table.get(&place));
            record.map(|record| course.add(body, &place, record, &mut row));
        }
        'all: while !course.is_sorted {
            for (found, record) in source.table.ascend(Bound::Included(&course.next)) {
                if !found.starts_with(&source.start) || course.rows == most {
                    break 'all;
                }
                if left == 0 || body.len() + course.tried - begun >= BYTES {
                    course.next = found.to_vec();
                    return Err(Stopped::Again);
                }
                left -= 1;
                found.copy_to(&mut key);
                if let Some(start) = course.add(body, &key, record, &mut row) {
                    course.next = behind(&start);
                    match course.next.is_empty() {
                        true => break 'all,
                        false => continue 'all,
                    }
                }
            }
            break;
        }
        body.extend_from_slice(tail);
        Ok(())
    }

    /// Orders the list by `rank` and drops records without one. Call this before `list`.
    pub fn sort(&mut self, source: &Source<'_>, rank: impl Fn(&[u8]) -> Option<Rank>) -> Result<(), Stopped> {
        let Course { next, sorted, is_sorted, .. } = &mut self.course;
        if *is_sorted {
            return Ok(());
        }
        let from = next.as_slice().max(&source.start).to_vec();
        for (nth, (found, _)) in source.table.ascend(Bound::Included(&from)).enumerate() {
            if !found.starts_with(&source.start) {
                break;
            }
            let place = found.to_vec();
            if nth == ROWS {
                *next = place;
                return Err(Stopped::Again);
            }
            sorted.extend(rank(&place).map(|rank| Sorted { rank, place, record: None }));
        }
        sorted.sort_by(|Sorted { rank: (one, first), .. }, Sorted { rank: (other, second), .. }| {
            one.total_cmp(other).then(first.cmp(second))
        });
        *is_sorted = true;
        Ok(())
    }

    /// Adds rows that are not in the table, each with its rank, key and data. Call this before `sort`.
    pub fn sort_also(&mut self, others: impl Iterator<Item = (Rank, Vec<u8>, Vec<u8>)>) {
        let Course { next, sorted, is_sorted, .. } = &mut self.course;
        if next.is_empty() && !*is_sorted {
            let all = others.map(|(rank, place, record)| Sorted { rank, place, record: Some(record) });
            *sorted = all.collect();
        }
    }

    /// The highest rank in a sorted list.
    pub fn last_rank(&self) -> Option<Rank> {
        self.course.sorted.last().map(|last| last.rank)
    }

    /// Truncates a sorted list.
    pub fn keep_first(&mut self, most: usize) {
        self.course.sorted.truncate(most);
    }

    /// Scans the records and returns the largest number from `look`, and whether any record is visible. Call this before `list`.
    pub fn largest(
        &mut self,
        source: &Source<'_>,
        look: impl Fn(&[u8], &[u8]) -> Option<(u64, bool)>,
    ) -> Result<(u64, bool), Stopped> {
        let Course { next, largest, is_seen, is_measured, .. } = &mut self.course;
        if *is_measured {
            return Ok((*largest, *is_seen));
        }
        let (from, mut key) = (next.as_slice().max(&source.start).to_vec(), Vec::new());
        for (nth, (found, record)) in source.table.ascend(Bound::Included(&from)).enumerate() {
            if !found.starts_with(&source.start) {
                break;
            }
            found.copy_to(&mut key);
            if nth == LOOKS {
                *next = key;
                return Err(Stopped::Again);
            }
            if let Some((number, is_shown)) = look(&key, record) {
                (*largest, *is_seen) = ((*largest).max(number), *is_seen || is_shown);
            }
        }
        *is_measured = true;
        Ok((*largest, *is_seen))
    }

    /// Whether the headers are final, so that the body written so far can be sent.
    pub fn has_begun(&self) -> bool {
        self.course.has_begun
    }
}

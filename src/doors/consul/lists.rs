//! Lists: rows made of the records of a table. A turn looks at some of them and goes on behind them in the next, in the same
//! state, so that a list of any length shows one moment and holds up nobody.
//!
//! A route is called again, with the same reply, for as long as it says `Stopped::Again`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quorate_realms::catalog::State;
use quorate_realms::catalog::tables::{Place, key};
use quorate_state::Table;
use quorate_wire::filter::{Fields, Filter};

use super::json::put_text;
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;

/// Records that one turn makes rows of; a row may have to look at a few more.
const ROWS: usize = 250;
/// Records that one turn looks at, and nothing else.
const LOOKS: usize = 1_000;
/// Bytes after which a turn begins no other row.
const BYTES: usize = 64 << 10;

/// The records whose keys begin so.
pub struct Source<'a> {
    table: &'a Table,
    start: Vec<u8>,
    /// Which of its names in a key is the node's.
    node: usize,
    /// Where the list begins, if not with the first of them, and how many rows it has at most.
    from: Vec<u8>,
    limit: Option<u64>,
}

impl<'a> Source<'a> {
    /// Of a table whose keys are names: those that have these.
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

    /// Of the KV store.
    pub fn keys(state: &'a State, prefix: &[u8]) -> Source<'a> {
        let start = prefix.to_vec();
        Source { table: state.table(Place::Keys), start, node: 0, from: Vec::new(), limit: None }
    }

    /// Of them, from this key on, and so many at most.
    pub fn part(self, from: Vec<u8>, limit: Option<u64>) -> Source<'a> {
        Source { from, limit, ..self }
    }
}

/// How far a list has come.
#[derive(Debug, Default)]
pub struct Course {
    /// The first record that was not looked at; empty: none was.
    next: Vec<u8>,
    has_begun: bool,
    rows: u64,
    filter: Option<Filter>,
    /// Bytes that its patterns were tried on.
    tried: usize,
    /// See `Rows::tags`.
    tags: BTreeMap<String, BTreeSet<String>>,
    /// See `Reply::largest`.
    largest: u64,
    is_seen: bool,
    is_measured: bool,
    /// The records in the order in which they are shown, if that is not the table's: see `Reply::sort`.
    sorted: Vec<Sorted>,
    is_sorted: bool,
    shown: usize,
}

#[derive(Debug)]
struct Sorted {
    rank: Rank,
    place: Vec<u8>,
    /// What its row is made of, if not the table's record.
    record: Option<Vec<u8>>,
}

/// What is smaller comes first: a distance, or a number where that is the same.
pub type Rank = (f64, u64);

impl Course {
    /// What is written from now on goes out.
    pub fn begin(&mut self) {
        self.has_begun = true;
    }

    /// Has the record make its rows. Returns what is passed over then.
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

/// Where the rows go that a record makes: none, one or several.
pub struct Rows<'a> {
    out: &'a mut Vec<u8>,
    count: &'a mut u64,
    filter: Option<&'a Filter>,
    tried: &'a mut usize,
    /// What was gathered of records whose row comes with a later one.
    pub tags: &'a mut BTreeMap<String, BTreeSet<String>>,
    /// All records that begin so are passed over.
    pub passes_over: Option<Vec<u8>>,
}

impl Rows<'_> {
    pub fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.put(None, write);
    }

    /// Of an object: the row's name, and its value.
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

/// The first of all keys that do not begin so, if there can be one.
pub fn behind(start: &[u8]) -> Vec<u8> {
    let mut end = start.to_vec();
    while end.last() == Some(&0xff) {
        end.pop();
    }
    end.last_mut().into_iter().for_each(|last| *last += 1);
    end
}

impl Reply {
    /// An array with what `row` makes of each record. `fields`: what `filter` may name of a row.
    pub fn list(
        &mut self,
        asked: &Asked,
        fields: &'static Fields,
        source: &Source<'_>,
        row: impl FnMut(&mut Rows<'_>, &[u8], &[u8]),
    ) -> Result<(), Stopped> {
        self.list_within(asked, fields, source, (b"[", b"]"), row)
    }

    /// The same with something else in front and behind.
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

    /// Has the list show the records that have a rank, in that order. Before it is begun.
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

    /// Has rows for what is no record of the table, too: their ranks, keys, and what they are made of. Before `sort`.
    pub fn sort_also(&mut self, others: impl Iterator<Item = (Rank, Vec<u8>, Vec<u8>)>) {
        let Course { next, sorted, is_sorted, .. } = &mut self.course;
        if next.is_empty() && !*is_sorted {
            let all = others.map(|(rank, place, record)| Sorted { rank, place, record: Some(record) });
            *sorted = all.collect();
        }
    }

    /// The highest rank of a sorted list, before it is begun.
    pub fn last_rank(&self) -> Option<Rank> {
        self.course.sorted.last().map(|last| last.rank)
    }

    /// Of a sorted list.
    pub fn keep_first(&mut self, most: usize) {
        self.course.sorted.truncate(most);
    }

    /// The largest of the numbers that the records have, before a list is begun, and whether one of them is shown.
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

    /// What is written so far can go out: nothing in front of it will change.
    pub fn has_begun(&self) -> bool {
        self.course.has_begun
    }
}

//! Reads the events of past revisions for watches.

use quorate_frames::reply::{self, Status};
use quorate_tables::access::{Access, Cursor, Fallible, ReadError};
use quorate_tables::table::ScanRange;

use super::ops::{ArchivedHistoryQuery, PREV_KV, in_range, reply_flag};
use super::read::RESPONSE_BYTES_MAX;
use super::scan_limit::ScanLimit;
use super::store::Store;
use super::tombstones::{Tombstone, scan_range};
use super::version::{Change, Version, write_deletion};
use super::{Kv, WatchDetail};

/// The flag of a history query whose watch has been up to date. Such a query may read history that
/// was compacted a moment ago.
pub const WAS_LIVE: u16 = 1 << 15;

const BOOKMARK_BYTES_MAX: usize = 128 << 10;

/// The places at which scans of a tombstone's keys have stopped. A watch knows only how many events
/// it has passed, and without a bookmark its next query would have to count them again. Bookmarks
/// are not replicated.
#[derive(Default)]
pub struct Bookmarks {
    /// Each key with the number of deleted keys below it, in order.
    entries: Vec<(u64, Vec<u8>)>,
}

impl Bookmarks {
    /// The last bookmark that skips no event from number `position` on whose key is at least
    /// `from`.
    fn find(&self, position: u64, from: &[u8]) -> Option<(u64, Vec<u8>)> {
        self.entries
            [..self.entries.partition_point(|(count, key)| *count <= position || **key <= *from)]
            .last()
            .cloned()
    }

    fn insert(&mut self, bookmark: (u64, Vec<u8>)) {
        if self.entries.iter().map(|entry| size_of_val(entry) + entry.1.len()).sum::<usize>()
            > BOOKMARK_BYTES_MAX
        {
            self.entries = self.entries.drain(..).rev().step_by(2).rev().collect();
        }
        if let Err(index) = self.entries.binary_search(&bookmark) {
            self.entries.insert(index, bookmark);
        }
    }
}

impl Tombstone {
    /// Where a query that has passed `position` events of this tombstone begins its scan. Returns
    /// `None` if it watches other keys.
    pub(super) fn resume_point(
        &self,
        request: &ArchivedHistoryQuery,
        position: u64,
    ) -> Option<(u64, Vec<u8>)> {
        let is_watched = match &request.end[..] {
            [] => self.overlaps(ScanRange {
                from: &request.key,
                end: Some(&[&request.key[..], &[0]].concat()),
                reverse: false,
            }),
            end => self.overlaps(scan_range((&request.key, end))),
        };
        let bookmarks = self.bookmarks.lock().expect("no holder of this lock can panic");
        is_watched.then(|| {
            bookmarks.find(position, &request.key).unwrap_or_else(|| (0, self.start.to_vec()))
        })
    }
}

impl Store {
    /// Returns the number of the change that holds an event. For a tombstone, also returns the
    /// number of its earlier events.
    pub(super) fn find_event<A: Access>(
        &self,
        revision: u64,
        sub_revision: u32,
        access: A,
    ) -> Result<(u64, u64), A::Error> {
        let first_change = self.first_change_at(revision, access)?;
        let mut number = first_change + u64::from(sub_revision);
        for tombstone in self
            .tombstones
            .iter()
            .filter(|tombstone| tombstone.revision == revision && tombstone.change >= first_change)
        {
            match number.checked_sub(tombstone.change) {
                Some(position) if position < tombstone.key_count => {
                    return Ok((tombstone.change, position));
                }
                Some(_) => number -= tombstone.key_count - 1,
                None => break,
            }
        }
        Ok((number, 0))
    }
}

/// The reply to a history query.
struct EventWriter<'a> {
    store: &'a Store,
    request: &'a ArchivedHistoryQuery,
    out: &'a mut Vec<u8>,
    len_limit: usize,
    limit: ScanLimit,
    access: Fallible<'a>,
    /// The current event group: its revision, its offset in `out` and its number of events.
    group: Option<(u64, usize, u32)>,
}

impl EventWriter<'_> {
    /// Completes an event whose record has been written.
    fn end_event(&mut self, key: &[u8], previous: Option<Version<'_>>) -> Result<(), ReadError> {
        let Some((revision, _, event_count)) = &mut self.group else { return Ok(()) };
        *event_count += 1;
        if self.request.flags.to_native() & PREV_KV != 0
            && *revision > self.store.compact_revision
            && let Some(previous) = previous
            && let Some(previous) = match previous.mod_revision() == *revision {
                // The key changed twice in this revision.
                true => self.store.get_at(key, *revision - 1, self.access)?,
                false => Some(previous),
            }
        {
            previous.write_record(key, true, PREV_KV, self.out);
        }
        Ok(())
    }

    fn write_change(&mut self, number: u64, change: &Change<'_>) -> Result<(), ReadError> {
        if change.is_tombstone || !in_range(change.key, &self.request.key, &self.request.end) {
            return Ok(());
        }
        if change.is_deletion {
            write_deletion(change.key, change.revision, self.out);
        } else {
            let Some(version) = self.store.version_written_by(number, change, self.access)? else {
                return Ok(());
            };
            version.write_record(change.key, true, 0, self.out);
        }
        self.end_event(change.key, change.previous())
    }

    /// Writes a tombstone's events from number `first` on. Returns the number of the first event
    /// that is left for the next query.
    fn write_deletions(&mut self, tombstone: &Tombstone, first: u64) -> Result<u64, ReadError> {
        let store = self.store;
        let request = self.request;
        let mut full_at_key = None;
        let Some((mut position, from)) = tombstone.resume_point(request, first) else {
            return Ok(tombstone.key_count);
        };

        let mut result = Ok(());
        let mut limit = self.limit;
        let next_key =
            store.scan_deleted(tombstone, &from, &mut limit, self.access, |key, version| {
                if self.out.len() >= self.len_limit {
                    full_at_key = Some(key.to_vec());
                    return false;
                }
                let is_watched = in_range(key, &request.key, &request.end);
                if is_watched && position >= first {
                    write_deletion(key, tombstone.revision, self.out);
                    result = self.end_event(key, Some(version));
                }
                position += 1;
                result.is_ok() && (is_watched || *key < request.key[..])
            })?;
        result?;
        self.limit = limit;

        let Some(next_key) = full_at_key.or(next_key) else { return Ok(tombstone.key_count) };
        let mut bookmarks = tombstone.bookmarks.lock().expect("no holder of this lock can panic");
        bookmarks.insert((position, next_key));
        Ok(position.max(first))
    }

    /// Fills in the header of the current group, or removes the group if it has no events.
    fn close_group(&mut self) {
        match self.group.take() {
            Some((_, offset, 0)) => self.out.truncate(offset),
            Some((revision, offset, events)) => {
                super::write::close_group(revision, offset, events, self.out)
            }
            None => {}
        }
    }

    /// Writes the events from this position on. Returns the position of the next event, unless the
    /// reply has all of them.
    fn write_from(
        &mut self,
        start_revision: u64,
        mut sub_revision: u32,
    ) -> Result<Option<(u64, u32)>, ReadError> {
        let store = self.store;

        let (first_change, mut passed_events) =
            store.find_event(start_revision, sub_revision, self.access)?;
        let mut changes = store.changes(first_change, self.access);

        // Later revisions belong to an unfinished command.
        while let Some((number, change)) = changes.try_next()?
            && change.revision <= store.revision
        {
            if self.group.is_none_or(|(revision, ..)| revision != change.revision) {
                self.close_group();
                self.group = Some((change.revision, self.out.len(), 0));
                self.out.extend_from_slice(&[0; 16]);
            }
            if !store.is_at_limit(&self.limit, self.access.meter())
                && self.out.len() < self.len_limit
            {
                let Some(tombstone) = store.tombstones.get(number) else {
                    self.limit.on_record(0);
                    self.write_change(number, &change)?;
                    sub_revision = sub_revision.saturating_add(1);
                    continue;
                };
                let next_event = self.write_deletions(tombstone, passed_events)?;
                sub_revision = sub_revision
                    .saturating_add((next_event - std::mem::take(&mut passed_events)) as u32);
                if next_event >= tombstone.key_count {
                    continue;
                }
            }
            // Stop between two revisions, unless the first revision alone is too large for one
            // reply.
            if change.revision == start_revision {
                return Ok(Some((start_revision, sub_revision)));
            }
            self.group.take().into_iter().for_each(|(_, offset, _)| self.out.truncate(offset));
            return Ok(Some((change.revision, 0)));
        }
        Ok(None)
    }
}

impl Store {
    /// Writes the reply to a history query. `current_revision` is ahead of this store if the store
    /// is a retained view.
    fn write_history_page(
        &self,
        request: &ArchivedHistoryQuery,
        start_revision: u64,
        current_revision: u64,
        max_records: usize,
        out: &mut Vec<u8>,
        access: Fallible<'_>,
    ) -> Result<(), ReadError> {
        let start = reply::begin(out);
        out.extend_from_slice(&[0; 16]);
        let mut writer = EventWriter {
            store: self,
            request,
            out,
            len_limit: start + RESPONSE_BYTES_MAX,
            limit: ScanLimit::new(max_records, access.meter()),
            access,
            group: None,
        };
        let next_position = writer.write_from(start_revision, request.sub_revision.to_native())?;
        writer.close_group();

        let (next_revision, next_sub_revision) = next_position.unwrap_or((self.revision + 1, 0));
        let body_offset = start + reply::HEADER_BYTES;
        out[body_offset..body_offset + 8].copy_from_slice(&next_revision.to_le_bytes());
        out[body_offset + 8..body_offset + 12].copy_from_slice(&next_sub_revision.to_le_bytes());

        let is_partial = next_revision <= current_revision;
        reply::finish(
            out,
            start,
            Status::Ok,
            u16::from(is_partial) * reply_flag::PARTIAL,
            current_revision,
        );
        Ok(())
    }
}

impl Kv {
    pub(super) fn query_history(
        &self,
        request: &ArchivedHistoryQuery,
        out: &mut Vec<u8>,
        access: Fallible<'_>,
    ) -> Result<(), ReadError> {
        let with_previous = request.flags.to_native() & PREV_KV != 0;
        let detail = if with_previous { WatchDetail::WithPrevious } else { WatchDetail::Changes };
        self.watch_detail.set(self.watch_detail.get().max(detail));

        let was_live = request.flags.to_native() & WAS_LIVE != 0;
        if was_live {
            self.expect_history_reads(request.revision.to_native());
        }

        let current_revision = self.store.revision;
        let start_revision = match request.revision.to_native() {
            0 => current_revision + 1,
            revision => revision,
        };
        if start_revision > current_revision + 1 {
            self.write_failure(Status::FutureRevision, out);
            return Ok(());
        }

        let max_records = self.page_sizes.query_records;
        let mut write_page = |store: &Store| {
            store.write_history_page(
                request,
                start_revision,
                current_revision,
                max_records,
                out,
                access,
            )
        };
        if start_revision >= self.store.compact_revision {
            return write_page(&self.store);
        }

        if was_live && let Some(result) = self.retained.read(start_revision, write_page) {
            return result;
        }
        self.write_failure(Status::Compacted, out);
        Ok(())
    }
}

//! The realm's `CurrentView`, from which the edges serve ranges at the current revision.

use std::sync::Arc;

use quorate_api::{BorrowedReply, CurrentView};
use quorate_base::{SendBuffer, SharedBytes};
use quorate_frames::fast_path;

use super::auth::Auth;
use super::ops::{self, ArchivedQuery, ArchivedRange, FoundRef, Query};

use super::store::{KEYS, Store};
use super::{Kv, prefetch_keys};

/// The newest version of each key, and the permissions that apply to it.
pub(super) struct CurrentKeys {
    store: Store,
    auth: Arc<Auth>,
    query_records: usize,
}

/// Decodes a valid query for a range at the current revision.
fn current_range(query: &[u8]) -> Option<&ArchivedRange> {
    let ArchivedQuery::Range(range) = Query::open(query)? else { return None };
    (range.revision == 0 && range.check().is_ok() && ops::strip_view_prefix(query).is_none())
        .then_some(range)
}

impl CurrentKeys {
    /// Returns `None` while the source of a move is the primary.
    pub fn new(kv: &Kv) -> Option<CurrentKeys> {
        kv.move_state.is_primary().then(|| CurrentKeys {
            store: kv.store.view_of_keys(),
            auth: kv.auth.clone(),
            query_records: kv.page_sizes.query_records,
        })
    }

    pub fn supports(query: &[u8]) -> bool {
        current_range(query).is_some()
    }

    /// Returns `None` for a denied query, so that the apply stage reports the error.
    #[inline]
    fn permitted_range<'a>(&self, query: &quorate_api::Query<'a>) -> Option<&'a ArchivedRange> {
        let range = current_range(query.bytes)?;
        (!self.auth.is_enabled() || self.can_read(range, query)).then_some(range)
    }

    #[inline(never)]
    fn can_read(&self, range: &ArchivedRange, query: &quorate_api::Query<'_>) -> bool {
        let permissions = self.auth.permissions(query.user);
        permissions.is_ok_and(|permissions| permissions.can_read(range, query.meter))
    }

    /// Finds the key of a plain read. Returns `None` for all other queries.
    #[inline]
    fn get<'a>(&'a self, query: &quorate_api::Query<'a>) -> Option<FoundReply<'a>> {
        let key = &self.permitted_range(query).filter(|range| range.is_get())?.key;
        let (record, page) = self.store.tables[KEYS].get_resident(key, query.meter)?;
        let version = record.and_then(|record| self.store.current_version(key, record));

        let found =
            FoundRef::single(self.store.revision, version.map(|version| version.record(key)));
        Some(FoundReply::new(found, Some(page)))
    }
}

impl CurrentView for CurrentKeys {
    fn prefetch(&mut self, queries: &[&[u8]]) {
        prefetch_keys(&mut self.store.tables[KEYS], queries, fast_path::range_key);
    }

    fn lend(
        &self,
        query: &quorate_api::Query<'_>,
        deliver: &mut dyn FnMut(&dyn BorrowedReply),
    ) -> bool {
        self.get(query).map(|reply| deliver(&reply)).is_some()
    }

    fn read(&self, query: &quorate_api::Query<'_>, out: &mut Vec<u8>) -> bool {
        let Some(range) = self.permitted_range(query) else { return false };
        let keys = &self.store.tables[KEYS];
        if self.store.has_evicted_leaves()
            && (!range.end.is_empty() || keys.get_resident(&range.key, query.meter).is_none())
        {
            return false;
        }

        let revision = self.store.revision;
        self.store
            .write_range_page(range, revision, self.query_records, out, query.access())
            .is_ok()
    }
}

/// The result of a range read, which is sent as the archive of a `Found`.
pub struct FoundReply<'a> {
    found: FoundRef<'a>,
    size_bytes: usize,
    /// The page that holds the value, if it was not copied.
    page: Option<&'a SharedBytes>,
}

impl<'a> FoundReply<'a> {
    #[inline(always)]
    fn new(found: FoundRef<'a>, page: Option<&'a SharedBytes>) -> FoundReply<'a> {
        FoundReply { size_bytes: found.archive_len(), found, page }
    }

    /// Parses the realm's usual reply to a range read. Returns `None` if the read has failed.
    pub fn from_reply(reply: &'a [u8]) -> Option<FoundReply<'a>> {
        Some(FoundReply::new(FoundRef::from_reply(reply)?, None))
    }
}

impl BorrowedReply for FoundReply<'_> {
    fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    fn revision(&self) -> u64 {
        self.found.revision
    }

    fn append_to(&self, out: &mut SendBuffer) {
        self.found.write_archive(|bytes| out.append(bytes, self.page));
    }
}

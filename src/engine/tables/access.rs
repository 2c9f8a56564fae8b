//! Decides what happens when a read needs a page that the disk cannot supply, or exhausts its
//! meter.
//!
//! A [`PagedTable`](crate::PagedTable) and a [`History`](crate::History) may keep pages on disk
//! only. Each of their reads therefore takes an [`Access`], and returns a `Result` whose error type
//! depends on that access:
//!
//! | reader  | access       | error         | if a page is damaged                         |
//! |---------|--------------|---------------|----------------------------------------------|
//! | query   | [`Fallible`] | [`ReadError`] | The read fails, and so does the query.       |
//! | command | [`Required`] | `Infallible`  | The read waits, or the node restarts.        |
//!
//! Both carry the request's [`Meter`], and each read charges it. A query also fails when that meter
//! is exhausted. The cursors of a table that is never evicted need an access for that reason.
//!
//! Code that serves both is generic over the access. It exists once, and costs a command nothing.
//!
//! No read shows an unreadable page as an absent record or as the end of a scan:
//!
//! ```
//! use std::ops::Bound;
//!
//! use quorate_tables::access::{Cursor, Fallible, ReadError};
//! use quorate_tables::PagedTable;
//!
//! fn count(table: &PagedTable, access: Fallible<'_>) -> Result<usize, ReadError> {
//!     let mut records = table.ascend(Bound::Unbounded, access)?;
//!     let mut count = 0;
//!     while records.try_next()?.is_some() {
//!         count += 1;
//!     }
//!     Ok(count)
//! }
//! ```
//!
//! A cursor that can fail is not an `Iterator`, because adapters such as `count` and `flatten`
//! would drop its error:
//!
//! ```compile_fail,E0599
//! # use std::ops::Bound;
//! # use quorate_tables::access::{Fallible, ReadError};
//! # use quorate_tables::PagedTable;
//! fn count(table: &PagedTable, access: Fallible<'_>) -> Result<usize, ReadError> {
//!     Ok(table.ascend(Bound::Unbounded, access)?.count())
//! }
//! ```
//!
//! A query has only a shared reference to the state, so it cannot require a page:
//!
//! ```compile_fail,E0596
//! # use quorate_base::meter::Meter;
//! # use quorate_tables::access::AlwaysOk;
//! # use quorate_tables::PagedTable;
//! fn contains(table: &PagedTable, key: &[u8], meter: &Meter) -> bool {
//!     let access = table.required(meter);
//!     table.get(key, access).always_ok().is_some()
//! }
//! ```
//!
//! Without a meter, code can neither read nor write a table:
//!
//! ```compile_fail,E0061
//! fn contains(table: &quorate_tables::Table) -> bool {
//!     table.get(b"key").is_some()
//! }
//! ```
//!
//! ```compile_fail,E0061
//! fn scan(table: &quorate_tables::Table) {
//!     table.ascend(std::ops::Bound::Unbounded);
//! }
//! ```
//!
//! ```compile_fail,E0061
//! fn write(table: &mut quorate_tables::Table) {
//!     table.put(b"key", b"value");
//! }
//! ```

use std::convert::Infallible;

use quorate_base::meter::Meter;
use quorate_base::work::BLOCKING_READ_COST;

pub use crate::loss::ReadError;

/// The right to read tables and histories for one request. Cursors keep the access with which they
/// began.
pub trait Access: PageAccess {
    fn meter(&self) -> &Meter;

    /// Charges work of the caller's own. Fails where a read would fail.
    #[inline]
    fn charge(self, work: usize) -> Result<(), Self::Error> {
        self.on_work(work)
    }

    /// Reserves memory for a result. Fails where a read would fail.
    fn reserve(self, bytes: usize) -> Result<(), Self::Error>;

    /// Runs the reads of a command's next step in advance. If this returns true, the command must
    /// pause, because the repair may need its thread. Other readers need no such trial.
    fn awaits_repair<T>(self, _reads: impl FnOnce(Fallible<'_>) -> Result<T, ReadError>) -> bool {
        false
    }
}

/// The part of an [`Access`] that this crate calls.
pub trait PageAccess: Copy {
    type Error;

    /// Called before a reader gets a record of this size.
    fn on_record(self, bytes: usize) -> Result<(), Self::Error>;

    /// Called before a step that returns no record, such as a seek.
    fn on_work(self, work: usize) -> Result<(), Self::Error>;

    /// Called for a blocking read, which is work but no part of the footprint.
    fn on_blocking_read(self, bytes: usize);

    /// Called before a read cache of this size grows.
    fn on_cache_growth(self, _cache_bytes: usize) -> Result<(), Self::Error> {
        Ok(())
    }

    fn on_damage(self) -> OnDamage;

    /// Handles a page that cannot be read. `restart_node` does not return.
    fn on_error(self, error: ReadError, restart_node: impl FnOnce() -> Infallible) -> Self::Error;
}

/// What a reader does while a damaged page is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    /// It blocks its thread. The repair times out if it needs that thread.
    Wait,
    /// It tries again later.
    Retry,
}

/// The access of a reader that can fail, such as a query.
#[derive(Clone, Copy, Debug)]
pub struct Fallible<'m> {
    meter: &'m Meter,
    on_damage: OnDamage,
}

impl<'m> Fallible<'m> {
    /// Fails with `ReadError::Repairing` during a repair.
    #[inline]
    pub fn retry(meter: &'m Meter) -> Fallible<'m> {
        Fallible { meter, on_damage: OnDamage::Retry }
    }

    /// Blocks during a repair. Only for threads that run no stage.
    #[inline]
    pub fn wait(meter: &'m Meter) -> Fallible<'m> {
        Fallible { meter, on_damage: OnDamage::Wait }
    }
}

impl Access for Fallible<'_> {
    #[inline]
    fn meter(&self) -> &Meter {
        self.meter
    }

    #[inline]
    fn reserve(self, bytes: usize) -> Result<(), ReadError> {
        Ok(self.meter.reserve(bytes)?)
    }
}

impl PageAccess for Fallible<'_> {
    type Error = ReadError;

    #[inline]
    fn on_record(self, bytes: usize) -> Result<(), ReadError> {
        self.meter.check()?;
        self.meter.count_read(bytes);
        Ok(())
    }

    #[inline]
    fn on_work(self, work: usize) -> Result<(), ReadError> {
        Ok(self.meter.try_charge(work)?)
    }

    fn on_blocking_read(self, bytes: usize) {
        self.meter.charge(BLOCKING_READ_COST + bytes);
    }

    fn on_cache_growth(self, cache_bytes: usize) -> Result<(), ReadError> {
        Ok(self.meter.check_memory(cache_bytes)?)
    }

    fn on_damage(self) -> OnDamage {
        self.on_damage
    }

    fn on_error(self, error: ReadError, _: impl FnOnce() -> Infallible) -> ReadError {
        error
    }
}

/// The access of a command, which has no correct way to continue without its records. A read waits
/// for the repair of a damaged page, and restarts the node if the page is lost.
///
/// Only code that may change a table gets this access, from `Table::required`.
#[derive(Clone, Copy, Debug)]
pub struct Required<'m>(pub(crate) &'m Meter);

impl Access for Required<'_> {
    #[inline]
    fn meter(&self) -> &Meter {
        self.0
    }

    #[inline]
    fn reserve(self, _: usize) -> Result<(), Infallible> {
        Ok(())
    }

    fn awaits_repair<T>(self, reads: impl FnOnce(Fallible<'_>) -> Result<T, ReadError>) -> bool {
        // The trial must reach the damaged page, and must not count in the footprint.
        let trial_meter = Meter::unlimited();
        let is_repairing =
            matches!(reads(Fallible::retry(&trial_meter)), Err(ReadError::Repairing));
        self.0.charge(trial_meter.work());
        is_repairing
    }
}

impl PageAccess for Required<'_> {
    type Error = Infallible;

    #[inline]
    fn on_record(self, bytes: usize) -> Result<(), Infallible> {
        self.0.count_read(bytes);
        Ok(())
    }

    #[inline]
    fn on_work(self, work: usize) -> Result<(), Infallible> {
        self.0.charge(work);
        Ok(())
    }

    fn on_blocking_read(self, bytes: usize) {
        self.0.charge(BLOCKING_READ_COST + bytes);
    }

    fn on_damage(self) -> OnDamage {
        OnDamage::Wait
    }

    fn on_error(self, _: ReadError, restart_node: impl FnOnce() -> Infallible) -> Infallible {
        restart_node()
    }
}

/// Like `Required`, for this crate's own reads, which serve no request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unmetered;

pub(crate) const REQUIRED: Unmetered = Unmetered;

impl PageAccess for Unmetered {
    type Error = Infallible;

    #[inline]
    fn on_record(self, _: usize) -> Result<(), Infallible> {
        Ok(())
    }

    #[inline]
    fn on_work(self, _: usize) -> Result<(), Infallible> {
        Ok(())
    }

    fn on_blocking_read(self, _: usize) {}

    fn on_damage(self) -> OnDamage {
        OnDamage::Wait
    }

    fn on_error(self, _: ReadError, restart_node: impl FnOnce() -> Infallible) -> Infallible {
        restart_node()
    }
}

/// Unwraps the result of a read with `Required` access.
pub trait AlwaysOk<T> {
    fn always_ok(self) -> T;
}

impl<T> AlwaysOk<T> for Result<T, Infallible> {
    #[inline]
    fn always_ok(self) -> T {
        let Ok(value) = self;
        value
    }
}

/// A scan whose steps can fail. Its adapters pass every error on. Their names differ from those of
/// `Iterator`, because a cursor that cannot fail implements both traits.
pub trait Cursor: Sized {
    type Item;
    type Error;

    /// Returns the next item, or `None` at the end. After an error, the next call tries the same
    /// page again.
    fn try_next(&mut self) -> Result<Option<Self::Item>, Self::Error>;

    /// Collects the remaining items.
    fn into_vec(mut self) -> Result<Vec<Self::Item>, Self::Error> {
        let mut items = Vec::new();
        while let Some(item) = self.try_next()? {
            items.push(item);
        }
        Ok(items)
    }

    /// Calls `visit` for each remaining item, until it fails.
    fn visit_items(
        mut self,
        mut visit: impl FnMut(Self::Item) -> Result<(), Self::Error>,
    ) -> Result<(), Self::Error> {
        while let Some(item) = self.try_next()? {
            visit(item)?;
        }
        Ok(())
    }

    fn count_items(self) -> Result<usize, Self::Error> {
        let mut count = 0;
        self.visit_items(|_| {
            count += 1;
            Ok(())
        })?;
        Ok(count)
    }

    /// Returns the first item that `is_match` accepts.
    fn find_item(
        self,
        is_match: impl FnMut(&Self::Item) -> bool,
    ) -> Result<Option<Self::Item>, Self::Error> {
        self.filter_items(is_match).try_next()
    }

    fn map_items<T>(
        self,
        mut map: impl FnMut(Self::Item) -> T,
    ) -> impl Cursor<Item = T, Error = Self::Error> {
        self.try_filter_map(move |item| Ok(Some(map(item))))
    }

    fn filter_items(
        self,
        mut is_kept: impl FnMut(&Self::Item) -> bool,
    ) -> impl Cursor<Item = Self::Item, Error = Self::Error> {
        self.try_filter_map(move |item| Ok(is_kept(&item).then_some(item)))
    }

    fn filter_map_items<T>(
        self,
        mut map: impl FnMut(Self::Item) -> Option<T>,
    ) -> impl Cursor<Item = T, Error = Self::Error> {
        self.try_filter_map(move |item| Ok(map(item)))
    }

    /// Like `filter_map_items`, for a function that reads. If it fails, its item is lost.
    fn try_filter_map<T>(
        mut self,
        mut map: impl FnMut(Self::Item) -> Result<Option<T>, Self::Error>,
    ) -> impl Cursor<Item = T, Error = Self::Error> {
        FromFn(move || -> Result<Option<T>, Self::Error> {
            while let Some(item) = self.try_next()? {
                if let Some(mapped) = map(item)? {
                    return Ok(Some(mapped));
                }
            }
            Ok(None)
        })
    }

    /// Yields the items of the cursor that `open` returns for each item. If `open` fails, its item
    /// is lost.
    fn try_flat_map<C: Cursor<Error = Self::Error>>(
        mut self,
        mut open: impl FnMut(Self::Item) -> Result<C, Self::Error>,
    ) -> impl Cursor<Item = C::Item, Error = Self::Error> {
        let mut current = None::<C>;
        FromFn(move || -> Result<Option<C::Item>, Self::Error> {
            loop {
                if let Some(cursor) = &mut current
                    && let Some(item) = cursor.try_next()?
                {
                    return Ok(Some(item));
                }

                let Some(item) = self.try_next()? else { return Ok(None) };
                current = Some(open(item)?);
            }
        })
    }

    fn take_items_while(
        mut self,
        mut is_within: impl FnMut(&Self::Item) -> bool,
    ) -> impl Cursor<Item = Self::Item, Error = Self::Error> {
        let mut has_ended = false;
        FromFn(move || -> Result<Option<Self::Item>, Self::Error> {
            let item = if has_ended { None } else { self.try_next()?.filter(&mut is_within) };
            has_ended = item.is_none();
            Ok(item)
        })
    }

    /// Converts a cursor that cannot fail to an iterator.
    fn into_items(mut self) -> impl Iterator<Item = Self::Item>
    where
        Self: Cursor<Error = Infallible>,
    {
        std::iter::from_fn(move || self.try_next().always_ok())
    }
}

/// Creates a cursor whose `try_next` calls `next`.
pub fn cursor_from_fn<T, E>(
    next: impl FnMut() -> Result<Option<T>, E>,
) -> impl Cursor<Item = T, Error = E> {
    FromFn(next)
}

struct FromFn<F>(F);

impl<T, E, F: FnMut() -> Result<Option<T>, E>> Cursor for FromFn<F> {
    type Item = T;
    type Error = E;

    #[inline]
    fn try_next(&mut self) -> Result<Option<T>, E> {
        (self.0)()
    }
}

//! Decides what happens when a read needs a page that the disk cannot supply.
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
//! fn count(table: &PagedTable, access: Fallible) -> Result<usize, ReadError> {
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
//! fn count(table: &PagedTable, access: Fallible) -> Result<usize, ReadError> {
//!     Ok(table.ascend(Bound::Unbounded, access)?.count())
//! }
//! ```
//!
//! A query has only a shared reference to the state, so it cannot require a page:
//!
//! ```compile_fail,E0596
//! # use quorate_tables::access::AlwaysOk;
//! # use quorate_tables::PagedTable;
//! fn contains(table: &PagedTable, key: &[u8]) -> bool {
//!     let access = table.required();
//!     table.get(key, access).always_ok().is_some()
//! }
//! ```

use std::convert::Infallible;

pub use crate::loss::ReadError;

/// The right to read pages that may be on disk. Cursors keep the access with which they began.
pub trait Access: Copy {
    type Error;

    fn on_damage(self) -> OnDamage;

    /// Handles a page that cannot be read. `restart_node` does not return.
    fn on_error(self, error: ReadError, restart_node: impl FnOnce() -> Infallible) -> Self::Error;

    /// Runs the reads of a command's next step in advance. If this returns true, the command must
    /// pause, because the repair may need its thread. Other readers need no such trial.
    fn awaits_repair<T>(self, _reads: impl FnOnce(Fallible) -> Result<T, ReadError>) -> bool {
        false
    }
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
pub struct Fallible {
    on_damage: OnDamage,
}

impl Fallible {
    /// Fails with `ReadError::Repairing` during a repair.
    pub const RETRY: Fallible = Fallible { on_damage: OnDamage::Retry };
    /// Blocks during a repair. Only for threads that run no stage.
    pub const WAIT: Fallible = Fallible { on_damage: OnDamage::Wait };
}

impl Access for Fallible {
    type Error = ReadError;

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
/// Only code that may change a table gets this access, from `PagedTable::required`.
#[derive(Clone, Copy, Debug)]
pub struct Required(());

pub(crate) const REQUIRED: Required = Required(());

impl Access for Required {
    type Error = Infallible;

    fn on_damage(self) -> OnDamage {
        OnDamage::Wait
    }

    fn on_error(self, _: ReadError, restart_node: impl FnOnce() -> Infallible) -> Infallible {
        restart_node()
    }

    fn awaits_repair<T>(self, reads: impl FnOnce(Fallible) -> Result<T, ReadError>) -> bool {
        matches!(reads(Fallible::RETRY), Err(ReadError::Repairing))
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

/// A scan whose steps can fail.
pub trait Cursor {
    type Item;
    type Error;

    /// Returns the next item, or `None` at the end. After an error, the next call tries the same
    /// page again.
    fn try_next(&mut self) -> Result<Option<Self::Item>, Self::Error>;

    /// Collects the remaining items.
    fn into_vec(mut self) -> Result<Vec<Self::Item>, Self::Error>
    where
        Self: Sized,
    {
        let mut items = Vec::new();
        while let Some(item) = self.try_next()? {
            items.push(item);
        }
        Ok(items)
    }

    /// Converts a cursor that cannot fail to an iterator.
    fn into_items(mut self) -> impl Iterator<Item = Self::Item>
    where
        Self: Cursor<Error = Infallible> + Sized,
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

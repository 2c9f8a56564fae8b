//! Counts the work and the memory of one request or background job.
//!
//! Tables, histories, parsers and compressors take a [`Meter`] as an argument, and charge it
//! themselves. A handler passes on the meter that the engine has given it. It charges by hand only
//! for a loop or a computation of its own, with a named [`Rate`].
//!
//! | threshold     | size             | what happens beyond it                                  |
//! |---------------|------------------|---------------------------------------------------------|
//! | slice         | [`TURN_BUDGET`]  | [`Meter::should_yield`] returns true.                   |
//! | turn limit    | [`TURN_LIMIT`]   | Fallible steps return [`Exhausted::Turn`].              |
//! | request limit | [`REQUEST_LIMIT`]| Fallible steps return [`Exhausted::Work`].              |
//!
//! A read that exhausts its turn starts again on a worker thread, where only the request limit
//! applies. A command cannot fail, so its meter has only the slice.
//!
//! Only the engine and the tools create meters, and only the owner of a meter can renew its turn. A
//! test in `tests/integration/tidy.rs` keeps realms and doors from creating their own.

use std::cell::Cell;
use std::ops::{Add, AddAssign, Sub};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::work::{CALL_COST, RECORD_COST, TURN_BUDGET};

/// The work that a request may do on an event loop without yielding, beyond its slice. It stands
/// for about 8 ms.
pub const TURN_LIMIT: usize = 16 * TURN_BUDGET;

/// The total work of a request. It stands for about four seconds.
pub const REQUEST_LIMIT: usize = TURN_BUDGET.saturating_mul(8 << 10);

/// The bytes that a request may reserve on an event loop. Workers allow at least as much.
pub const TURN_MEMORY: usize = 16 << 20;

/// Why a request must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exhausted {
    /// The request needs more work or memory than an event loop allows. A worker may finish it.
    #[error("the request is too expensive for this operation; divide it into smaller requests")]
    Turn,
    #[error("the request needs too much work; ask for less data, or simplify the request")]
    Work,
    #[error("the request needs too much memory; ask for less data, or raise --memory")]
    Memory,
    /// The job's connection has closed, or the node needs the memory of its view.
    #[error("the server has cancelled the request; try again")]
    Cancelled,
}

/// The work for each byte or item of an operation that is linear in its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    sixteenths: usize,
}

impl Rate {
    /// Comparing, searching or copying bytes in memory.
    pub const SCAN: Rate = Rate { sixteenths: 1 };
    /// Hashing bytes and storing them in a page.
    pub const STORE: Rate = Rate { sixteenths: 8 };
    /// Receiving or sending bytes. The edge charges this itself.
    pub const TRANSFER: Rate = Rate::units(1);
    /// Checking or decoding a binary or textual format byte by byte, without building a tree.
    pub const PARSE: Rate = Rate::units(4);
    /// Writing escaped text, such as JSON or base64.
    pub const ENCODE: Rate = Rate::units(8);
    pub const DECOMPRESS: Rate = Rate::units(8);
    pub const COMPRESS: Rate = Rate::units(24);
    /// Visiting an item in memory, such as a watcher. The count is in items.
    pub const ITEM: Rate = Rate::units(RECORD_COST / 4);
    /// Finding, decoding or allocating an item. The count is in items.
    pub const RECORD: Rate = Rate::units(RECORD_COST);

    /// A rate for a constant of your own, in the unit of [`crate::work`].
    pub const fn units(units: usize) -> Rate {
        Rate { sixteenths: 16 * units }
    }

    #[inline]
    pub const fn cost(self, count: usize) -> usize {
        count.saturating_mul(self.sixteenths) / 16
    }
}

/// The records that were read and changed, and the sizes of their keys and values. These counts are
/// *logical*: they depend neither on pages nor on what is in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    pub records_read: u64,
    pub bytes_read: u64,
    pub records_changed: u64,
    pub bytes_changed: u64,
}

impl Footprint {
    pub fn records(self) -> u64 {
        self.records_read + self.records_changed
    }

    pub fn bytes(self) -> u64 {
        self.bytes_read + self.bytes_changed
    }

    #[inline]
    fn combine(self, other: Footprint, operation: impl Fn(u64, u64) -> u64) -> Footprint {
        Footprint {
            records_read: operation(self.records_read, other.records_read),
            bytes_read: operation(self.bytes_read, other.bytes_read),
            records_changed: operation(self.records_changed, other.records_changed),
            bytes_changed: operation(self.bytes_changed, other.bytes_changed),
        }
    }
}

impl Add for Footprint {
    type Output = Footprint;

    #[inline]
    fn add(self, other: Footprint) -> Footprint {
        self.combine(other, u64::saturating_add)
    }
}

impl AddAssign for Footprint {
    #[inline]
    fn add_assign(&mut self, other: Footprint) {
        *self = *self + other;
    }
}

impl Sub for Footprint {
    type Output = Footprint;

    #[inline]
    fn sub(self, other: Footprint) -> Footprint {
        self.combine(other, u64::saturating_sub)
    }
}

/// What a request has cost in all its turns on one stage or worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    pub work: usize,
    /// The estimated growth of the data that cannot be evicted. It is negative for a deletion.
    pub unevictable_bytes: i64,
    /// The same for the results that exactly-once sessions store. They are not part of the above.
    pub result_bytes: i64,
}

/// Stops a job from another thread. All clones share one flag.
#[derive(Clone, Debug, Default)]
pub struct CancelFlag(Arc<AtomicBool>);

impl CancelFlag {
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The meter of one request or background job. See the [module](self).
#[derive(Debug)]
pub struct Meter {
    work: Cell<usize>,
    yield_at: usize,
    /// Fallible steps look at `scope` only when the work exceeds this value.
    check_at: Cell<usize>,
    scope: Scope,
    reserved_bytes: Cell<usize>,
    memory_limit: usize,
    unevictable_bytes: Cell<i64>,
    result_bytes: Cell<i64>,

    records_read: Cell<u64>,
    bytes_read: Cell<u64>,
    records_changed: Cell<u64>,
    bytes_changed: Cell<u64>,
}

#[derive(Debug)]
enum Scope {
    Turn,
    Job(CancelFlag),
    Unlimited,
}

/// Methods for the owner of a meter.
impl Meter {
    /// A meter for an event loop. The request should yield after `slice` units of work.
    #[inline]
    pub fn for_turn(slice: usize) -> Meter {
        let mut meter = Meter::with_scope(Scope::Turn, TURN_MEMORY);
        meter.begin_turn(slice);
        meter
    }

    /// A meter for a command. It says when to yield, but returns no error: work differs between
    /// members, so an error would make their states diverge.
    #[inline]
    pub fn for_command() -> Meter {
        Meter { yield_at: TURN_BUDGET, ..Meter::unlimited() }
    }

    /// A meter for a worker thread. It never asks to yield, and notices a cancellation within one
    /// slice.
    pub fn for_job(memory_limit: usize, cancel: CancelFlag) -> Meter {
        let meter = Meter::with_scope(Scope::Job(cancel), memory_limit);
        meter.check_at.set(0);
        meter
    }

    /// A meter that only counts. It is meant for tools, for loading a state, and for tests.
    #[inline]
    pub fn unlimited() -> Meter {
        Meter::with_scope(Scope::Unlimited, usize::MAX)
    }

    #[inline]
    fn with_scope(scope: Scope, memory_limit: usize) -> Meter {
        Meter {
            work: Cell::new(0),
            yield_at: usize::MAX,
            check_at: Cell::new(usize::MAX),
            scope,
            reserved_bytes: Cell::new(0),
            memory_limit,
            unevictable_bytes: Cell::new(0),
            result_bytes: Cell::new(0),
            records_read: Cell::new(0),
            bytes_read: Cell::new(0),
            records_changed: Cell::new(0),
            bytes_changed: Cell::new(0),
        }
    }

    /// Gives a request that has yielded another slice and another turn limit. The turn limit begins
    /// at the end of the slice, so each request that starts within the slice gets all of it.
    #[inline]
    pub fn begin_turn(&mut self, slice: usize) {
        self.yield_at = self.work().saturating_add(slice);
        self.check_at.set(self.yield_at.saturating_add(TURN_LIMIT).min(REQUEST_LIMIT));
    }

    #[inline]
    pub fn cost(&self) -> Cost {
        Cost {
            work: self.work(),
            unevictable_bytes: self.unevictable_bytes.get(),
            result_bytes: self.result_bytes.get(),
        }
    }
}

/// Work.
impl Meter {
    /// The work so far, in the unit of [`crate::work`]. It differs between nodes, so it must never
    /// decide the outcome of a command.
    #[inline]
    pub fn work(&self) -> usize {
        self.work.get()
    }

    #[inline]
    pub fn charge(&self, work: usize) {
        self.work.set(self.work().saturating_add(work));
    }

    /// Charges `count` bytes or items.
    #[inline]
    pub fn charge_each(&self, rate: Rate, count: usize) {
        self.charge(rate.cost(count));
    }

    /// Charges `work` if it fits within the limits. Otherwise fails, and charges only `CALL_COST`.
    #[inline]
    pub fn try_charge(&self, work: usize) -> Result<(), Exhausted> {
        let total = self.work().saturating_add(work);
        if total > self.check_at.get() {
            self.check_limits(total)?;
        }
        self.work.set(total);
        Ok(())
    }

    #[inline]
    pub fn try_charge_each(&self, rate: Rate, count: usize) -> Result<(), Exhausted> {
        self.try_charge(rate.cost(count))
    }

    /// Fails if earlier charges have exhausted the meter.
    #[inline]
    pub fn check(&self) -> Result<(), Exhausted> {
        self.try_charge(0)
    }

    #[cold]
    fn check_limits(&self, total: usize) -> Result<(), Exhausted> {
        let error = match &self.scope {
            Scope::Unlimited => return Ok(()),
            Scope::Job(cancel) if cancel.is_cancelled() => Exhausted::Cancelled,
            _ if total > REQUEST_LIMIT => Exhausted::Work,
            Scope::Turn => Exhausted::Turn,
            Scope::Job(_) => {
                self.check_at.set(total.saturating_add(TURN_BUDGET).min(REQUEST_LIMIT));
                return Ok(());
            }
        };

        self.charge(CALL_COST);
        Err(error)
    }

    /// Whether this much work would pass `try_charge`. Ask before a step that cannot be
    /// interrupted, and give the step to a worker if the answer is false.
    pub fn can_afford(&self, work: usize) -> bool {
        let total = self.work().saturating_add(work);
        match self.scope {
            Scope::Turn => total <= self.check_at.get(),
            Scope::Job(_) => total <= REQUEST_LIMIT,
            Scope::Unlimited => true,
        }
    }

    /// Whether the slice is used up. Code that can continue in a later turn should then stop.
    #[inline]
    pub fn should_yield(&self) -> bool {
        self.work() >= self.yield_at
    }

    /// Charges one step of background work. Returns false if the step must wait for a later turn.
    #[inline]
    #[must_use]
    pub fn take_step(&self) -> bool {
        let has_time = !self.should_yield();
        self.charge(CALL_COST);
        has_time
    }

    /// The work that is left in the slice. Use it to size a step.
    #[inline]
    pub fn slice_left(&self) -> usize {
        self.yield_at.saturating_sub(self.work())
    }
}

/// Memory.
impl Meter {
    /// Reserves memory for a result or for working data. Call this before the allocation.
    #[inline]
    pub fn reserve(&self, bytes: usize) -> Result<(), Exhausted> {
        self.check_memory(bytes)?;
        self.reserved_bytes.set(self.reserved_bytes().saturating_add(bytes));
        Ok(())
    }

    /// Fails if `reserve` would fail. This suits a buffer whose total size the caller knows.
    #[inline]
    pub fn check_memory(&self, bytes: usize) -> Result<(), Exhausted> {
        if self.reserved_bytes().saturating_add(bytes) <= self.memory_limit {
            return Ok(());
        }
        Err(if matches!(self.scope, Scope::Turn) { Exhausted::Turn } else { Exhausted::Memory })
    }

    /// Returns reserved memory that the request has freed.
    #[inline]
    pub fn release(&self, bytes: usize) {
        self.reserved_bytes.set(self.reserved_bytes().saturating_sub(bytes));
    }

    #[inline]
    pub fn reserved_bytes(&self) -> usize {
        self.reserved_bytes.get()
    }

    /// Counts a change of the data that cannot be evicted. Charges the page faults if it grows.
    #[inline]
    pub fn count_unevictable(&self, bytes: i64) {
        if bytes != 0 {
            self.unevictable_bytes.set(self.unevictable_bytes.get() + bytes);
            self.charge_each(Rate::STORE, bytes.max(0) as usize);
        }
    }

    /// Counts a change of the memory for the results that exactly-once sessions store.
    #[inline]
    pub fn count_stored_results(&self, bytes: i64) {
        self.result_bytes.set(self.result_bytes.get() + bytes);
    }

    /// Appends `bytes` to a result, after reserving their memory and charging the copy.
    #[inline]
    pub fn append(&self, out: &mut Vec<u8>, bytes: &[u8]) -> Result<(), Exhausted> {
        self.try_charge_each(Rate::SCAN, bytes.len())?;
        self.reserve(bytes.len())?;
        out.extend_from_slice(bytes);
        Ok(())
    }
}

/// Logical counts. The tables and the history call `count_read` and `count_change`.
impl Meter {
    /// Counts and charges the read of one record.
    #[inline]
    pub fn count_read(&self, bytes: usize) {
        self.records_read.set(self.records_read.get() + 1);
        self.bytes_read.set(self.bytes_read.get() + bytes as u64);
        self.charge(RECORD_COST + Rate::SCAN.cost(bytes));
    }

    /// Counts and charges the write or removal of one record.
    #[inline]
    pub fn count_change(&self, bytes: usize) {
        self.records_changed.set(self.records_changed.get() + 1);
        self.bytes_changed.set(self.bytes_changed.get() + bytes as u64);
        self.charge(2 * RECORD_COST + Rate::STORE.cost(bytes));
    }

    #[inline]
    pub fn footprint(&self) -> Footprint {
        Footprint {
            records_read: self.records_read.get(),
            bytes_read: self.bytes_read.get(),
            records_changed: self.records_changed.get(),
            bytes_changed: self.bytes_changed.get(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_at_the_end_of_the_slice_gets_a_full_turn_limit() {
        let meter = Meter::for_turn(1000);
        meter.charge(999);
        assert!(!meter.should_yield());

        assert_eq!(meter.try_charge(TURN_LIMIT), Ok(()));
        assert!(meter.should_yield());
        assert_eq!(meter.try_charge(2), Err(Exhausted::Turn));
    }

    #[test]
    fn refused_work_does_not_fail_the_next_request() {
        let meter = Meter::for_turn(0);
        assert!(!meter.can_afford(2 * TURN_LIMIT));
        assert_eq!(meter.try_charge(2 * TURN_LIMIT), Err(Exhausted::Turn));
        assert_eq!(meter.work(), CALL_COST);
        assert_eq!(meter.check(), Ok(()));
    }

    #[test]
    fn the_request_limit_covers_all_turns() {
        let mut meter = Meter::for_turn(TURN_BUDGET);
        while meter.try_charge(TURN_LIMIT).is_ok() {
            meter.begin_turn(TURN_BUDGET);
        }
        assert_eq!(meter.try_charge(TURN_LIMIT), Err(Exhausted::Work));
    }

    #[test]
    fn a_command_yields_but_never_fails() {
        let mut meter = Meter::for_command();
        assert!(!meter.should_yield());

        meter.begin_turn(TURN_BUDGET);
        assert_eq!(meter.try_charge(REQUEST_LIMIT + 1), Ok(()));
        assert_eq!(meter.reserve(TURN_MEMORY + 1), Ok(()));
        assert!(meter.should_yield());
    }

    #[test]
    fn a_job_notices_its_cancellation_within_a_slice() {
        let cancel = CancelFlag::default();
        let meter = Meter::for_job(0, cancel.clone());
        assert_eq!(meter.try_charge(2 * TURN_LIMIT), Ok(()));
        assert!(!meter.should_yield());

        cancel.cancel();
        assert_eq!(meter.try_charge(TURN_BUDGET + 1), Err(Exhausted::Cancelled));
    }

    #[test]
    fn only_a_worker_finally_refuses_memory() {
        assert_eq!(Meter::for_turn(0).reserve(TURN_MEMORY + 1), Err(Exhausted::Turn));

        let meter = Meter::for_job(100, CancelFlag::default());
        assert_eq!(meter.reserve(60), Ok(()));
        assert_eq!(meter.reserve(60), Err(Exhausted::Memory));
        meter.release(60);
        assert_eq!(meter.reserve(100), Ok(()));
    }
}

//! The reads and writes of a table for realms. Each charges the meter of its request.

use std::ops::Bound;

use quorate_base::meter::{Meter, Rate};

use super::{Ascend, Descend, KeyValue, Table, TableKey, prefix_end};
use crate::access::{Access, AlwaysOk, Cursor, Required};

/// Point reads. They cannot fail, so a loop over them must check its meter.
impl Table {
    #[inline]
    pub fn get(&self, key: &[u8], meter: &Meter) -> Option<&[u8]> {
        self.try_get(key, Required(meter)).always_ok()
    }

    #[inline]
    pub fn contains(&self, key: &[u8], meter: &Meter) -> bool {
        self.get(key, meter).is_some()
    }

    /// The first record whose key is not less than `key`.
    #[inline]
    pub fn first_from(&self, key: &[u8], meter: &Meter) -> Option<KeyValue<'_>> {
        self.try_first_from(key, Required(meter)).always_ok()
    }

    /// Counts the records whose keys are less than `key`, without visiting those records.
    pub fn rank(&self, key: &[u8], meter: &Meter) -> u64 {
        self.try_rank(key, Required(meter)).always_ok()
    }

    /// Counts the records from `from` up to, but not including, `end`.
    pub fn count_range(&self, from: &[u8], end: Option<&[u8]>, meter: &Meter) -> u64 {
        self.try_count_range(from, end, Required(meter)).always_ok()
    }

    /// Counts the records whose keys start with `prefix`.
    pub fn count_prefix(&self, prefix: &[u8], meter: &Meter) -> u64 {
        self.count_range(prefix, prefix_end(prefix).as_deref(), meter)
    }
}

/// Scans.
impl Table {
    /// A cursor over the records in ascending key order, starting at `from`.
    #[inline]
    pub fn ascend<A: Access>(
        &self,
        from: Bound<&[u8]>,
        access: A,
    ) -> Result<Ascend<'_, A>, A::Error> {
        Ascend::new(self, from, access)
    }

    /// A cursor over the records in descending key order, starting at `from`.
    #[inline]
    pub fn descend<A: Access>(
        &self,
        from: Bound<&[u8]>,
        access: A,
    ) -> Result<Descend<'_, A>, A::Error> {
        Descend::new(self, from, access)
    }

    /// A cursor over the records whose keys start with `prefix`, which may be borrowed or owned.
    /// It also reads and counts the first record after them.
    pub fn scan_prefix<'a, P: AsRef<[u8]>, A: Access>(
        &'a self,
        prefix: P,
        access: A,
    ) -> Result<impl Cursor<Item = KeyValue<'a>, Error = A::Error> + use<'a, P, A>, A::Error> {
        let records = Ascend::new(self, Bound::Included(prefix.as_ref()), access)?;
        Ok(records.take_items_while(move |(key, _)| key.starts_with(prefix.as_ref())))
    }

    /// Visits all records, and keeps no evicted leaf in memory.
    pub fn for_each_record<A: Access>(
        &self,
        access: A,
        visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), A::Error> {
        self.try_for_each_record(access, visit)
    }
}

/// Methods for commands.
impl Table {
    /// The access with which a command reads this table, and the rest of its realm.
    #[inline]
    pub fn required<'m>(&mut self, meter: &'m Meter) -> Required<'m> {
        Required(meter)
    }

    /// Writes a record. Returns true if the key already existed.
    #[inline]
    pub fn put<'k>(&mut self, key: impl Into<TableKey<'k>>, value: &[u8], meter: &Meter) -> bool {
        let key: TableKey<'k> = key.into();
        meter.count_change(key.0.len() + value.len());
        self.change(meter, |table| table.raw_put(key, value))
    }

    /// Performs a read-modify-write with a single lookup. `build` receives the old value, if any,
    /// and the buffer `value`, in which it must leave the new value.
    #[inline]
    pub fn put_with(
        &mut self,
        key: TableKey<'_>,
        value: &mut Vec<u8>,
        meter: &Meter,
        build: impl FnOnce(Option<&[u8]>, &mut Vec<u8>),
    ) {
        // `change` would copy everything that `build` has captured.
        let before = self.write_counters();
        self.raw_put_with(key, value, build);
        self.charge_write(before, meter);
        meter.count_change(key.0.len() + value.len());
    }

    /// Removes a record. Returns false if the key did not exist.
    #[inline]
    pub fn remove(&mut self, key: &[u8], meter: &Meter) -> bool {
        let bytes_before = self.bytes;
        let existed = self.change(meter, |table| table.raw_remove(key));

        if existed {
            meter.count_change((bytes_before - self.bytes) as usize);
        } else {
            meter.count_read(key.len());
        }
        existed
    }

    /// Runs a write, and charges it.
    #[inline]
    fn change<T>(&mut self, meter: &Meter, write: impl FnOnce(&mut Table) -> T) -> T {
        let before = self.write_counters();
        let result = write(self);
        self.charge_write(before, meter);
        result
    }

    #[inline(always)]
    fn write_counters(&self) -> WriteCounters {
        WriteCounters {
            bytes: self.bytes,
            blocking_work: self.pool.paging.blocking_work(),
            page_bytes: self.pool.changes.page_bytes,
            moved_bytes: self.pool.moved_bytes,
            unevictable_bytes: self.unevictable_bytes(),
        }
    }

    /// Charges a write's blocking calls, the pages and separators that it has copied, and the
    /// hashing of the bytes that it has freed.
    #[inline(always)]
    fn charge_write(&self, before: WriteCounters, meter: &Meter) {
        let after = self.write_counters();
        meter.count_unevictable(after.unevictable_bytes as i64 - before.unevictable_bytes as i64);
        meter.charge(after.blocking_work.saturating_sub(before.blocking_work));

        let page_bytes = after.page_bytes - before.page_bytes;
        let freed_bytes = before.bytes.saturating_sub(after.bytes);
        meter.charge_each(Rate::SCAN, (page_bytes + freed_bytes) as usize);
        meter.charge_each(Rate::STORE, (after.moved_bytes - before.moved_bytes) as usize);
    }
}

/// The counters of a table from which the cost of a write follows.
#[derive(Clone, Copy)]
struct WriteCounters {
    bytes: u64,
    blocking_work: usize,
    page_bytes: u64,
    moved_bytes: u64,
    unevictable_bytes: u64,
}

#[cfg(test)]
mod tests {
    use quorate_base::meter::{Exhausted, Footprint, TURN_LIMIT};

    use super::*;
    use crate::access::{Fallible, ReadError};

    #[test]
    fn reads_and_writes_count_logical_bytes() {
        let meter = Meter::unlimited();
        let mut table = Table::new();
        table.put(b"key", b"value", &meter);
        table.get(b"key", &meter);
        table.remove(b"key", &meter);

        let expected =
            Footprint { records_read: 1, bytes_read: 8, records_changed: 2, bytes_changed: 16 };
        assert_eq!(meter.footprint(), expected);
    }

    #[test]
    fn a_short_key_pays_for_the_long_separators_that_it_moves() {
        let mut table = Table::new();
        let mut long_key = [b'k'; 16_000];
        for number in 0..100 {
            long_key[15_999] = number;
            table.put(&long_key, b"", &Meter::unlimited());
        }

        let meters = [Meter::unlimited(), Meter::unlimited()];
        table.put(b"a", &[0; 5000], &meters[0]);
        table.remove(b"a", &meters[1]);
        assert!(meters.iter().all(|meter| meter.work() > Rate::SCAN.cost(90 * long_key.len())));
    }

    #[test]
    fn an_exhausted_meter_stops_a_query_but_not_a_command() {
        let mut table = Table::new();
        (0..10u8).for_each(|key| _ = table.raw_put(&[key], b""));
        let meter = Meter::for_turn(0);

        let mut records = table.scan_prefix(b"", Fallible::retry(&meter)).unwrap();
        assert!(records.try_next().is_ok());
        meter.charge(TURN_LIMIT);
        assert_eq!(records.count_items(), Err(ReadError::Exhausted(Exhausted::Turn)));

        let access = table.required(&meter);
        assert_eq!(table.ascend(Bound::Unbounded, access).always_ok().count(), 10);
    }
}

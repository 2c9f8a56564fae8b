//! Changes to the catalog's tables, charged to the meter of a command.

use std::ops::{Deref, DerefMut};

use quorate_api::level::METER_LEVEL;
use quorate_base::meter::Meter;
use quorate_tables::access::Required;
use quorate_tables::{LargeValue, StoredValue, TableKey};

use super::check_texts::{self, TEXT_COUNT, text_key};
use super::dual_index;
use super::reader::Reader;
use super::records::{Check, Entry, StoredEntry};
use super::state::State;
use super::tables::{KEYS, TableId, VALUES};

/// The state during one turn of a command.
pub(super) struct Writer<'a> {
    state: &'a mut State,
    meter: &'a Meter,
    access: Required<'a>,
    /// Whether the feature level lets large values be stored apart from their records.
    may_split: bool,
    /// A scratch buffer for encoding records.
    record_buf: &'a mut Vec<u8>,
}

/// The value with which a key is written.
pub(super) enum NewValue<'v> {
    Bytes(&'v [u8]),
    /// The large value that the key already has.
    Unchanged(LargeValue),
}

impl Deref for Writer<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.state
    }
}

impl DerefMut for Writer<'_> {
    fn deref_mut(&mut self) -> &mut State {
        self.state
    }
}

impl<'a> Writer<'a> {
    #[inline]
    pub fn new(
        state: &'a mut State,
        record_buf: &'a mut Vec<u8>,
        level: u16,
        meter: &'a Meter,
    ) -> Writer<'a> {
        let access = state.tables[KEYS].required(meter);
        Writer { state, meter, access, may_split: level >= METER_LEVEL, record_buf }
    }

    #[inline]
    pub fn read(&self) -> Reader<'_, Required<'_>> {
        Reader::new(self.state, self.meter, self.access)
    }

    /// Copies a record, so that the caller can read it while changing the state.
    pub fn copy_record(&self, table_id: TableId, key: &[u8]) -> Option<Vec<u8>> {
        self.read().get(table_id, key).map(<[u8]>::to_vec)
    }

    /// Like `copy_record`, for a check with all its texts.
    pub fn copy_check(&self, node: &str, id: &str) -> Option<Vec<u8>> {
        self.read().check(node, id).map(|check| check.encode())
    }

    /// Writes a record. If the key is too long, sets `write_error` instead.
    pub fn put(&mut self, table_id: TableId, key: &[u8], value: &[u8]) {
        if let Some(key) = self.table_key(key) {
            self.state.table_mut(table_id).put(key, value, self.meter);
        }
    }

    fn table_key<'k>(&mut self, key: &'k [u8]) -> Option<TableKey<'k>> {
        TableKey::new(key).map_err(|error| self.state.write_error = Some(error)).ok()
    }

    /// Returns false if the record did not exist.
    pub fn remove(&mut self, table_id: TableId, key: &[u8]) -> bool {
        self.state.table_mut(table_id).remove(key, self.meter)
    }

    /// Writes a key of the key-value store. `old_value` is its large value, if it has one.
    pub fn put_entry(
        &mut self,
        key: &[u8],
        head: Entry<'static>,
        value: NewValue<'_>,
        old_value: Option<LargeValue>,
    ) {
        let Some(key) = self.table_key(key) else { return };
        let values = &mut self.state.tables[VALUES];
        let value = match value {
            NewValue::Bytes(bytes) => {
                values.store_value(key, bytes, old_value, self.may_split, self.meter)
            }
            NewValue::Unchanged(value) => StoredValue::Large(value),
        };

        self.record_buf.clear();
        StoredEntry { head, value }.write(self.record_buf);
        self.state.tables[KEYS].put(key, self.record_buf, self.meter);
    }

    pub fn remove_entry(&mut self, key: &[u8], old_value: Option<LargeValue>) {
        self.state.tables[KEYS].remove(key, self.meter);
        self.state.tables[VALUES].free_value(key, old_value, self.meter);
    }

    /// Writes a check, except for its long texts that have not changed.
    pub fn put_check(&mut self, table_key: &[u8], check: Check<'_>) {
        let bytes_before = self.state.derived_bytes();
        if self.may_split {
            let (record, long_texts) = check_texts::split(check);
            self.put(TableId::Checks, table_key, &record);
            self.set_check_texts(table_key, long_texts);
        } else {
            self.put(TableId::Checks, table_key, &check.encode());
        }

        self.count_derived_bytes(bytes_before);
    }

    pub fn remove_check(&mut self, table_key: &[u8]) {
        let bytes_before = self.state.derived_bytes();
        self.remove(TableId::Checks, table_key);
        self.set_check_texts(table_key, [None; TEXT_COUNT]);

        self.count_derived_bytes(bytes_before);
    }

    fn count_derived_bytes(&self, bytes_before: u64) {
        self.meter.count_unevictable(self.state.derived_bytes() as i64 - bytes_before as i64);
    }

    fn set_check_texts(&mut self, check_key: &[u8], texts: [Option<&str>; TEXT_COUNT]) {
        for (index, text) in texts.into_iter().enumerate() {
            let table = self.state.table(TableId::CheckTexts);
            if text.is_none() && table.is_empty() {
                continue;
            }

            let key = text_key(check_key, index);
            match text.map(str::as_bytes) {
                Some(text) if table.get(&key, self.meter) == Some(text) => {}
                Some(text) => self.put(TableId::CheckTexts, &key, text),
                None => _ = self.remove(TableId::CheckTexts, &key),
            }
        }
    }

    /// Assigns a number to a key in a `dual_index`.
    pub fn set_number(&mut self, table_id: TableId, key: &[u8], number: u64) {
        self.remove_number(table_id, key);
        self.put(table_id, &dual_index::forward_key(key), &number.to_le_bytes());
        self.put(table_id, &dual_index::reverse_key(number, key), &[]);
    }

    /// Removes a key from a `dual_index`, and returns its number.
    pub fn remove_number(&mut self, table_id: TableId, key: &[u8]) -> Option<u64> {
        let number = dual_index::get(self.state.table(table_id), key, self.meter)?;
        self.remove(table_id, &dual_index::forward_key(key));
        self.remove(table_id, &dual_index::reverse_key(number, key));
        Some(number)
    }
}

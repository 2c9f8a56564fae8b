//! A table that assigns a number, such as a deadline, to each key, and can be searched by key or by
//! number. Each entry has two records: `k KEY` holds the number, and `n NUMBER KEY` has an empty
//! value. The order by number lets writes remove the oldest entries a few at a time, without a
//! timer.

use std::ops::Bound;

use quorate_tables::Table;

use super::State;
use super::tables::TableId;

fn forward_key(key: &[u8]) -> Vec<u8> {
    [b"k", key].concat()
}

fn reverse_key(number: u64, key: &[u8]) -> Vec<u8> {
    [b"n", &number.to_be_bytes()[..], key].concat()
}

/// The inverse of `reverse_key`.
fn decode_reverse_key(table_key: &[u8]) -> Option<(u64, Vec<u8>)> {
    let (number, key) = table_key.strip_prefix(b"n")?.split_first_chunk()?;
    Some((u64::from_be_bytes(*number), key.to_vec()))
}

fn decode_number(value: &[u8]) -> u64 {
    value.try_into().map_or(0, u64::from_le_bytes)
}

pub fn get(table: &Table, key: &[u8]) -> Option<u64> {
    table.get(&forward_key(key)).map(decode_number)
}

pub fn set(state: &mut State, table_id: TableId, key: &[u8], number: u64) {
    remove(state.table_mut(table_id), key);
    state.put(table_id, &forward_key(key), &number.to_le_bytes());
    state.put(table_id, &reverse_key(number, key), &[]);
}

pub fn remove(table: &mut Table, key: &[u8]) {
    if let Some(old_number) = get(table, key) {
        table.remove(&forward_key(key));
        table.remove(&reverse_key(old_number, key));
    }
}

/// Returns a key that has this number.
pub fn find_key(table: &Table, number: u64) -> Option<Vec<u8>> {
    let start = reverse_key(number, b"");
    let (found_key, _) = table.first_from(&start)?;
    found_key.to_vec().strip_prefix(&start[..]).map(<[u8]>::to_vec)
}

pub fn entries(table: &Table) -> impl Iterator<Item = (u64, Vec<u8>)> {
    let records = table.scan_prefix(b"k");
    records.map(|(key, value)| (decode_number(value), key.to_vec()[1..].to_vec()))
}

/// The entry with the smallest number, as (number, key).
pub fn first(table: &Table) -> Option<(u64, Vec<u8>)> {
    decode_reverse_key(&table.first_from(b"n")?.0.to_vec())
}

/// The entries whose number is greater than `threshold`, as (number, key), ordered by number.
pub fn entries_after(table: &Table, threshold: u64) -> impl Iterator<Item = (u64, Vec<u8>)> {
    let start = reverse_key(threshold.saturating_add(1), b"");
    table
        .ascend(Bound::Included(&start))
        .map_while(|(table_key, _)| decode_reverse_key(&table_key.to_vec()))
}

/// The largest number among the keys with this prefix.
pub fn max_number(table: &Table, prefix: &[u8]) -> u64 {
    table
        .scan_prefix(&forward_key(prefix))
        .map(|(_, value)| decode_number(value))
        .max()
        .unwrap_or(0)
}

/// The largest number among the keys that are prefixes of `key`.
pub fn max_number_of_prefixes(table: &Table, key: &[u8]) -> u64 {
    let target = forward_key(key);
    let mut prefix_len = 1;
    let mut max = 0;
    // Each lookup skips the prefixes that the table cannot contain.
    while let Some(prefix) = target.get(..prefix_len)
        && let Some((found_key, value)) = table.first_from(prefix)
        && found_key.starts_with(prefix)
    {
        let shared_len = found_key.to_vec().iter().zip(&target).take_while(|(a, b)| a == b).count();
        if shared_len == found_key.len() {
            max = max.max(decode_number(value));
        }
        prefix_len = shared_len + 1;
    }
    max
}

//! A table of keys with a number each, indexed both ways: `k KEY` maps to the number, and `n NUMBER KEY` has an empty value. The
//! order by number lets writes remove the oldest entries a few at a time, without a timer.

use std::ops::Bound;

use quorate_state::Table;

use super::State;
use super::tables::Place;

fn by_key(key: &[u8]) -> Vec<u8> {
    [b"k", key].concat()
}

fn by_number(number: u64, key: &[u8]) -> Vec<u8> {
    [b"n", &number.to_be_bytes()[..], key].concat()
}

fn number(value: &[u8]) -> u64 {
    value.try_into().map_or(0, u64::from_le_bytes)
}

pub fn get(table: &Table, key: &[u8]) -> Option<u64> {
    table.get(&by_key(key)).map(number)
}

pub fn set(state: &mut State, place: Place, key: &[u8], number: u64) {
    remove(state.table_mut(place), key);
    state.put(place, &by_key(key), &number.to_le_bytes());
    state.put(place, &by_number(number, key), &[]);
}

pub fn remove(table: &mut Table, key: &[u8]) {
    if let Some(old) = get(table, key) {
        table.remove(&by_key(key));
        table.remove(&by_number(old, key));
    }
}

/// A key that has this number.
pub fn key_of(table: &Table, number: u64) -> Option<Vec<u8>> {
    let start = by_number(number, b"");
    let (found, _) = table.first_from(&start)?;
    found.to_vec().strip_prefix(&start[..]).map(<[u8]>::to_vec)
}

pub fn all(table: &Table) -> impl Iterator<Item = (u64, Vec<u8>)> {
    let all = table.prefixed(b"k");
    all.map(|(key, value)| (number(value), key.to_vec()[1..].to_vec()))
}

/// The key with the smallest number.
pub fn first(table: &Table) -> Option<(u64, Vec<u8>)> {
    let (found, _) = table.first_from(b"n")?;
    let found = found.to_vec();
    let (number, key) = found.strip_prefix(b"n")?.split_first_chunk()?;
    Some((u64::from_be_bytes(*number), key.to_vec()))
}

/// The keys whose number is greater than `than`, ordered by number.
pub fn after(table: &Table, than: u64) -> impl Iterator<Item = (u64, Vec<u8>)> {
    let start = by_number(than.saturating_add(1), b"");
    let all = table.ascend(Bound::Included(&start)).map(|(found, _)| found.to_vec());
    all.map_while(|found| {
        let (number, key) = found.strip_prefix(b"n")?.split_first_chunk()?;
        Some((u64::from_be_bytes(*number), key.to_vec()))
    })
}

/// The largest number among the keys with this prefix.
pub fn largest(table: &Table, prefix: &[u8]) -> u64 {
    let prefix = by_key(prefix);
    let all = table.ascend(Bound::Included(&prefix)).take_while(|(key, _)| key.starts_with(&prefix));
    all.map(|(_, value)| number(value)).max().unwrap_or(0)
}

//! A table that assigns a number, such as a deadline, to each key, and can be searched by key or by
//! number. Each entry has two records: `k KEY` holds the number, and `n NUMBER KEY` has an empty
//! value. The order by number lets writes remove the oldest entries a few at a time, without a
//! timer.

use std::ops::Bound;

use quorate_base::meter::{Meter, Rate};
use quorate_tables::Table;
use quorate_tables::access::{Access, Cursor};

/// Returns the key under which the tombstone table records the deletion of `key`. With `is_tree`,
/// `key` is a deleted prefix.
pub fn tombstone_key(key: &[u8], is_tree: bool) -> Vec<u8> {
    [if is_tree { b"t" } else { b"k" }, key].concat()
}

pub fn forward_key(key: &[u8]) -> Vec<u8> {
    [b"k", key].concat()
}

pub fn reverse_key(number: u64, key: &[u8]) -> Vec<u8> {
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

pub fn get(table: &Table, key: &[u8], meter: &Meter) -> Option<u64> {
    table.get(&forward_key(key), meter).map(decode_number)
}

/// Returns a key that has this number.
pub fn find_key(table: &Table, number: u64, meter: &Meter) -> Option<Vec<u8>> {
    let start = reverse_key(number, b"");
    let (found_key, _) = table.first_from(&start, meter)?;
    found_key.to_vec().strip_prefix(&start[..]).map(<[u8]>::to_vec)
}

pub fn entries<A: Access>(
    table: &Table,
    access: A,
) -> Result<impl Cursor<Item = (u64, Vec<u8>), Error = A::Error>, A::Error> {
    let records = table.scan_prefix(b"k", access)?;
    Ok(records.map_items(|(key, value)| (decode_number(value), key.to_vec()[1..].to_vec())))
}

/// The entry with the smallest number, as (number, key).
pub fn first(table: &Table, meter: &Meter) -> Option<(u64, Vec<u8>)> {
    decode_reverse_key(&table.first_from(b"n", meter)?.0.to_vec())
}

/// The entries whose number is greater than `threshold`, as (number, key), ordered by number.
pub fn entries_after<A: Access>(
    table: &Table,
    threshold: u64,
    access: A,
) -> Result<impl Cursor<Item = (u64, Vec<u8>), Error = A::Error>, A::Error> {
    let start = reverse_key(threshold.saturating_add(1), b"");
    let records = table.ascend(Bound::Included(&start), access)?;
    Ok(records.filter_map_items(|(table_key, _)| decode_reverse_key(&table_key.to_vec())))
}

/// The largest number among the keys with this prefix.
pub fn max_number<A: Access>(table: &Table, prefix: &[u8], access: A) -> Result<u64, A::Error> {
    let mut records = table.scan_prefix(forward_key(prefix), access)?;
    let mut max = 0;
    while let Some((_, value)) = records.try_next()? {
        max = max.max(decode_number(value));
    }
    Ok(max)
}

/// The largest number among the keys that are prefixes of `key`.
pub fn max_number_of_prefixes<A: Access>(
    table: &Table,
    key: &[u8],
    access: A,
) -> Result<u64, A::Error> {
    let mut max = 0;
    visit_prefixes(table, &forward_key(key), access, |value| max = max.max(decode_number(value)))?;
    Ok(max)
}

/// Calls `visit` with the value of each record whose key is a prefix of `target`, shortest first.
pub fn visit_prefixes<'t, A: Access>(
    table: &'t Table,
    target: &[u8],
    access: A,
    mut visit: impl FnMut(&'t [u8]),
) -> Result<(), A::Error> {
    let mut prefix_len = 1;
    // Each lookup skips the prefixes that the table cannot contain.
    while let Some(prefix) = target.get(..prefix_len)
        && let Some((found_key, value)) = table.as_paged().first_from(prefix, access)?
        && found_key.starts_with(prefix)
    {
        let shared_len = found_key.to_vec().iter().zip(target).take_while(|(a, b)| a == b).count();
        access.charge(Rate::PARSE.cost(shared_len))?;
        if shared_len == found_key.len() {
            visit(value);
        }
        prefix_len = shared_len + 1;
    }
    Ok(())
}

//! Fast paths that read and write the most common requests without rkyv's validator or serializer.
//! An *archive* is a request in rkyv's encoding.
//!
//! - `put_key` and `range_key` guess the key of an archive, for prefetching. The result is only a
//!   hint: it can be wrong for a malformed archive.
//! - `access_plain_puts` and `access_plain_range` recognize *plain* archives: only puts, or one
//!   range, in exactly our encoder's layout. Such an archive is always valid. With small writes,
//!   rkyv's validation would take an eighth of all CPU time.
//! - `write_put` and `write_range` write plain archives directly from borrowed bytes.

use std::mem::offset_of;

use super::ops::{
    ArchivedOp, ArchivedPut, ArchivedQuery, ArchivedRange, ArchivedSort, ArchivedWrite,
};

/// The size of an archived vector's header, which consists of a relative pointer and an element
/// count.
const VEC_HEADER_BYTES: usize = 8;
/// The size of the discriminant that precedes an archived enum's fields.
const TAG_BYTES: usize = 1;

/// Returns the offset and the number of a write's operations, as its root claims them.
#[inline]
pub(crate) fn locate_ops(write: &[u8]) -> Option<(usize, usize)> {
    read_vec_header(write, write.len().checked_sub(VEC_HEADER_BYTES)?)
}

/// Returns the key of a write's first operation, if that operation is a put.
#[inline]
pub fn put_key(write: &[u8]) -> Option<&[u8]> {
    let (op_offset, _) = locate_ops(write)?;
    let is_put = write.get(op_offset..op_offset + size_of::<ArchivedOp>())?[0] == 0;
    read_bytes(write, op_offset + TAG_BYTES + offset_of!(ArchivedPut, key)).filter(|_| is_put)
}

/// Returns the start key of a query, if the query is a range.
#[inline]
pub fn range_key(query: &[u8]) -> Option<&[u8]> {
    let root = query.len().checked_sub(size_of::<ArchivedQuery>())?;
    read_bytes(query, root + TAG_BYTES + offset_of!(ArchivedRange, key))
        .filter(|_| query[root] == 0)
}

/// Returns the archived write, without running rkyv's validator, if it consists only of puts in
/// exactly the layout that our encoder produces. Returns `None` otherwise.
pub fn access_plain_puts(write: &[u8]) -> Option<&ArchivedWrite> {
    let root = write.len().checked_sub(VEC_HEADER_BYTES)?;
    let (ops_offset, count) = read_vec_header(write, root)?;
    let (op_chunks, []) = write.get(ops_offset..root)?.as_chunks::<{ size_of::<ArchivedOp>() }>()
    else {
        return None;
    };
    let mut end = 0;
    for (index, op) in op_chunks.iter().enumerate() {
        let offset = ops_offset + index * size_of::<ArchivedOp>() + TAG_BYTES;
        let [key_offset, value_offset] =
            [offset_of!(ArchivedPut, key), offset_of!(ArchivedPut, value)];
        end = adjacent_vec_end(write, offset + key_offset, end)
            .and_then(|end| adjacent_vec_end(write, offset + value_offset, end))?;
        if op[0] != 0 {
            return None;
        }
    }
    if end != ops_offset || op_chunks.len() != count {
        return None;
    }
    // SAFETY: the root is a vector of `count` operations that directly precede it. Each has the tag
    // of a put. All keys and values lie within the archive, before the operations. The other fields
    // are integers, for which any bytes are valid.
    Some(unsafe { rkyv::access_unchecked::<ArchivedWrite>(write) })
}

/// Returns the archived query, without running rkyv's validator, if it is a range in exactly the
/// layout that our encoder produces. Returns `None` otherwise.
#[inline]
pub fn access_plain_range(query: &[u8]) -> Option<&ArchivedQuery> {
    let root = query.len().checked_sub(size_of::<ArchivedQuery>())?;
    let [key_offset, end_offset] = [offset_of!(ArchivedRange, key), offset_of!(ArchivedRange, end)];
    let data_end = adjacent_vec_end(query, root + TAG_BYTES + key_offset, 0)
        .and_then(|offset| adjacent_vec_end(query, root + TAG_BYTES + end_offset, offset))?;
    let sort = query[root + TAG_BYTES + offset_of!(ArchivedRange, sort)];
    if data_end != root || query[root] != 0 || sort > ArchivedSort::Value as u8 {
        return None;
    }
    // SAFETY: the root has the tag of a range, its key and end lie before it, and its sort order is
    // a valid variant. The other fields are integers, for which any bytes are valid.
    Some(unsafe { rkyv::access_unchecked::<ArchivedQuery>(query) })
}

/// Reads the header of a byte vector at `offset`, and returns the offset at which its data ends.
/// Returns `None` unless the data begins exactly at `start`.
#[inline]
fn adjacent_vec_end(archive: &[u8], offset: usize, start: usize) -> Option<usize> {
    read_vec_header(archive, offset)
        .filter(|(data_start, _)| *data_start == start)
        .and_then(|(data_start, length)| data_start.checked_add(length))
}

#[inline]
fn read_bytes(archive: &[u8], offset: usize) -> Option<&[u8]> {
    let (start, length) = read_vec_header(archive, offset)?;
    archive.get(start..start.checked_add(length)?)
}

#[inline]
fn read_vec_header(archive: &[u8], offset: usize) -> Option<(usize, usize)> {
    let header = archive.get(offset..)?.first_chunk::<VEC_HEADER_BYTES>()?;
    let relative_offset = i32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    let count = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    Some((offset.checked_add_signed(relative_offset as isize)?, count as usize))
}

/// Appends an archive equivalent to `Op::Put(..).encode()`.
pub fn write_put(out: &mut Vec<u8>, key: &[u8], value: &[u8], lease: u64, flags: u16) {
    let start = out.len();
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    let op_offset = out.len();
    out.resize(op_offset + size_of::<ArchivedOp>(), 0);
    let put_offset = op_offset + TAG_BYTES;
    write_vec_header(out, put_offset + offset_of!(ArchivedPut, key), start, key.len());
    write_vec_header(
        out,
        put_offset + offset_of!(ArchivedPut, value),
        start + key.len(),
        value.len(),
    );
    write_at(out, put_offset + offset_of!(ArchivedPut, lease), &lease.to_le_bytes());
    write_at(out, put_offset + offset_of!(ArchivedPut, flags), &flags.to_le_bytes());
    let root = out.len();
    out.resize(root + VEC_HEADER_BYTES, 0);
    write_vec_header(out, root, op_offset, 1);
}

/// Appends an archive equivalent to `Query::Range(..).encode()`, sorted by key.
pub fn write_range(out: &mut Vec<u8>, key: &[u8], end: &[u8], params: &RangeParams) {
    let start = out.len();
    out.extend_from_slice(key);
    out.extend_from_slice(end);

    let root = out.len();
    out.resize(root + size_of::<ArchivedQuery>(), 0);

    let range_offset = root + TAG_BYTES;
    write_vec_header(out, range_offset + offset_of!(ArchivedRange, key), start, key.len());
    write_vec_header(
        out,
        range_offset + offset_of!(ArchivedRange, end),
        start + key.len(),
        end.len(),
    );
    write_at(
        out,
        range_offset + offset_of!(ArchivedRange, revision),
        &params.revision.to_le_bytes(),
    );

    write_at(out, range_offset + offset_of!(ArchivedRange, limit), &params.limit.to_le_bytes());
    write_at(out, range_offset + offset_of!(ArchivedRange, flags), &params.flags.to_le_bytes());
    write_at(out, range_offset + offset_of!(ArchivedRange, min_mod), &params.min_mod.to_le_bytes());
    write_at(out, range_offset + offset_of!(ArchivedRange, max_mod), &params.max_mod.to_le_bytes());
    write_at(
        out,
        range_offset + offset_of!(ArchivedRange, min_create),
        &params.min_create.to_le_bytes(),
    );
    write_at(
        out,
        range_offset + offset_of!(ArchivedRange, max_create),
        &params.max_create.to_le_bytes(),
    );
}

/// The options of an `ops::Range`, without its keys and sort order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeParams {
    pub revision: u64,
    pub limit: u32,
    pub flags: u16,
    pub min_mod: u64,
    pub max_mod: u64,
    pub min_create: u64,
    pub max_create: u64,
}

impl RangeParams {
    /// Whether the range filters by a minimum or maximum modification or creation revision.
    pub fn has_filters(&self) -> bool {
        [self.min_mod, self.max_mod, self.min_create, self.max_create] != [0; 4]
    }

    /// Whether a key with these modification and creation revisions passes the filters. A maximum
    /// of 0 means no limit.
    pub fn matches_filters(&self, mod_revision: u64, create_revision: u64) -> bool {
        let within_max = |max: u64, n: u64| max == 0 || n <= max;
        within_max(self.max_mod, mod_revision)
            && within_max(self.max_create, create_revision)
            && mod_revision >= self.min_mod
            && create_revision >= self.min_create
    }
}

/// Writes a vector header at `offset`, for `count` elements that start at the offset `target`.
fn write_vec_header(out: &mut [u8], offset: usize, target: usize, count: usize) {
    write_at(out, offset, &(target as i32 - offset as i32).to_le_bytes());
    write_at(out, offset + 4, &(count as u32).to_le_bytes());
}

#[inline]
pub(crate) fn write_at(out: &mut [u8], offset: usize, bytes: &[u8]) {
    out[offset..offset + bytes.len()].copy_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;
    use rkyv::rancor::Failure;

    use super::*;
    use crate::ops::{Delete, Op, Put, Query, Range, Sort, Txn, Write};

    #[test]
    fn peeking_finds_keys_in_valid_archives_and_survives_invalid_ones() {
        for length in [0, 1, 3, 17, 300, 16_000] {
            let key = vec![b'k'; length];
            let put = Put {
                key: key.clone(),
                value: vec![7; 2 * length + 1],
                lease: 5,
                ..Put::default()
            };
            let single_op = Op::Put(put.clone()).encode();
            assert_eq!(put_key(&single_op), Some(&key[..]));
            let two_ops = Write { ops: vec![Op::Put(put), Op::Delete(Delete::default())] }.encode();
            assert_eq!(put_key(&two_ops), Some(&key[..]));
            let range = Range { key: key.clone(), end: vec![9; 5], ..Range::default() };
            assert_eq!(range_key(&Query::Range(range).encode()), Some(&key[..]));
            for bytes in [&single_op, &two_ops] {
                (0..bytes.len().min(400))
                    .for_each(|end| _ = (put_key(&bytes[..end]), range_key(&bytes[end..])));
            }
        }
        assert_eq!(
            put_key(&Op::Delete(Delete { key: b"k".into(), ..Delete::default() }).encode()),
            None
        );
        assert_eq!(range_key(&Query::Totals.encode()), None);
        assert_eq!((put_key(&[0xff; 64]), range_key(&[0xff; 64])), (None, None));
    }

    fn random_puts(rng: &mut Rng) -> Vec<u8> {
        let random_put = |rng: &mut Rng| Put {
            key: vec![b'k'; rng.below(40) as usize],
            value: vec![7; rng.below(4) as usize * 50],
            lease: rng.next_u64(),
            flags: rng.next_u64() as u16,
        };
        Write { ops: (0..rng.below(5)).map(|_| Op::Put(random_put(rng))).collect() }.encode()
    }

    fn random_range(rng: &mut Rng) -> Vec<u8> {
        let sort = *rng.pick(&[Sort::Key, Sort::Version, Sort::Create, Sort::Mod, Sort::Value]);
        let key = vec![b'k'; rng.below(40) as usize];
        let end = vec![b'l'; rng.below(3) as usize];
        Query::Range(Range { key, end, revision: rng.next_u64(), sort, ..Range::default() })
            .encode()
    }

    #[test]
    fn hand_written_archives_match_the_encoder() {
        let mut rng = Rng::new(7);
        for _ in 0..300 {
            let random_bytes =
                |rng: &mut Rng, max_len| vec![rng.next_u64() as u8; rng.below(max_len) as usize];
            let key = random_bytes(&mut rng, 30);
            let value = random_bytes(&mut rng, 90);
            let lease = rng.next_u64();
            let flags = rng.next_u64() as u16;
            // Put some bytes before the archive, because in an edge's buffer other commands precede
            // it.
            let mut out = random_bytes(&mut rng, 9);
            let start = out.len();
            write_put(&mut out, &key, &value, lease, flags);
            let put = Put { key: key.clone(), value: value.clone(), lease, flags };
            let archived = Write::open(&out[start..]).unwrap();
            let expected = Write { ops: vec![Op::Put(put)] };
            assert_eq!(rkyv::deserialize::<Write, Failure>(archived).unwrap(), expected);
            assert!(access_plain_puts(&out[start..]).is_some());
            assert_eq!(out.len() - start, expected.encode().len());

            let [revision, limit, min_mod, max_mod, min_create, max_create] =
                [(); 6].map(|()| rng.next_u64());
            let limit = limit as u32;
            let params =
                RangeParams { revision, limit, flags, min_mod, max_mod, min_create, max_create };
            out.truncate(start);
            write_range(&mut out, &key, &value, &params);
            let sort = Sort::Key;
            let range = Range {
                key,
                end: value,
                revision,
                limit,
                flags,
                sort,
                min_mod,
                max_mod,
                min_create,
                max_create,
            };
            assert!(access_plain_range(&out[start..]).is_some());
            let archived = Query::open(&out[start..]).unwrap();
            assert_eq!(rkyv::deserialize::<Query, Failure>(archived).unwrap(), Query::Range(range));
        }
    }

    #[test]
    fn encoder_output_is_plain_and_plain_archives_pass_validation() {
        let mut rng = Rng::new(6);
        let is_valid_write = |bytes: &[u8]| rkyv::access::<ArchivedWrite, Failure>(bytes).is_ok();
        let is_valid_query = |bytes: &[u8]| rkyv::access::<ArchivedQuery, Failure>(bytes).is_ok();
        let mut accepted_writes = 0;
        let mut accepted_ranges = 0;
        let rounds = if cfg!(miri) { 10 } else { 2_000 };
        for _ in 0..rounds {
            let write = random_puts(&mut rng);
            let range = random_range(&mut rng);
            assert!(access_plain_puts(&write).is_some() && access_plain_range(&range).is_some());
            for _ in 0..20 {
                let mut mutated_archives = [write.clone(), range.clone()];
                for bytes in &mut mutated_archives {
                    // Flip a bit near the end of the archive, where the integer fields and the
                    // pointers are.
                    let distance_from_end = rng.between(1, (bytes.len() as u64).min(70)) as usize;
                    let offset = bytes.len() - distance_from_end;
                    bytes[offset] ^= 1 << rng.below(8);
                }
                let [write, range] = mutated_archives;
                if access_plain_puts(&write).is_some() {
                    assert!(is_valid_write(&write), "{write:?}");
                    accepted_writes += 1;
                }
                if access_plain_range(&range).is_some() {
                    assert!(is_valid_query(&range), "{range:?}");
                    accepted_ranges += 1;
                }
            }
            for split in 0..write.len().min(60) {
                let _ = (access_plain_puts(&write[split..]), access_plain_puts(&write[..split]));
                let (prefix, suffix) = range.split_at(split.min(range.len()));
                let _ = (access_plain_range(prefix), access_plain_range(suffix));
            }
        }
        assert!(
            accepted_writes.min(accepted_ranges) > rounds / 2,
            "{accepted_writes} {accepted_ranges}"
        );
        for other in
            [Op::Delete(Delete::default()), Op::Txn(Txn::default()), Op::Revoke { lease: 1 }]
        {
            assert!(access_plain_puts(&other.encode()).is_none());
        }
        assert!(
            access_plain_range(&Query::Totals.encode()).is_none()
                && access_plain_range(&[]).is_none()
        );
        assert!(access_plain_puts(&[]).is_none() && access_plain_puts(&[0xff; 99]).is_none());
    }
}

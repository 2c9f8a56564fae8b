//! Fast paths that read and write the most common archives without rkyv's validator or serializer.
//!
//! - `put_key` and `range_key` guess the key of an archive, for prefetching. The result is only a hint: it can be wrong for a
//!   malformed archive.
//! - `plain_puts` and `plain_range` recognise *plain* archives: only puts, or one range, in exactly the layout of our encoder.
//!   Such an archive is valid. rkyv's validation took an eighth of all CPU time under small writes.
//! - `write_put` and `write_range` write plain archives directly from borrowed bytes.

use std::mem::offset_of;

use super::ops::{ArchivedOp, ArchivedPut, ArchivedQuery, ArchivedRange, ArchivedSort, ArchivedWrite};

/// The length of an archived vector: a pointer relative to itself, and a count.
const VECTOR: usize = 8;
/// The size of the tag before an enum's fields.
const TAG: usize = 1;

/// The key that a write's first operation puts.
pub fn put_key(write: &[u8]) -> Option<&[u8]> {
    let (op, _) = vector(write, write.len().checked_sub(VECTOR)?)?;
    let put = write.get(op..op + size_of::<ArchivedOp>())?[0] == 0;
    bytes(write, op + TAG + offset_of!(ArchivedPut, key)).filter(|_| put)
}

/// The key that a range begins with.
pub fn range_key(query: &[u8]) -> Option<&[u8]> {
    let root = query.len().checked_sub(size_of::<ArchivedQuery>())?;
    bytes(query, root + TAG + offset_of!(ArchivedRange, key)).filter(|_| query[root] == 0)
}

/// The archive, if it is plain.
pub fn plain_puts(write: &[u8]) -> Option<&ArchivedWrite> {
    let root = write.len().checked_sub(VECTOR)?;
    let (ops, count) = vector(write, root)?;
    let (all, []) = write.get(ops..root)?.as_chunks::<{ size_of::<ArchivedOp>() }>() else { return None };
    let mut end = 0;
    for (nth, op) in all.iter().enumerate() {
        let at = ops + nth * size_of::<ArchivedOp>() + TAG;
        let [key, value] = [offset_of!(ArchivedPut, key), offset_of!(ArchivedPut, value)];
        end = adjoining(write, at + key, end).and_then(|end| adjoining(write, at + value, end))?;
        if op[0] != 0 {
            return None;
        }
    }
    if end != ops || all.len() != count {
        return None;
    }
    // SAFETY: the root is a vector of `count` operations that directly precede it. Each has the tag of a put. All keys and values
    // lie within the archive, before the operations. The other fields are integers, for which any bytes are valid.
    Some(unsafe { rkyv::access_unchecked::<ArchivedWrite>(write) })
}

/// The archive, if it is plain.
pub fn plain_range(query: &[u8]) -> Option<&ArchivedQuery> {
    let root = query.len().checked_sub(size_of::<ArchivedQuery>())?;
    let [key, end] = [offset_of!(ArchivedRange, key), offset_of!(ArchivedRange, end)];
    let bytes =
        adjoining(query, root + TAG + key, 0).and_then(|at| adjoining(query, root + TAG + end, at))?;
    let sort = query[root + TAG + offset_of!(ArchivedRange, sort)];
    if bytes != root || query[root] != 0 || sort > ArchivedSort::Value as u8 {
        return None;
    }
    // SAFETY: the root has the tag of a range, its key and end lie before it, and its sort order is a valid variant. The other
    // fields are integers, for which any bytes are valid.
    Some(unsafe { rkyv::access_unchecked::<ArchivedQuery>(query) })
}

/// Where the vector at `at` ends, if its bytes begin at `start`.
fn adjoining(archive: &[u8], at: usize, start: usize) -> Option<usize> {
    vector(archive, at).filter(|(from, _)| *from == start).and_then(|(from, length)| from.checked_add(length))
}

fn bytes(archive: &[u8], at: usize) -> Option<&[u8]> {
    let (start, length) = vector(archive, at)?;
    archive.get(start..start.checked_add(length)?)
}

fn vector(archive: &[u8], at: usize) -> Option<(usize, usize)> {
    let head = archive.get(at..)?.first_chunk::<VECTOR>()?;
    let offset = i32::from_le_bytes([head[0], head[1], head[2], head[3]]);
    let count = u32::from_le_bytes([head[4], head[5], head[6], head[7]]);
    Some((at.checked_add_signed(offset as isize)?, count as usize))
}

/// Appends an archive equivalent to `Op::Put(..).encode()`.
pub fn write_put(out: &mut Vec<u8>, key: &[u8], value: &[u8], lease: u64, flags: u16) {
    let start = out.len();
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    let op = out.len();
    out.resize(op + size_of::<ArchivedOp>(), 0);
    let put = op + TAG;
    point(out, put + offset_of!(ArchivedPut, key), start, key.len());
    point(out, put + offset_of!(ArchivedPut, value), start + key.len(), value.len());
    fill(out, put + offset_of!(ArchivedPut, lease), &lease.to_le_bytes());
    fill(out, put + offset_of!(ArchivedPut, flags), &flags.to_le_bytes());
    let root = out.len();
    out.resize(root + VECTOR, 0);
    point(out, root, op, 1);
}

/// Appends an archive equivalent to `Query::Range(..).encode()`, sorted by key.
pub fn write_range(out: &mut Vec<u8>, key: &[u8], end: &[u8], want: &Bounds) {
    let start = out.len();
    out.extend_from_slice(key);
    out.extend_from_slice(end);
    let root = out.len();
    out.resize(root + size_of::<ArchivedQuery>(), 0);
    let range = root + TAG;
    point(out, range + offset_of!(ArchivedRange, key), start, key.len());
    point(out, range + offset_of!(ArchivedRange, end), start + key.len(), end.len());
    fill(out, range + offset_of!(ArchivedRange, revision), &want.revision.to_le_bytes());
    fill(out, range + offset_of!(ArchivedRange, limit), &want.limit.to_le_bytes());
    fill(out, range + offset_of!(ArchivedRange, flags), &want.flags.to_le_bytes());
    fill(out, range + offset_of!(ArchivedRange, min_mod), &want.min_mod.to_le_bytes());
    fill(out, range + offset_of!(ArchivedRange, max_mod), &want.max_mod.to_le_bytes());
    fill(out, range + offset_of!(ArchivedRange, min_create), &want.min_create.to_le_bytes());
    fill(out, range + offset_of!(ArchivedRange, max_create), &want.max_create.to_le_bytes());
}

/// The options of an `ops::Range`, without its keys and sort order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    pub revision: u64,
    pub limit: u32,
    pub flags: u16,
    pub min_mod: u64,
    pub max_mod: u64,
    pub min_create: u64,
    pub max_create: u64,
}

impl Bounds {
    /// Whether any revision filter is set.
    pub fn filters(&self) -> bool {
        [self.min_mod, self.max_mod, self.min_create, self.max_create] != [0; 4]
    }

    /// Whether a version with these revisions passes the filters.
    pub fn passes(&self, modified: u64, create: u64) -> bool {
        let below = |max: u64, n: u64| max == 0 || n <= max;
        below(self.max_mod, modified)
            && below(self.max_create, create)
            && modified >= self.min_mod
            && create >= self.min_create
    }
}

/// Writes a vector header at `at` for `count` items that start at `target`.
fn point(out: &mut [u8], at: usize, target: usize, count: usize) {
    fill(out, at, &(target as i32 - at as i32).to_le_bytes());
    fill(out, at + 4, &(count as u32).to_le_bytes());
}

fn fill(out: &mut [u8], at: usize, bytes: &[u8]) {
    out[at..at + bytes.len()].copy_from_slice(bytes);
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
            let put = Put { key: key.clone(), value: vec![7; 2 * length + 1], lease: 5, ..Put::default() };
            let one = Op::Put(put.clone()).encode();
            assert_eq!(put_key(&one), Some(&key[..]));
            let more = Write { ops: vec![Op::Put(put), Op::Delete(Delete::default())] }.encode();
            assert_eq!(put_key(&more), Some(&key[..]));
            let range = Range { key: key.clone(), end: vec![9; 5], ..Range::default() };
            assert_eq!(range_key(&Query::Range(range).encode()), Some(&key[..]));
            for bytes in [&one, &more] {
                (0..bytes.len().min(400)).for_each(|end| {
                    let (_, _) = (put_key(&bytes[..end]), range_key(&bytes[end..]));
                });
            }
        }
        assert_eq!(put_key(&Op::Delete(Delete { key: b"k".into(), ..Delete::default() }).encode()), None);
        assert_eq!(range_key(&Query::Totals.encode()), None);
        assert_eq!((put_key(&[0xff; 64]), range_key(&[0xff; 64])), (None, None));
    }

    fn some_puts(rng: &mut Rng) -> Vec<u8> {
        let put = |rng: &mut Rng| Put {
            key: vec![b'k'; rng.below(40) as usize],
            value: vec![7; rng.below(4) as usize * 50],
            lease: rng.next_u64(),
            flags: rng.next_u64() as u16,
        };
        Write { ops: (0..rng.below(5)).map(|_| Op::Put(put(rng))).collect() }.encode()
    }

    fn some_range(rng: &mut Rng) -> Vec<u8> {
        let sort = *rng.pick(&[Sort::Key, Sort::Version, Sort::Create, Sort::Mod, Sort::Value]);
        let (key, end) = (vec![b'k'; rng.below(40) as usize], vec![b'l'; rng.below(3) as usize]);
        Query::Range(Range { key, end, revision: rng.next_u64(), sort, ..Range::default() }).encode()
    }

    #[test]
    fn hand_written_archives_match_the_encoder() {
        let mut rng = Rng::new(7);
        for _ in 0..300 {
            let bytes = |rng: &mut Rng, most| vec![rng.next_u64() as u8; rng.below(most) as usize];
            let (key, value) = (bytes(&mut rng, 30), bytes(&mut rng, 90));
            let (lease, flags) = (rng.next_u64(), rng.next_u64() as u16);
            // As in a lane's buffer, other commands come first.
            let mut out = bytes(&mut rng, 9);
            let start = out.len();
            write_put(&mut out, &key, &value, lease, flags);
            let put = Put { key: key.clone(), value: value.clone(), lease, flags };
            let (read, want) = (Write::open(&out[start..]).unwrap(), Write { ops: vec![Op::Put(put)] });
            assert_eq!(rkyv::deserialize::<Write, Failure>(read).unwrap(), want);
            assert!(plain_puts(&out[start..]).is_some());
            assert_eq!(out.len() - start, want.encode().len());

            let mut draw = || rng.next_u64();
            let bounds = Bounds {
                revision: draw(),
                limit: draw() as u32,
                flags,
                min_mod: draw(),
                max_mod: draw(),
                min_create: draw(),
                max_create: draw(),
            };
            out.truncate(start);
            write_range(&mut out, &key, &value, &bounds);
            let Bounds { revision, limit, flags, min_mod, max_mod, min_create, max_create } = bounds;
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
            assert!(plain_range(&out[start..]).is_some());
            let read = Query::open(&out[start..]).unwrap();
            assert_eq!(rkyv::deserialize::<Query, Failure>(read).unwrap(), Query::Range(range));
        }
    }

    #[test]
    fn encoder_output_is_plain_and_plain_archives_pass_validation() {
        let mut rng = Rng::new(6);
        let checks = |bytes: &[u8]| rkyv::access::<ArchivedWrite, Failure>(bytes).is_ok();
        let asks = |bytes: &[u8]| rkyv::access::<ArchivedQuery, Failure>(bytes).is_ok();
        let (mut bent_but_plain, mut bent_ranges) = (0, 0);
        let rounds = if cfg!(miri) { 10 } else { 2_000 };
        for _ in 0..rounds {
            let (write, range) = (some_puts(&mut rng), some_range(&mut rng));
            assert!(plain_puts(&write).is_some() && plain_range(&range).is_some());
            for _ in 0..20 {
                let mut bent = [write.clone(), range.clone()];
                for bytes in &mut bent {
                    // The numbers and pointers lie at the end.
                    let tail = rng.between(1, (bytes.len() as u64).min(70)) as usize;
                    let at = bytes.len() - tail;
                    bytes[at] ^= 1 << rng.below(8);
                }
                let [write, range] = bent;
                if plain_puts(&write).is_some() {
                    assert!(checks(&write), "{write:?}");
                    bent_but_plain += 1;
                }
                if plain_range(&range).is_some() {
                    assert!(asks(&range), "{range:?}");
                    bent_ranges += 1;
                }
            }
            for cut in 0..write.len().min(60) {
                let _ = (plain_puts(&write[cut..]), plain_puts(&write[..cut]));
                let _ = (
                    plain_range(&range[cut.min(range.len())..]),
                    plain_range(&range[..cut.min(range.len())]),
                );
            }
        }
        let enough = rounds / 2;
        assert!(bent_but_plain > enough && bent_ranges > enough, "{bent_but_plain} {bent_ranges}");
        for other in [Op::Delete(Delete::default()), Op::Txn(Txn::default()), Op::Revoke { lease: 1 }] {
            assert!(plain_puts(&other.encode()).is_none());
        }
        assert!(plain_range(&Query::Totals.encode()).is_none() && plain_range(&[]).is_none());
        assert!(plain_puts(&[]).is_none() && plain_puts(&[0xff; 99]).is_none());
    }
}

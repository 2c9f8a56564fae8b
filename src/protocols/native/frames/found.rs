//! The result of a range read as an rkyv archive, which a client uses in place.
//!
//! rkyv puts data first, and the relative pointers to it afterwards. So the server can write an
//! archive in one pass, straight from the pages of its store, and can leave large values in those
//! pages.

use std::mem::offset_of;

use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use crate::fast_path::write_at;
use crate::ops::{RangeResult, Record, reply_flag};
use crate::reply::{Reply, Status};

/// The keys that a range read has found.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[rkyv(derive(Debug))]
pub struct Found {
    /// The store's revision at the time of the read.
    pub revision: u64,
    /// The number of keys in the range. If the limit cut the result short, it is exact only if the
    /// request asked for the count.
    pub count: u64,
    pub kvs: Vec<Kv>,
    /// The key at which to continue if the server has read only part of the range, and otherwise
    /// empty.
    pub next: Vec<u8>,
    /// Whether the range has more keys than the limit allowed to be returned.
    pub more: bool,
}

/// A key and its value at some revision.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[rkyv(derive(Debug))]
pub struct Kv {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    /// The revision of the last put.
    pub modified: u64,
    /// The revision at which the key was created.
    pub created: u64,
    /// The number of puts since the key was created.
    pub version: u64,
    /// The id of the attached lease, or 0 if there is none.
    pub lease: u64,
}

impl Found {
    /// Validates an archive. This takes constant time for each key, regardless of the size of its
    /// value.
    pub fn open(archive: &[u8]) -> Option<&ArchivedFound> {
        rkyv::access::<ArchivedFound, Failure>(archive).ok()
    }

    /// Reads the revision of an archive without validating the rest.
    pub fn peek_revision(archive: &[u8]) -> Option<u64> {
        let root = archive.last_chunk::<{ size_of::<ArchivedFound>() }>()?;
        root[offset_of!(ArchivedFound, revision)..]
            .first_chunk()
            .map(|bytes| u64::from_le_bytes(*bytes))
    }
}

impl ArchivedKv {
    pub fn as_record(&self) -> Record<'_> {
        let [mod_revision, create_revision, version, lease] =
            [self.modified, self.created, self.version, self.lease]
                .map(|number| number.to_native());
        Record {
            key: &self.key,
            value: &self.value,
            mod_revision,
            create_revision,
            version,
            lease,
            flags: 0,
        }
    }
}

impl From<Record<'_>> for Kv {
    fn from(record: Record<'_>) -> Kv {
        let Record {
            key,
            value,
            mod_revision: modified,
            create_revision: created,
            version,
            lease,
            ..
        } = record;
        Kv { key: key.to_vec(), value: value.to_vec(), modified, created, version, lease }
    }
}

/// A `Found` whose keys and values are borrowed from the store or from a reply.
#[derive(Clone, Copy, Debug, Default)]
pub struct FoundRef<'a> {
    pub revision: u64,
    count: u64,
    single_record: Option<Record<'a>>,
    encoded_records: &'a [u8],
    next: &'a [u8],
    more: bool,
}

impl<'a> FoundRef<'a> {
    /// The result of reading a single key.
    #[inline]
    pub fn single(revision: u64, record: Option<Record<'a>>) -> FoundRef<'a> {
        FoundRef {
            revision,
            count: record.is_some().into(),
            single_record: record,
            ..FoundRef::default()
        }
    }

    /// Parses the reply to a range read. Returns `None` if the read has failed.
    pub fn from_reply(mut reply: &'a [u8]) -> Option<FoundRef<'a>> {
        let Reply { status: Status::Ok, flags, revision, body } = Reply::decode(&mut reply)? else {
            return None;
        };
        let RangeResult { count, bytes, next_key, .. } = RangeResult::parse(body)?;
        let more = flags & reply_flag::MORE != 0;
        Some(FoundRef {
            revision,
            count,
            single_record: None,
            encoded_records: bytes,
            next: next_key,
            more,
        })
    }

    #[inline]
    fn for_each_record(&self, mut visitor: impl FnMut(&Record<'a>)) {
        match &self.single_record {
            Some(record) => visitor(record),
            None => Record::decode_all(self.encoded_records).for_each(|record| visitor(&record)),
        }
    }

    /// The length of the archive.
    #[inline]
    pub fn archive_len(&self) -> usize {
        let mut len = self.next.len() + size_of::<ArchivedFound>();
        self.for_each_record(|record| {
            len += record.key.len() + record.value.len() + size_of::<ArchivedKv>()
        });
        len
    }

    /// Passes the archive to `write` piece by piece. The bytes equal those of rkyv's serializer.
    #[inline]
    pub fn write_archive(&self, mut write: impl FnMut(&[u8])) {
        let mut data_len = 0;
        self.for_each_record(|record| {
            write(record.key);
            write(record.value);
            data_len += record.key.len() + record.value.len();
        });

        let mut key_position = 0;
        let mut position = data_len;
        self.for_each_record(|record| {
            let mut kv = [0; size_of::<ArchivedKv>()];
            let value_position = key_position + record.key.len();
            write_vec(
                &mut kv,
                position,
                offset_of!(ArchivedKv, key),
                key_position,
                record.key.len(),
            );
            write_vec(
                &mut kv,
                position,
                offset_of!(ArchivedKv, value),
                value_position,
                record.value.len(),
            );
            write_at(&mut kv, offset_of!(ArchivedKv, modified), &record.mod_revision.to_le_bytes());
            write_at(
                &mut kv,
                offset_of!(ArchivedKv, created),
                &record.create_revision.to_le_bytes(),
            );
            write_at(&mut kv, offset_of!(ArchivedKv, version), &record.version.to_le_bytes());
            write_at(&mut kv, offset_of!(ArchivedKv, lease), &record.lease.to_le_bytes());
            write(&kv);
            key_position = value_position + record.value.len();
            position += kv.len();
        });

        write(self.next);
        write(&self.archive_root(data_len, position));
    }

    /// The root of the archive. Its records start at `data_len`, and its next key at `position`.
    #[inline]
    fn archive_root(&self, data_len: usize, position: usize) -> [u8; size_of::<ArchivedFound>()] {
        let mut root = [0; size_of::<ArchivedFound>()];
        let root_position = position + self.next.len();
        let kv_count = (position - data_len) / size_of::<ArchivedKv>();
        write_at(&mut root, offset_of!(ArchivedFound, revision), &self.revision.to_le_bytes());
        write_at(&mut root, offset_of!(ArchivedFound, count), &self.count.to_le_bytes());
        write_vec(&mut root, root_position, offset_of!(ArchivedFound, kvs), data_len, kv_count);
        write_vec(
            &mut root,
            root_position,
            offset_of!(ArchivedFound, next),
            position,
            self.next.len(),
        );
        root[offset_of!(ArchivedFound, more)] = self.more.into();

        root
    }

    pub fn to_archive(&self) -> Vec<u8> {
        let mut archive = Vec::with_capacity(self.archive_len());
        self.write_archive(|bytes| archive.extend_from_slice(bytes));
        archive
    }
}

/// Fills in the vector at `offset` within a struct. The struct will be at `position` in the
/// archive, and the elements are at `target`.
#[inline]
fn write_vec(fields: &mut [u8], position: usize, offset: usize, target: usize, len: usize) {
    write_at(fields, offset, &(target as i32 - (position + offset) as i32).to_le_bytes());
    write_at(fields, offset + 4, &(len as u32).to_le_bytes());
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::*;

    #[test]
    fn the_archive_equals_that_of_the_serializer() {
        let mut rng = Rng::new(1);
        let random_bytes = |rng: &mut Rng| vec![rng.next_u64() as u8; rng.below(12) as usize];
        for kv_count in (0..200).map(|round| round % 5) {
            let mut encoded = Vec::new();
            for _ in 0..kv_count {
                let key = &random_bytes(&mut rng);
                let value = &random_bytes(&mut rng);
                let [mod_revision, create_revision, version, lease] =
                    [(); 4].map(|()| rng.next_u64());
                Record { key, value, mod_revision, create_revision, version, lease, flags: 0 }
                    .write(true, &mut encoded);
            }
            let revision = rng.next_u64();
            let count = rng.next_u64();
            let next = random_bytes(&mut rng);
            let more = rng.chance(0.5);
            let borrowed = FoundRef {
                revision,
                count,
                single_record: None,
                encoded_records: &encoded,
                next: &next,
                more,
            };
            let archive = borrowed.to_archive();
            assert_eq!(
                (archive.len(), Found::peek_revision(&archive)),
                (borrowed.archive_len(), Some(revision))
            );
            let found = Found {
                revision,
                count,
                kvs: Record::decode_all(&encoded).map(Kv::from).collect(),
                next,
                more,
            };
            assert_eq!(archive, rkyv::to_bytes::<Failure>(&found).unwrap().as_slice());
        }
    }
}

//! The formats of a record in the `KEYS` table and of an entry in the history.

use quorate_api::Meter;
use quorate_tables::history::{ChangeKind, Entry};
use quorate_tables::{History, table};

use super::ops::{KEY_MAX, RECORD_HEADER_BYTES, Record};

/// The size of the change number that precedes the version in a record of `KEYS`.
pub const CHANGE_NUMBER_BYTES: usize = 8;
/// The size of a version's header: `mod_revision u64 | create_revision u64 | version u64 | lease
/// u64`. A record in a reply starts with the same fields.
const VERSION_HEADER_BYTES: usize = 32;
/// This flag in a header's `version` field means that a u32 sub-revision follows the header. A
/// sub-revision of 0 is not stored, except in the deletions of `DELETED_KEYS`.
pub const HAS_SUB_REVISION: u64 = 1 << 63;
const SUB_REVISION_BYTES: usize = 4;
/// The size of a history entry's header: revision u64 | key length u16. The length may include the
/// next two flags.
const ENTRY_HEADER_BYTES: usize = 10;
/// Set in the key length of a history entry if the change was a deletion.
const DELETION_FLAG: u16 = 1 << 15;

/// Together with `DELETION_FLAG`, marks the entry of a range tombstone, which has no key. Alone, it
/// means that a tombstone had deleted the previous version. The tombstone's change number (u64)
/// then precedes that version.
const TOMBSTONE_FLAG: u16 = 1 << 14;

const _: () = assert!(9 + KEY_MAX <= table::KEY_MAX && KEY_MAX < TOMBSTONE_FLAG as usize);

/// One stored version of a key, in a record of `KEYS` or in a history entry.
#[derive(Clone, Copy)]
pub struct Version<'a>(pub &'a [u8]);

/// A parsed history entry.
#[derive(Clone, Copy)]
pub struct Change<'a> {
    pub revision: u64,
    pub key: &'a [u8],
    pub is_deletion: bool,
    pub is_tombstone: bool,
    /// The change number of the range tombstone that had deleted the superseded version.
    pub deleted_by: Option<u64>,
    /// The superseded version, which may be a deletion. Empty if the key had no earlier version.
    pub previous: &'a [u8],
}

impl<'a> Change<'a> {
    pub fn parse(entry: Entry<'a>) -> Change<'a> {
        let (header, rest) = entry.body.split_at(ENTRY_HEADER_BYTES);
        let key_len_field = u16::from_le_bytes([header[8], header[9]]);
        let (key, rest) =
            rest.split_at(usize::from(key_len_field & !(DELETION_FLAG | TOMBSTONE_FLAG)));
        let is_deletion = key_len_field & DELETION_FLAG != 0;
        let has_tombstone = key_len_field & TOMBSTONE_FLAG != 0;
        let (deleted_by, previous) = match rest.split_first_chunk() {
            Some((number, previous)) if has_tombstone => {
                (Some(u64::from_le_bytes(*number)), previous)
            }
            _ => (None, rest),
        };
        let is_tombstone = is_deletion && has_tombstone;
        Change {
            revision: entry_revision(entry.body),
            key,
            is_deletion,
            is_tombstone,
            deleted_by,
            previous,
        }
    }

    /// The previous version, if the key existed.
    pub fn previous(&self) -> Option<Version<'a>> {
        self.superseded().filter(|_| self.deleted_by.is_none())
    }

    /// Like `previous`, but also returns a version that a range tombstone had deleted.
    pub fn superseded(&self) -> Option<Version<'a>> {
        (!self.previous.is_empty()).then_some(Version(self.previous)).filter(Version::is_live)
    }
}

impl<'a> Version<'a> {
    #[inline]
    fn read_u64(&self, offset: usize) -> u64 {
        self.0[offset..offset + 8].try_into().map_or(0, u64::from_le_bytes)
    }

    pub fn mod_revision(&self) -> u64 {
        self.read_u64(0)
    }

    pub fn create_revision(&self) -> u64 {
        self.read_u64(8)
    }

    pub fn version(&self) -> u64 {
        self.read_u64(16) & !HAS_SUB_REVISION
    }

    pub fn has_sub_revision(&self) -> bool {
        self.read_u64(16) & HAS_SUB_REVISION != 0
    }

    /// The sub-revision: the position of this change within its revision.
    pub fn sub_revision(&self) -> u32 {
        let bytes =
            self.0[VERSION_HEADER_BYTES..].first_chunk().filter(|_| self.has_sub_revision());
        bytes.map_or(0, |bytes| u32::from_le_bytes(*bytes))
    }

    pub fn lease(&self) -> u64 {
        self.read_u64(24)
    }

    pub fn value(&self) -> &'a [u8] {
        let sub_revision_bytes = if self.has_sub_revision() { SUB_REVISION_BYTES } else { 0 };
        &self.0[VERSION_HEADER_BYTES + sub_revision_bytes..]
    }

    pub fn is_live(&self) -> bool {
        self.version() != 0
    }

    #[inline(always)]
    pub fn record(&self, key: &'a [u8]) -> Record<'a> {
        let mod_revision = self.mod_revision();
        let create_revision = self.create_revision();
        let version = self.version();
        Record {
            key,
            value: self.value(),
            mod_revision,
            create_revision,
            version,
            lease: self.lease(),
            flags: 0,
        }
    }

    /// Appends this version in the record format of replies, padded to a multiple of 8 bytes.
    #[inline]
    pub fn write_record(&self, key: &[u8], with_value: bool, flags: u16, out: &mut Vec<u8>) {
        let value = if with_value { self.value() } else { &[] };
        let mut header = [0; RECORD_HEADER_BYTES];
        header[..VERSION_HEADER_BYTES].copy_from_slice(&self.0[..VERSION_HEADER_BYTES]);
        header[23] &= 0x7f; // Clear `HAS_SUB_REVISION`.
        header[32..34].copy_from_slice(&(key.len() as u16).to_le_bytes());
        header[34..36].copy_from_slice(&flags.to_le_bytes());
        header[36..40].copy_from_slice(&(value.len() as u32).to_le_bytes());
        out.extend_from_slice(&header);
        out.extend_from_slice(key);
        out.extend_from_slice(value);
        let body_len = key.len() + value.len();
        out.extend_from_slice(&[0; 7][..body_len.next_multiple_of(8) - body_len]);
    }
}

/// Appends the record of a deletion event.
pub fn write_deletion(key: &[u8], revision: u64, out: &mut Vec<u8>) {
    Version(&version_header(revision, 0, 0, 0)).write_record(key, true, 0, out);
}

pub fn version_header(
    mod_revision: u64,
    create_revision: u64,
    version: u64,
    lease: u64,
) -> [u8; VERSION_HEADER_BYTES] {
    let words = [mod_revision, create_revision, version, lease].map(u64::to_le_bytes);
    let mut header = [0; VERSION_HEADER_BYTES];
    header.copy_from_slice(words.as_flattened());
    header
}

pub fn entry_revision(body: &[u8]) -> u64 {
    body.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Splits a record of `KEYS` into its change number and its version.
#[inline]
pub(super) fn split_record(record: &[u8]) -> (u64, Version<'_>) {
    let (change, version) = record.split_at(CHANGE_NUMBER_BYTES);
    (change.try_into().map_or(0, u64::from_le_bytes), Version(version))
}

#[inline]
fn entry_header(revision: u64, key_len_field: u16) -> [u8; ENTRY_HEADER_BYTES] {
    let mut header = [0; ENTRY_HEADER_BYTES];
    header[..8].copy_from_slice(&revision.to_le_bytes());
    header[8..].copy_from_slice(&key_len_field.to_le_bytes());
    header
}

/// Like `append_change`, for a range tombstone.
pub fn append_tombstone(history: &mut History, revision: u64, meter: &Meter) -> u64 {
    history.push(
        None,
        ChangeKind::Deleted,
        &[&entry_header(revision, DELETION_FLAG | TOMBSTONE_FLAG)],
        meter,
    ) as u64
}

/// Like `append_change`, for a put that replaces a record which the tombstone `deleted_by` covers.
pub fn append_recreation(
    history: &mut History,
    revision: u64,
    key: &[u8],
    deleted_by: u64,
    record: &[u8],
    meter: &Meter,
) -> u64 {
    let header = entry_header(revision, key.len() as u16 | TOMBSTONE_FLAG);
    let (change, version) = split_record(record);
    history.push(
        Some(change),
        ChangeKind::Created,
        &[&header, key, &deleted_by.to_le_bytes(), version.0],
        meter,
    ) as u64
}

/// Appends a change to the history and returns the entry's size in bytes.
#[inline]
pub fn append_change(
    history: &mut History,
    revision: u64,
    key: &[u8],
    is_deletion: bool,
    previous: Option<&[u8]>,
    meter: &Meter,
) -> u64 {
    let header =
        entry_header(revision, key.len() as u16 | if is_deletion { DELETION_FLAG } else { 0 });
    let previous = previous.map(split_record);
    let (predecessor, bytes) =
        previous.map_or((None, &[][..]), |(change, version)| (Some(change), version.0));
    let kind = match previous {
        _ if is_deletion => ChangeKind::Deleted,
        Some((_, version)) if version.is_live() => ChangeKind::Updated,
        _ => ChangeKind::Created,
    };
    history.push(predecessor, kind, &[&header, key, bytes], meter) as u64
}

//! Addresses in the byte stream that checkpoints append to. Both tables and checkpoints use them.

use crate::varint;

/// Identifies a *part* of the state, which is a table or a history, by its realm and its number
/// within the realm.
pub type PartId = [u8; 2];

/// A byte range of the checkpoint stream, with a checksum. For a leaf, the checksum is computed
/// from the decoded records. For an index chunk or a history block, it is computed from the raw
/// bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(Rust, packed(4))] // Packed to save memory: each of millions of evicted leaves stores one.
pub struct Location {
    pub offset: u64,
    pub len: u32,
    pub checksum: u64,
}

/// Why a checkpoint must not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CorruptionError {
    #[error("its page at position {offset} cannot be read, or fails its checksum")]
    Checksum { offset: u64 },
    #[error("{0}")]
    Malformed(&'static str),
}

impl Location {
    pub fn end(self) -> u64 {
        self.offset + u64::from(self.len)
    }

    /// Whether one read should cover both `self` and `next`. The gap between them must be smaller
    /// than a page. Such a gap cannot contain a whole extent, so the read touches only the extents
    /// of the two ranges.
    pub fn can_coalesce(self, next: Location) -> bool {
        next.offset.checked_sub(self.end()).is_some_and(|gap| gap < quorate_base::PAGE as u64)
    }

    /// Extracts this range from `bytes`, which start at stream position `offset`. Returns an empty
    /// slice if `bytes` is too short.
    pub(crate) fn slice(self, offset: u64, bytes: &[u8]) -> &[u8] {
        bytes
            .get((self.offset - offset) as usize..(self.end() - offset) as usize)
            .unwrap_or_default()
    }

    pub(crate) fn verify_checksum(self, checksum: u64) -> Result<(), CorruptionError> {
        if checksum == { self.checksum } {
            Ok(())
        } else {
            Err(CorruptionError::Checksum { offset: self.offset })
        }
    }

    /// The numbers of the extents that this range overlaps. `extent_bytes` must be a power of two.
    #[inline]
    pub fn extents(self, extent_bytes: u64) -> std::ops::Range<u64> {
        let bits = extent_bytes.trailing_zeros();
        self.offset >> bits..((self.end() - 1) >> bits) + 1
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        varint::encode(self.offset, out);
        varint::encode(self.len.into(), out);
        out.extend_from_slice(&{ self.checksum }.to_le_bytes());
    }

    #[inline]
    pub(crate) fn decode(input: &mut &[u8]) -> Option<Location> {
        let offset = varint::decode(input).filter(|offset| *offset < 1 << 62)?;
        let len = u32::try_from(varint::decode(input)?).ok().filter(|len| *len > 0)?;
        Some(Location { offset, len, checksum: u64::from_le_bytes(varint::take_array(input)?) })
    }
}

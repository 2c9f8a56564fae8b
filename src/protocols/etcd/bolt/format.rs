//! The format of pages in the file. All numbers are little-endian.
//!
//! ```text
//! page     id u64 | kind u16 | count u16 | overflow u32 | elements
//!          | their keys and values, in the same order
//! leaf     flags u32 | position u32 | key length u32 | value length u32
//! branch   position u32 | key length u32 | page id u64
//! meta     magic u32 | version u32 | page size u32 | flags u32 | root bucket | freelist u64
//!          | pages u64 | txid u64 | FNV-1a u64 of the preceding bytes
//! bucket   root page id u64 | sequence u64; if the root is 0, an inline page follows
//! ```
//!
//! A large page extends over `overflow` further pages. An element's `position` is the offset from
//! the start of the element to its key.

use crate::bolt::InvalidMeta;

/// The size of a page header.
pub const HEADER_BYTES: usize = 16;
/// The size of a leaf or branch element.
pub const ELEMENT_BYTES: usize = 16;
/// The size of a meta page's contents, after the page header.
pub const META_BYTES: usize = 64;
/// The size of the value that describes a bucket in its parent bucket, excluding any inline page.
pub const BUCKET_BYTES: usize = 16;
/// The size of the SHA-256 at the end of a snapshot.
pub const CHECKSUM_BYTES: usize = 32;

pub const BRANCH_PAGE: u16 = 1;
pub const LEAF_PAGE: u16 = 2;
pub const META_PAGE: u16 = 4;
pub const FREELIST_PAGE: u16 = 16;

/// The flag of a leaf element whose value is a bucket.
pub const IS_BUCKET: u32 = 1;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// Takes `N` bytes off the front of `input`.
fn take<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    let (head, rest) = input.split_first_chunk::<N>()?;
    *input = rest;
    Some(*head)
}

pub fn take_u16(input: &mut &[u8]) -> Option<u16> {
    take(input).map(u16::from_le_bytes)
}

pub fn take_u32(input: &mut &[u8]) -> Option<u32> {
    take(input).map(u32::from_le_bytes)
}

pub fn take_u64(input: &mut &[u8]) -> Option<u64> {
    take(input).map(u64::from_le_bytes)
}

/// The header of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub id: u64,
    pub kind: u16,
    pub count: u16,
    pub overflow: u32,
}

impl Header {
    pub fn decode(mut page: &[u8]) -> Option<Header> {
        Some(Header {
            id: take_u64(&mut page)?,
            kind: take_u16(&mut page)?,
            count: take_u16(&mut page)?,
            overflow: take_u32(&mut page)?,
        })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&self.kind.to_le_bytes());
        out.extend_from_slice(&self.count.to_le_bytes());
        out.extend_from_slice(&self.overflow.to_le_bytes());
    }
}

/// The contents of a meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    pub page_size: u32,
    /// The id of the root bucket's root page. The root bucket lists all top-level buckets.
    pub root: u64,
    pub freelist: u64,
    /// The high-water mark of allocated pages. Any pages of the file beyond it are unused.
    pub page_count: u64,
    /// The id of the bbolt transaction that wrote this meta page.
    pub txid: u64,
}

impl Meta {
    /// Decodes the bytes after the page header.
    pub fn decode(bytes: &[u8; META_BYTES]) -> Result<Meta, InvalidMeta> {
        let (body, checksum) = bytes.split_at(META_BYTES - 8);
        let mut rest = body;
        if take_u32(&mut rest) != Some(MAGIC) {
            return Err(InvalidMeta::Magic);
        }
        if take_u32(&mut rest) != Some(VERSION) {
            return Err(InvalidMeta::Version);
        }
        if checksum != fnv1a(body).to_le_bytes() {
            return Err(InvalidMeta::Checksum);
        }
        let mut decode_fields = || {
            let page_size = take_u32(&mut rest)?;
            take_u32(&mut rest)?; // The flags.
            let root = take_u64(&mut rest)?;
            take_u64(&mut rest)?; // The root bucket's sequence.
            let freelist = take_u64(&mut rest)?;
            let page_count = take_u64(&mut rest)?;
            Some(Meta { page_size, root, freelist, page_count, txid: take_u64(&mut rest)? })
        };
        let meta = decode_fields().ok_or(InvalidMeta::Missing)?;
        // Accept the same page sizes as bbolt: the powers of two from 1 KiB to 16 MiB.
        let is_valid_size =
            meta.page_size.is_power_of_two() && (10..=24).contains(&meta.page_size.ilog2());
        if is_valid_size { Ok(meta) } else { Err(InvalidMeta::PageSize) }
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let start = out.len();
        for number in [MAGIC, VERSION, self.page_size, 0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for number in [self.root, 0, self.freelist, self.page_count, self.txid] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let checksum = fnv1a(&out[start..]);
        out.extend_from_slice(&checksum.to_le_bytes());
    }
}

/// Computes the 64-bit FNV-1a hash, which is the checksum of a meta page.
fn fnv1a(bytes: &[u8]) -> u64 {
    let mix_byte = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, mix_byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fnv1a_matches_known_values() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn a_meta_page_round_trips() {
        let meta = Meta { page_size: 4096, root: 7, freelist: 2, page_count: 9, txid: 3 };
        let mut bytes = Vec::new();
        meta.write(&mut bytes);
        let mut bytes: [u8; META_BYTES] = bytes.try_into().unwrap();
        assert_eq!(Meta::decode(&bytes), Ok(meta));
        for offset in 0..META_BYTES {
            bytes[offset] ^= 4;
            assert!(Meta::decode(&bytes).is_err(), "a change of byte {offset} is detected");
            bytes[offset] ^= 4;
        }
        let mut invalid_meta = Vec::new();
        Meta { page_size: 5000, ..meta }.write(&mut invalid_meta);
        assert_eq!(Meta::decode(&invalid_meta.try_into().unwrap()), Err(InvalidMeta::PageSize));
    }
}

//! The format of pages in the file. All numbers are little-endian.
//!
//! ```text
//! page     id u64 | kind u16 | count u16 | overflow u32 | elements | their keys and values, in the same order
//! leaf     flags u32 | position u32 | key length u32 | value length u32
//! branch   position u32 | key length u32 | page id u64
//! meta     magic u32 | version u32 | page size u32 | flags u32 | root bucket | freelist u64 | pages u64 | txid u64
//!          | FNV-1a u64 of the bytes before
//! bucket   root page id u64 | sequence u64; for root 0 its only page follows, within the value
//! ```
//!
//! A page is followed by `overflow` more pages that belong to it. A position counts from the start of its element.

/// Bytes of a page before its elements.
pub const HEADER: usize = 16;
/// Bytes of an element, of either kind.
pub const ELEMENT: usize = 16;
/// Bytes of a meta page after its header.
pub const META: usize = 64;
/// Bytes of a bucket's value, without an inline page.
pub const BUCKET: usize = 16;
/// Bytes of the SHA-256 at the end of a snapshot.
pub const SUM: usize = 32;

pub const BRANCH_PAGE: u16 = 1;
pub const LEAF_PAGE: u16 = 2;
pub const META_PAGE: u16 = 4;
pub const FREELIST_PAGE: u16 = 16;

/// Flag of a leaf's element whose value is a bucket.
pub const IS_BUCKET: u32 = 1;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// Takes a number's bytes off the front.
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
    /// The root page of the list of buckets.
    pub root: u64,
    pub freelist: u64,
    /// Pages that were ever in use. The file may be longer, but what follows them has no meaning.
    pub pages: u64,
    /// The transaction that wrote this page.
    pub txid: u64,
}

impl Meta {
    /// Decodes the bytes after the page's header. `Err`: why they are no meta page.
    pub fn decode(bytes: &[u8; META]) -> Result<Meta, &'static str> {
        let (body, sum) = bytes.split_at(META - 8);
        let mut rest = body;
        if take_u32(&mut rest) != Some(MAGIC) {
            return Err("bbolt's magic number is missing");
        }
        if take_u32(&mut rest) != Some(VERSION) {
            return Err("its format is not version 2, the only one that is known");
        }
        if sum != fnv1a(body).to_le_bytes() {
            return Err("its checksum is wrong");
        }
        let mut read = || {
            let page_size = take_u32(&mut rest)?;
            take_u32(&mut rest)?;
            let root = take_u64(&mut rest)?;
            take_u64(&mut rest)?;
            let (freelist, pages) = (take_u64(&mut rest)?, take_u64(&mut rest)?);
            Some(Meta { page_size, root, freelist, pages, txid: take_u64(&mut rest)? })
        };
        let meta = read().ok_or("it is too short")?;
        // 1 KiB to 16 MiB, the sizes that bbolt tries.
        let is_size = meta.page_size.is_power_of_two() && (10..=24).contains(&meta.page_size.ilog2());
        if is_size { Ok(meta) } else { Err("its page size is invalid") }
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let start = out.len();
        for number in [MAGIC, VERSION, self.page_size, 0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for number in [self.root, 0, self.freelist, self.pages, self.txid] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let sum = fnv1a(&out[start..]);
        out.extend_from_slice(&sum.to_le_bytes());
    }
}

/// FNV-1a, 64 bits.
fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_fnv() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn a_meta_page_round_trips() {
        let meta = Meta { page_size: 4096, root: 7, freelist: 2, pages: 9, txid: 3 };
        let mut bytes = Vec::new();
        meta.write(&mut bytes);
        let mut bytes: [u8; META] = bytes.try_into().unwrap();
        assert_eq!(Meta::decode(&bytes), Ok(meta));
        for at in 0..META {
            bytes[at] ^= 4;
            assert!(Meta::decode(&bytes).is_err(), "byte {at} counts");
            bytes[at] ^= 4;
        }
        let mut odd = Vec::new();
        Meta { page_size: 5000, ..meta }.write(&mut odd);
        assert_eq!(Meta::decode(&odd.try_into().unwrap()), Err("its page size is invalid"));
    }
}

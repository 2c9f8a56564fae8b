//! Reads and writes the little-endian fields of the formats on disk. Each function panics if the
//! field is not within `bytes`, so callers check the length first.

#[inline]
fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    *bytes[offset..].first_chunk().expect("the field is within the bytes")
}

#[inline]
pub fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes(array_at(bytes, offset))
}

#[inline]
pub fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, offset))
}

#[inline]
pub fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, offset))
}

#[inline]
pub fn u128_at(bytes: &[u8], offset: usize) -> u128 {
    u128::from_le_bytes(array_at(bytes, offset))
}

/// Stores the checksum of a frame, a superblock or a trailer. It follows the magic number, and
/// covers all that comes after it.
pub fn write_checksum(block: &mut [u8]) {
    let crc = quorate_base::checksum::crc32c(&block[8..]);
    block[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// Verifies the checksum that `write_checksum` has stored.
pub fn has_valid_checksum(block: &[u8]) -> bool {
    u32_at(block, 4) == quorate_base::checksum::crc32c(&block[8..])
}

//! Checksums. CRC32C detects damage; the 128-bit hash identifies content. Neither protects against
//! deliberate forgery.

use super::Chain;

pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// Extends the checksum `crc` of earlier bytes so that it also covers `bytes`.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc, bytes)
}

pub fn hash64(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// Computes a 128-bit hash. Each seed selects a different hash function.
pub fn hash128_seeded(bytes: &[u8], seed: u64) -> u128 {
    xxhash_rust::xxh3::xxh3_128_with_seed(bytes, seed)
}

pub fn hash128(bytes: &[u8]) -> u128 {
    xxhash_rust::xxh3::xxh3_128(bytes)
}

/// Computes a batch's chain hash from the previous chain hash, the header and the body.
pub fn chain_hash(prev: Chain, header: &[u8], body: &[u8]) -> Chain {
    let mut input = [0u8; 48];
    input[..16].copy_from_slice(&prev.0.to_le_bytes());
    input[16..32].copy_from_slice(&hash128(header).to_le_bytes());
    input[32..].copy_from_slice(&hash128(body).to_le_bytes());
    Chain(hash128(&input))
}

/// Computes `hash128` over bytes that arrive in pieces.
#[derive(Clone, Default)]
pub struct Hasher(xxhash_rust::xxh3::Xxh3);

impl Hasher {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn digest(&self) -> u128 {
        self.0.digest128()
    }
}

impl std::fmt::Debug for Hasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Hasher({:032x})", self.digest())
    }
}

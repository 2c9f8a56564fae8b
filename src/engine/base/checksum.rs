//! Checksums. CRC32C detects damage; the 128-bit hash identifies content. Neither protects against
//! deliberate forgery.

use twox_hash::{XxHash3_64, XxHash3_128};

use super::Chain;

pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// Extends the checksum `crc` of earlier bytes so that it also covers `bytes`.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc, bytes)
}

#[inline]
pub fn hash64(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

/// Computes a 128-bit hash. Each seed selects a different hash function.
#[inline]
pub fn hash128_seeded(bytes: &[u8], seed: u64) -> u128 {
    XxHash3_128::oneshot_with_seed(seed, bytes)
}

pub fn hash128(bytes: &[u8]) -> u128 {
    XxHash3_128::oneshot(bytes)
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
pub struct Hasher(XxHash3_128);

impl Hasher {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.write(bytes);
    }

    pub fn digest(&self) -> u128 {
        self.0.finish_128()
    }
}

impl std::fmt::Debug for Hasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Hasher({:032x})", self.digest())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected sum comes from the reference implementation of XXH3.
    #[test]
    fn the_hashes_of_all_lengths_keep_their_values() {
        let data = Vec::from_iter((0..3000).map(|index| (index * 7 % 251) as u8));
        let mut sum = 0u128;
        for len in 0..=data.len() {
            let bytes = &data[..len];
            let hashes = [hash64(bytes).into(), hash128(bytes), hash128_seeded(bytes, len as u64)];
            sum = hashes.into_iter().fold(sum, u128::wrapping_add);

            let mut hasher = Hasher::default();
            bytes.chunks(100).for_each(|chunk| hasher.update(chunk));
            assert_eq!(hasher.digest(), hash128(bytes));
        }
        assert_eq!(sum, 0xec22_f40e_be77_6e4c_84ff_5293_0b34_5462);
    }
}

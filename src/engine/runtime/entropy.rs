//! Random numbers from the kernel.

use std::io::Read;

pub fn random() -> u64 {
    u64::from_le_bytes(random_bytes())
}

/// Returns random bytes from the kernel.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let result =
        std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    assert!(result.is_ok(), "cannot read /dev/urandom: {result:?}");
    bytes
}

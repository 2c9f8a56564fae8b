//! Variable-length numbers: seven bits in each byte, lowest first; all bytes but the last have the eighth bit set.

#[inline]
pub fn write(mut number: u64, out: &mut Vec<u8>) {
    while number >= 128 {
        out.push(number as u8 | 128);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Takes a number off the front.
#[inline]
pub fn take(input: &mut &[u8]) -> Option<u64> {
    if let [byte @ ..128, rest @ ..] = *input {
        *input = rest;
        return Some((*byte).into());
    }
    let mut number = 0;
    for (at, &byte) in input.iter().enumerate().take(10) {
        number |= u64::from(byte & 127) << (7 * at);
        if byte < 128 {
            *input = &input[at + 1..];
            return Some(number);
        }
    }
    None
}

/// Takes `count` bytes off the front.
#[inline]
pub fn bytes<'a>(input: &mut &'a [u8], count: u64) -> Option<&'a [u8]> {
    input.split_off(..usize::try_from(count).ok()?)
}

/// Takes a fixed number of bytes off the front.
#[inline]
pub fn array<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    input.split_off(..N)?.try_into().ok()
}

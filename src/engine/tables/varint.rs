//! Unsigned LEB128 integers. Each byte holds seven bits, lowest first, and all bytes except the
//! last have the high bit set.

#[inline]
pub fn encode(mut number: u64, out: &mut Vec<u8>) {
    while number >= 128 {
        out.push(number as u8 | 128);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Decodes a number and advances `input` past it.
#[inline]
pub fn decode(input: &mut &[u8]) -> Option<u64> {
    if let [byte @ ..128, rest @ ..] = *input {
        *input = rest;
        return Some((*byte).into());
    }

    let mut number = 0;
    for (index, &byte) in input.iter().enumerate().take(10) {
        number |= u64::from(byte & 127) << (7 * index);
        if byte < 128 {
            *input = &input[index + 1..];
            return Some(number);
        }
    }
    None
}

/// Returns the first `count` bytes of `input` and advances past them.
#[inline]
pub fn take_bytes<'a>(input: &mut &'a [u8], count: u64) -> Option<&'a [u8]> {
    input.split_off(..usize::try_from(count).ok()?)
}

/// Returns the first `N` bytes of `input` and advances past them.
#[inline]
pub fn take_array<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    input.split_off(..N)?.try_into().ok()
}

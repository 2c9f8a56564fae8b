//! Extracts the gRPC status from an HPACK block without fully decoding it. The server must not use
//! a dynamic table.

use quorate_codecs::DecodeError;
use quorate_codecs::hpack::{take_int, take_raw_string};

/// The status code that loadgen reports if the trailers have no `grpc-status`.
pub const NO_STATUS: i32 = -1;

/// "grpc-status" in HPACK's Huffman code (RFC 7541, appendix B).
pub const GRPC_STATUS_HUFFMAN: [u8; 8] = [0x9a, 0xca, 0xc8, 0xb2, 0x12, 0x34, 0xda, 0x8f];
const GRPC_STATUS: &[u8] = b"grpc-status";

/// Returns the value of `grpc-status` in a header block that uses no dynamic table.
pub fn grpc_status(mut block: &[u8]) -> Result<i32, DecodeError> {
    let parse_error = || DecodeError("malformed header block".into());
    let mut code = NO_STATUS;
    while let Some(&first_byte) = block.first() {
        if first_byte & 0x80 != 0 {
            // An indexed field from the static table.
            take_int(&mut block, 7).ok_or_else(parse_error)?;
            continue;
        }
        if first_byte & 0xe0 == 0x20 {
            // A dynamic table size update, always to 0.
            take_int(&mut block, 5).ok_or_else(parse_error)?;
            continue;
        }

        let prefix_bits = if first_byte & 0x40 != 0 { 6 } else { 4 };
        let is_status = take_name(&mut block, prefix_bits).ok_or_else(parse_error)?;
        let (is_huffman, value) = take_raw_string(&mut block).ok_or_else(parse_error)?;
        if is_status {
            code = parse_code(is_huffman, value).ok_or_else(parse_error)?;
        }
    }
    Ok(code)
}

/// Takes the name of a literal field from `block`, and returns whether it is `grpc-status`.
fn take_name(block: &mut &[u8], prefix_bits: u32) -> Option<bool> {
    if take_int(block, prefix_bits)? != 0 {
        return Some(false); // The name is in the static table.
    }

    let (is_huffman, name) = take_raw_string(block)?;
    Some(name == if is_huffman { &GRPC_STATUS_HUFFMAN[..] } else { GRPC_STATUS })
}

fn parse_code(is_huffman: bool, value: &[u8]) -> Option<i32> {
    if is_huffman { huffman_digit(value) } else { std::str::from_utf8(value).ok()?.parse().ok() }
}

/// Decodes a single Huffman-coded digit. Servers send two digits uncompressed, because Huffman
/// coding would not shorten them.
fn huffman_digit(value: &[u8]) -> Option<i32> {
    let byte = *value.first().filter(|_| value.len() == 1)?;
    match (byte >> 3, byte >> 2) {
        (digit @ 0..=2, _) => Some(i32::from(digit)),
        (_, digit @ 0x19..=0x1f) => Some(i32::from(digit) - 0x19 + 3),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_is_parsed_with_and_without_huffman_coding() {
        let plain_block = [&[0, 11], GRPC_STATUS, &[2], b"14"].concat();
        assert_eq!(grpc_status(&plain_block), Ok(14));
        let huffman_block = [&[0x20, 0x40, 0x88][..], &GRPC_STATUS_HUFFMAN, &[1], b"0"].concat();
        assert_eq!(grpc_status(&huffman_block), Ok(0));
        let huffman_digit_block =
            [&[0x40, 0x88][..], &GRPC_STATUS_HUFFMAN, &[0x81, 0x1e << 2 | 3]].concat();
        assert_eq!(grpc_status(&huffman_digit_block), Ok(8));
        assert_eq!(grpc_status(&[0x88]), Ok(NO_STATUS));
        assert!(grpc_status(&[0, 11, 1]).is_err());
    }
}

//! The chunked transfer encoding of HTTP/1.1.

use httparse::Status;

use super::DecodeError;

/// The maximum number of bytes to buffer while waiting for the end of a chunk-size line.
const LINE_MAX: usize = 128;
/// The maximum number of bytes to buffer while waiting for the end of the trailers.
const TRAILERS_MAX: usize = 4 << 10;

#[derive(Debug, PartialEq, Eq)]
pub enum Chunk<'a> {
    /// The chunk is incomplete and needs at least this many bytes of input.
    Incomplete(usize),
    Bytes(&'a [u8]),
    Last,
}

/// Takes one chunk of at most `len_max` bytes off the front of `input`.
pub fn take_chunk<'a>(input: &mut &'a [u8], len_max: usize) -> Result<Chunk<'a>, DecodeError> {
    let error = |reason: &str| Err(DecodeError(reason.into()));
    let (header_len, length) = match httparse::parse_chunk_size(input) {
        Ok(Status::Complete(sizes)) => sizes,
        Ok(Status::Partial) if input.len() < LINE_MAX => {
            return Ok(Chunk::Incomplete(input.len() + 1));
        }
        _ => return error("a chunk does not begin with its length"),
    };

    if length == 0 {
        return match httparse::parse_headers(
            &input[header_len..],
            &mut [httparse::EMPTY_HEADER; 16],
        ) {
            Ok(Status::Complete((trailers_len, _))) => {
                *input = &input[header_len + trailers_len..];
                Ok(Chunk::Last)
            }
            Ok(Status::Partial) if input.len() < TRAILERS_MAX => {
                Ok(Chunk::Incomplete(input.len() + 1))
            }
            _ => error("the trailers after the last chunk are invalid"),
        };
    }

    if length > len_max as u64 {
        return error("the body is too large");
    }

    let end = header_len + length as usize;
    match input.get(end..end + 2) {
        None => Ok(Chunk::Incomplete(end + 2)),
        Some(b"\r\n") => {
            let bytes = &input[header_len..end];
            *input = &input[end + 2..];
            Ok(Chunk::Bytes(bytes))
        }
        Some(_) => error("a chunk is longer than its declared length"),
    }
}

pub fn put_chunk(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(format!("{:x}\r\n", bytes.len()).as_bytes());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// The empty chunk that ends a body.
pub const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_round_trip() {
        let mut stream = Vec::new();
        put_chunk(&mut stream, b"hello");
        put_chunk(&mut stream, &[7; 300]);
        stream.extend_from_slice(b"0\r\nx-a: b\r\n\r\nGET");
        let mut input = &stream[..];
        assert_eq!(take_chunk(&mut input, 300), Ok(Chunk::Bytes(b"hello")));
        assert_eq!(take_chunk(&mut input, 300), Ok(Chunk::Bytes(&[7; 300])));
        assert_eq!((take_chunk(&mut input, 300), input), (Ok(Chunk::Last), &b"GET"[..]));
        for end in 0..10 {
            let result = take_chunk(&mut &stream[..end], 300);
            assert!(
                matches!(result, Ok(Chunk::Incomplete(needed)) if needed > end),
                "{end}: {result:?}"
            );
        }
    }

    #[test]
    fn malformed_chunks_are_rejected() {
        for input in [
            "x\r\n",
            "-1\r\n",
            "5\r\nhellohello",
            "fffffffffffffffff\r\n",
            "12d\r\n",
            "0\r\n\0\r\n\r\n",
        ] {
            assert!(take_chunk(&mut input.as_bytes(), 300).is_err(), "{input:?}");
        }
        assert!(
            take_chunk(&mut &[b'0'; 200][..], 300).is_err(),
            "the line with the length never ends"
        );
    }
}

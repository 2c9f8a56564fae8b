//! The client side of HTTP/1.1: reads responses.

use std::borrow::Cow;

use httparse::{EMPTY_HEADER, Header, Status};

use super::DecodeError;
use super::chunks::{Chunk, take_chunk};
use super::http1::Headers;

pub const HEAD_MAX: usize = 64 << 10;
pub const HEADERS_MAX: usize = 32;

/// A response with at most `N` headers.
#[derive(Debug)]
pub struct Response<'a, const N: usize = HEADERS_MAX> {
    pub status: u16,
    pub reason: &'a str,
    headers: [Header<'a>; N],
    pub body: Cow<'a, [u8]>,
}

/// The result of [`Response::take_body`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyStatus {
    Complete,
    Partial,
    /// The response has neither a length nor chunks. Its body, if any, ends when the connection
    /// closes.
    UntilClose,
}

impl<'a, const N: usize> Response<'a, N> {
    pub fn headers(&self) -> Headers<'a, '_> {
        Headers(&self.headers)
    }

    /// The first value of a header, or an empty slice if it is absent.
    pub fn header(&self, name: &str) -> &'a [u8] {
        self.headers().get(name)
    }

    /// The value of a header, if it is a decimal number.
    pub fn numeric_header(&self, name: &str) -> Option<u64> {
        std::str::from_utf8(self.header(name)).ok()?.parse().ok()
    }

    /// Whether the server closes the connection after this response.
    pub fn should_close(&self) -> bool {
        self.header("connection").eq_ignore_ascii_case(b"close")
    }

    pub fn is_chunked(&self) -> bool {
        self.header("transfer-encoding").eq_ignore_ascii_case(b"chunked")
    }

    /// Reads the body that follows the head, and fails if its declared size exceeds `body_max`.
    /// Advances `input` only if the body is complete. Otherwise `self.body` holds the part that has
    /// arrived.
    pub fn take_body(
        &mut self,
        input: &mut &'a [u8],
        body_max: usize,
    ) -> Result<BodyStatus, DecodeError> {
        let mut rest = *input;
        if self.is_chunked() {
            self.body = Cow::Borrowed(&[]);
            loop {
                match take_chunk(&mut rest, body_max - self.body.len())? {
                    Chunk::Incomplete(_) => return Ok(BodyStatus::Partial),
                    Chunk::Bytes(bytes) => self.body.to_mut().extend_from_slice(bytes),
                    Chunk::Last => break,
                }
            }
        } else {
            self.body = Cow::Borrowed(rest);
            let text @ [_, ..] = self.header("content-length") else {
                return Ok(BodyStatus::UntilClose);
            };

            let length = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
            let length = length.filter(|&length| length <= body_max);
            let length = length
                .ok_or_else(|| DecodeError("Content-Length is invalid or too large".into()))?;
            let Some((body, tail)) = rest.split_at_checked(length) else {
                return Ok(BodyStatus::Partial);
            };
            self.body = Cow::Borrowed(body);
            rest = tail;
        }

        *input = rest;
        Ok(BodyStatus::Complete)
    }
}

/// Takes a status line and its headers off `input`, or returns `None` if they are incomplete. The
/// caller must limit the size of `input`.
#[inline]
pub fn take_head<'a, const N: usize>(
    input: &mut &'a [u8],
) -> Result<Option<Response<'a, N>>, DecodeError> {
    let mut headers = [EMPTY_HEADER; N];
    let mut head = httparse::Response::new(&mut headers);
    match head.parse(input) {
        Ok(Status::Complete(length)) => *input = &input[length..],
        Ok(Status::Partial) => return Ok(None),
        Err(error) => {
            return Err(DecodeError(format!("the response is not valid HTTP/1.1: {error}")));
        }
    }
    let status = head.code.unwrap_or_default();
    let reason = head.reason.unwrap_or_default();
    Ok(Some(Response { status, reason, headers, body: Cow::Borrowed(&[]) }))
}

/// Takes one response off `input`, or returns `None` if it is incomplete. A response with neither a
/// length nor chunks is taken to have no body.
pub fn take_response<'a>(
    input: &mut &'a [u8],
    body_max: usize,
) -> Result<Option<Response<'a>>, DecodeError> {
    let mut rest = *input;
    let mut head = take_head(&mut rest);
    match &mut head {
        Ok(Some(response)) => match response.take_body(&mut rest, body_max)? {
            BodyStatus::Complete => {}
            BodyStatus::Partial => return Ok(None),
            BodyStatus::UntilClose => response.body = Cow::Borrowed(&[]),
        },
        Ok(None) if rest.len() > HEAD_MAX => {
            return Err(DecodeError(format!("the response headers exceed {HEAD_MAX} bytes")));
        }
        _ => {}
    }
    *input = rest;
    head
}

/// Parses a response from all the bytes that a server sent before it closed the connection. The
/// body may be truncated.
pub fn read_to_close(mut input: &[u8]) -> Result<Response<'_>, DecodeError> {
    let head = take_head(&mut input)?;
    let mut response =
        head.ok_or_else(|| DecodeError("the server sent no complete HTTP response".into()))?;
    response.take_body(&mut input, isize::MAX as usize)?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_responses_are_parsed() {
        let stream = b"HTTP/1.1 200 OK\r\nX-Consul-Index: 7\r\ncontent-length: 4\r\n\r\n\
            trueHTTP/1.1 404 Not Found\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n\
            0\r\n\r\n\
            HTTP/1.1 500 Oh\r\nConnection: close\r\n\r\n";
        let mut input = &stream[..];
        let mut responses = Vec::new();
        while let Some(response) = take_response(&mut input, 100).unwrap() {
            responses.push((response.status, response.body.to_vec(), response.should_close()));
        }
        let expected = [
            (200, b"true".to_vec(), false),
            (404, b"abcde".to_vec(), false),
            (500, Vec::new(), true),
        ];
        assert_eq!(responses, expected);
        for end in 0..stream.len() {
            let mut input = &stream[..end];
            while take_response(&mut input, 100)
                .expect("a prefix of valid input is not an error")
                .is_some()
            {}
        }
    }

    #[test]
    fn a_closed_connection_ends_the_body() {
        for rest in [
            "\r\nabc",
            "Content-Length: 9\r\n\r\nabc",
            "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n4\r",
        ] {
            let text = format!("HTTP/1.0 200 OK\r\n{rest}");
            assert_eq!(&*read_to_close(text.as_bytes()).unwrap().body, b"abc", "{rest}");
        }
        assert!(read_to_close(b"HTTP/1.1 200 OK\r\n").is_err());
    }

    #[test]
    fn invalid_responses_are_rejected() {
        for input in [
            "\0\0\0\x04",
            "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 101\r\n\r\n",
        ] {
            assert!(take_response(&mut input.as_bytes(), 100).is_err(), "{input:?}");
        }
    }
}

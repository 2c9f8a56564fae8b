//! A client's side of HTTP/1.1: responses are taken off the front of what a server has sent.

use std::borrow::Cow;

use httparse::{EMPTY_HEADER, Header, Status};

use super::Malformed;
use super::chunks::{Chunk, take_chunk};

const HEAD_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 32;

#[derive(Debug)]
pub struct Response<'a> {
    pub status: u16,
    headers: [Header<'a>; HEADERS_MAX],
    pub body: Cow<'a, [u8]>,
}

impl<'a> Response<'a> {
    /// Empty if there is none.
    pub fn header(&self, name: &str) -> &'a [u8] {
        let found = self.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.map_or(b"", |header| header.value)
    }

    /// The server ends the connection after it.
    pub fn closes(&self) -> bool {
        self.header("connection").eq_ignore_ascii_case(b"close")
    }
}

/// Takes the first response off `input` once all of it is there. Without a length it has no body.
pub fn take_response<'a>(input: &mut &'a [u8], body_max: usize) -> Result<Option<Response<'a>>, Malformed> {
    let bytes = *input;
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut headers);
    let length = match head.parse(bytes) {
        Ok(Status::Complete(length)) => length,
        Ok(Status::Partial) if bytes.len() <= HEAD_MAX => return Ok(None),
        Ok(Status::Partial) => return Err(Malformed(format!("an HTTP head longer than {HEAD_MAX} bytes"))),
        Err(_) => return Err(Malformed("the server does not answer as an HTTP/1.1 server does".into())),
    };
    let status = head.code.unwrap_or_default();
    let mut response = Response { status, headers, body: Cow::Borrowed(&[]) };
    let mut rest = &bytes[length..];
    if response.header("transfer-encoding").eq_ignore_ascii_case(b"chunked") {
        let mut body = Vec::new();
        loop {
            match take_chunk(&mut rest, body_max - body.len())? {
                Chunk::Need(_) => return Ok(None),
                Chunk::Bytes(bytes) => body.extend_from_slice(bytes),
                Chunk::Last => break,
            }
        }
        response.body = Cow::Owned(body);
    } else if let text @ [_, ..] = response.header("content-length") {
        let length = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
        let length = length.filter(|&length| length <= body_max);
        let length: usize = length.ok_or_else(|| Malformed("a content-length that is none".into()))?;
        let Some((body, behind)) = rest.split_at_checked(length) else { return Ok(None) };
        (response.body, rest) = (Cow::Borrowed(body), behind);
    }
    *input = rest;
    Ok(Some(response))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_responses_are_parsed() {
        let stream = b"HTTP/1.1 200 OK\r\nX-Consul-Index: 7\r\ncontent-length: 4\r\n\r\ntrue\
            HTTP/1.1 404 Not Found\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n\
            HTTP/1.1 500 Oh\r\nConnection: close\r\n\r\n";
        let (mut input, mut found) = (&stream[..], Vec::new());
        while let Some(response) = take_response(&mut input, 100).unwrap() {
            found.push((response.status, response.body.to_vec(), response.closes()));
        }
        let want = [(200, b"true".to_vec(), false), (404, b"abcde".to_vec(), false), (500, Vec::new(), true)];
        assert_eq!(found, want);
        for end in 0..stream.len() {
            let mut input = &stream[..end];
            while take_response(&mut input, 100).expect("a part of what is valid").is_some() {}
        }
    }

    #[test]
    fn what_is_no_response_is_refused() {
        for bad in [
            "\0\0\0\x04",
            "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 101\r\n\r\n",
        ] {
            assert!(take_response(&mut bad.as_bytes(), 100).is_err(), "{bad:?}");
        }
    }
}

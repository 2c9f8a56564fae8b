//! The server side of HTTP/1.1: reads requests from a connection's input and writes responses.

use std::borrow::Cow;
use std::io::Write;

use hex::FromHex;

use super::chunks::{Chunk, take_chunk};

/// The maximum size in bytes of a request line with its headers.
pub const HEAD_MAX: usize = 16 << 10;
pub const HEADERS_MAX: usize = 64;
/// An empty array into which the headers of one request can be parsed.
pub const EMPTY_HEADERS: [httparse::Header<'static>; HEADERS_MAX] =
    [httparse::EMPTY_HEADER; HEADERS_MAX];

/// The request reader of one connection.
#[derive(Debug, Default)]
pub struct RequestReader {
    /// Whether `100 Continue` has been sent for the current request.
    has_sent_continue: bool,
    /// The state of an incomplete chunked body.
    chunked_body: Option<Box<ChunkedBody>>,
}

/// An incomplete chunked body. The request stays in the input until it is complete, but each chunk
/// is parsed only once.
#[derive(Debug, Default)]
struct ChunkedBody {
    /// The number of input bytes parsed so far.
    parsed_bytes: usize,
    body: Vec<u8>,
    /// The bytes of chunk framing beyond the allowance of each chunk. They must be limited because
    /// the framing stays in the input buffer.
    excess_overhead: usize,
}

/// The bytes of framing allowed for each chunk, in addition to twice its data. This value and the
/// next match Go's HTTP server.
const CHUNK_OVERHEAD: usize = 16;
/// The maximum of `ChunkedBody::excess_overhead` for one body.
const EXCESS_OVERHEAD_MAX: usize = 16 << 10;

#[derive(Debug)]
pub struct Request<'a, 'h> {
    pub method: &'a str,
    pub target: &'a str,
    pub headers: Headers<'a, 'h>,
    pub body: Cow<'a, [u8]>,
    /// Whether the connection must close after the response.
    pub should_close: bool,
    /// Whether the client uses HTTP/1.0, which has no chunked encoding. A response without a length
    /// then ends when the connection closes.
    pub is_http10: bool,
}

/// The result of reading one request.
#[derive(Debug)]
pub enum ParseResult<'a, 'h> {
    /// The request is incomplete and needs at least this many bytes of input.
    Incomplete(usize),
    Complete(Request<'a, 'h>),
    /// The request is invalid. The caller must respond with this status and text and close the
    /// connection, because the start of the next request is unknown.
    Invalid(u16, &'static str),
}

/// Header lookup by case-insensitive name.
#[derive(Clone, Copy, Debug)]
pub struct Headers<'a, 'h>(pub &'h [httparse::Header<'a>]);

impl<'a, 'h> Headers<'a, 'h> {
    pub fn get_all(self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.0
            .iter()
            .filter(move |header| header.name.eq_ignore_ascii_case(name))
            .map(|header| header.value)
    }

    /// The first value of a header, or an empty slice if it is absent.
    pub fn get(self, name: &str) -> &'a [u8] {
        self.get_all(name).next().unwrap_or_default()
    }

    /// Whether a header's comma-separated list contains `token`, ignoring case.
    pub fn has_token(self, name: &str, token: &str) -> bool {
        let mut tokens = self.get_all(name).flat_map(|value| value.split(|byte| *byte == b','));
        tokens.any(|candidate| candidate.trim_ascii().eq_ignore_ascii_case(token.as_bytes()))
    }

    /// Whether the connection closes after the response. An HTTP/1.0 connection closes unless the
    /// client requests keep-alive.
    pub fn should_close(self, is_http10: bool) -> bool {
        self.has_token("connection", "close")
            || is_http10 && !self.has_token("connection", "keep-alive")
    }

    /// Appends the end-to-end headers, which a proxy forwards. Skips hop-by-hop headers, framing
    /// headers and the names in `omitted_names`.
    pub fn put_end_to_end(self, out: &mut Vec<u8>, omitted_names: &[&str]) {
        let hop_by_hop_names = [
            "",
            "connection",
            "keep-alive",
            "content-length",
            "transfer-encoding",
            "expect",
            "upgrade",
        ];
        for header in self.0 {
            if !hop_by_hop_names
                .iter()
                .chain(omitted_names)
                .any(|name| name.eq_ignore_ascii_case(header.name))
            {
                put_header(out, header.name, header.value);
            }
        }
    }

    /// Returns the body's length and whether it is chunked. To prevent request smuggling, returns
    /// `None` for ambiguous framing: two lengths, a length that is not a plain number, both a
    /// length and chunks, or any transfer coding other than `chunked`.
    pub fn body_framing(self) -> Option<(usize, bool)> {
        let mut lengths = self.get_all("content-length");
        let Some(text) = lengths.next() else {
            let mut codings = self.get_all("transfer-encoding");
            return match (codings.next(), codings.next()) {
                (None, _) => Some((0, false)),
                (Some(coding), None) => {
                    coding.eq_ignore_ascii_case(b"chunked").then_some((0, true))
                }
                _ => None,
            };
        };
        let is_number = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
        let is_unambiguous =
            lengths.next().is_none() && self.get_all("transfer-encoding").next().is_none();
        let length =
            std::str::from_utf8(text).ok().filter(|_| is_number && is_unambiguous)?.parse().ok()?;
        Some((length, false))
    }
}

/// Whether `Accept-Encoding` lists gzip with a weight above zero.
pub fn accepts_gzip(headers: Headers<'_, '_>) -> bool {
    let mut codings =
        headers.get_all("accept-encoding").flat_map(|value| value.split(|byte| *byte == b','));
    codings.any(|coding| {
        let mut parts = coding.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let is_gzip = parts.next().is_some_and(|name| name.eq_ignore_ascii_case(b"gzip"));
        is_gzip
            && !parts.any(|part| {
                part.strip_prefix(b"q=").is_some_and(|q| q.iter().all(|byte| b"0.".contains(byte)))
            })
    })
}

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// A parsed request line with its headers.
struct RequestHead<'a, 'h> {
    /// The request, with an empty body.
    request: Request<'a, 'h>,
    head_len: usize,
    /// The value of `Content-Length`, or 0.
    body_len: usize,
    is_chunked: bool,
}

fn read_head<'a, 'h>(
    bytes: &'a [u8],
    headers: &'h mut [httparse::Header<'a>; HEADERS_MAX],
) -> Result<RequestHead<'a, 'h>, ParseResult<'a, 'h>> {
    let mut request = httparse::Request::new(headers);
    let head_len = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) if length <= HEAD_MAX => length,
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_MAX => {
            return Err(ParseResult::Incomplete(bytes.len() + 1));
        }
        Ok(_) | Err(httparse::Error::TooManyHeaders) => {
            return Err(ParseResult::Invalid(431, "the request headers are too large"));
        }
        Err(_) => return Err(ParseResult::Invalid(400, "the request is not valid HTTP")),
    };
    let method = request.method.unwrap_or_default();
    let target = request.path.unwrap_or_default();
    let headers = Headers(request.headers);
    let is_http10 = request.version == Some(0);
    let should_close = headers.should_close(is_http10);
    let (body_len, is_chunked) = headers
        .body_framing()
        .ok_or(ParseResult::Invalid(400, "Content-Length or Transfer-Encoding is invalid"))?;
    let request =
        Request { method, target, headers, body: Cow::Borrowed(&[]), should_close, is_http10 };
    Ok(RequestHead { request, head_len, body_len, is_chunked })
}

/// Takes only the request line and the headers, so that the caller can stream the body. Also
/// returns the body's length, or `None` if the body is chunked. Writes `100 Continue` to `out` if
/// the client expects it.
pub fn take_head<'a, 'h>(
    input: &mut &'a [u8],
    headers: &'h mut [httparse::Header<'a>; HEADERS_MAX],
    out: &mut Vec<u8>,
) -> (ParseResult<'a, 'h>, Option<u64>) {
    let RequestHead { request, head_len, body_len, is_chunked } = match read_head(input, headers) {
        Ok(head) => head,
        Err(result) => return (result, None),
    };
    if request.headers.has_token("expect", "100-continue") {
        out.extend_from_slice(CONTINUE);
    }
    *input = &input[head_len..];
    (ParseResult::Complete(request), (!is_chunked).then_some(body_len as u64))
}

impl RequestReader {
    /// The memory allocated for an incomplete chunked body, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.chunked_body.as_ref().map_or(0, |chunked_body| chunked_body.body.capacity())
    }

    /// Takes a request with at most `body_max` bytes of body off the front of `input`. Writes
    /// `100 Continue` to `out` if the client expects it.
    pub fn take<'a, 'h>(
        &mut self,
        input: &mut &'a [u8],
        headers: &'h mut [httparse::Header<'a>; HEADERS_MAX],
        body_max: usize,
        out: &mut Vec<u8>,
    ) -> ParseResult<'a, 'h> {
        let bytes = *input;
        let RequestHead { request, head_len, body_len, is_chunked } =
            match read_head(bytes, headers) {
                Ok(head) => head,
                Err(result) => return result,
            };
        if body_len > body_max {
            return ParseResult::Invalid(413, "the request body is too large");
        }

        let is_complete = !is_chunked && bytes.len() >= head_len + body_len;
        if !is_complete
            && request.headers.has_token("expect", "100-continue")
            && !self.has_sent_continue
        {
            self.has_sent_continue = true;
            out.extend_from_slice(CONTINUE);
        }

        let (end, body) = if is_chunked {
            match self.read_chunks(bytes, head_len, body_max) {
                Ok(chunked_body) => (chunked_body.parsed_bytes, Cow::Owned(chunked_body.body)),
                Err(result) => return result,
            }
        } else if is_complete {
            (head_len + body_len, Cow::Borrowed(&bytes[head_len..head_len + body_len]))
        } else {
            return ParseResult::Incomplete(head_len + body_len);
        };

        self.has_sent_continue = false;
        *input = &bytes[end..];
        ParseResult::Complete(Request { body, ..request })
    }

    fn read_chunks<'a, 'h>(
        &mut self,
        bytes: &[u8],
        head_len: usize,
        body_max: usize,
    ) -> Result<ChunkedBody, ParseResult<'a, 'h>> {
        let new_body =
            || Box::new(ChunkedBody { parsed_bytes: head_len, ..ChunkedBody::default() });
        let chunked_body = self.chunked_body.get_or_insert_with(new_body);

        loop {
            let mut rest = &bytes[chunked_body.parsed_bytes..];
            match take_chunk(&mut rest, body_max - chunked_body.body.len()) {
                Ok(Chunk::Incomplete(len)) => {
                    return Err(ParseResult::Incomplete(chunked_body.parsed_bytes + len));
                }
                Ok(Chunk::Bytes(part)) => {
                    chunked_body.body.extend_from_slice(part);
                    let consumed_bytes = bytes.len() - rest.len() - chunked_body.parsed_bytes;
                    chunked_body.excess_overhead = (chunked_body.excess_overhead + consumed_bytes)
                        .saturating_sub(CHUNK_OVERHEAD + 2 * part.len());
                    if chunked_body.excess_overhead > EXCESS_OVERHEAD_MAX {
                        return Err(ParseResult::Invalid(
                            400,
                            "the chunked body has too much overhead",
                        ));
                    }
                }
                Ok(Chunk::Last) => {
                    chunked_body.parsed_bytes = bytes.len() - rest.len();
                    return Ok(*self.chunked_body.take().expect("the body was inserted above"));
                }
                Err(_) => {
                    return Err(ParseResult::Invalid(
                        400,
                        "the chunked body is malformed or too large",
                    ));
                }
            }
            chunked_body.parsed_bytes = bytes.len() - rest.len();
        }
    }
}

/// Decodes percent escapes. With `plus_as_space`, `+` becomes a space. Returns `None` if an escape
/// is malformed.
pub fn percent_decode(text: &[u8], plus_as_space: bool) -> Option<Vec<u8>> {
    if !text.iter().any(|byte| matches!(byte, b'%' | b'+')) {
        return Some(text.to_vec());
    }
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match byte {
            b'%' => {
                let (digits, tail) = rest.split_at_checked(2)?;
                out.extend(<[u8; 1]>::from_hex(digits).ok()?);
                rest = tail;
            }
            b'+' if plus_as_space => out.push(b' '),
            byte => out.push(byte),
        }
    }
    Some(out)
}

/// Percent-encodes the bytes that may not appear literally in the path of a URL.
pub fn percent_encode(path: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/-_.~$&+,:;=@!'()*".contains(byte);
    let encode = |byte: &u8| {
        if is_plain(byte) { char::from(*byte).to_string() } else { format!("%{byte:02X}") }
    };
    path.iter().map(encode).collect()
}

/// Appends a number in decimal.
pub fn put_decimal(out: &mut Vec<u8>, mut number: u64) {
    let mut digits = [0; 20];
    let mut offset = 20;
    loop {
        offset -= 1;
        digits[offset] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            break;
        }
    }
    out.extend_from_slice(&digits[offset..]);
}

/// Appends a status line. Continue with [`put_header`] and finish with [`put_body`].
pub fn put_status(out: &mut Vec<u8>, status: u16) {
    if status == 200 {
        return out.extend_from_slice(b"HTTP/1.1 200 OK\r\n");
    }
    let _ = write!(out, "HTTP/1.1 {status} {}\r\n", reason_phrase(status));
}

pub fn put_header(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

pub fn put_body(out: &mut Vec<u8>, body: &[u8]) {
    out.extend_from_slice(b"Content-Length: ");
    put_decimal(out, body.len() as u64);
    out.extend_from_slice(b"\r\n\r\n");
    out.extend_from_slice(body);
}

/// Inserts `Connection: close` into the response that begins at `out[start]`.
pub fn insert_close_header(out: &mut Vec<u8>, start: usize) {
    if let Some(line_end) = out[start..].iter().position(|byte| *byte == b'\n') {
        let offset = start + line_end + 1;
        out.splice(offset..offset, *b"Connection: close\r\n");
    }
}

fn reason_phrase(status: u16) -> &'static str {
    match status {
        200 => "OK",
        307 => "Temporary Redirect",
        400 => "Bad Request",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        408 => "Request Timeout",
        409 => "Conflict",
        410 => "Gone",
        413 => "Request Entity Too Large",
        415 => "Unsupported Media Type",
        429 => "Too Many Requests",
        431 => "Request Header Fields Too Large",
        503 => "Service Unavailable",
        _ => "Internal Server Error",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `stream` to a reader, `step` bytes at a time. Returns a summary of each request and
    /// the bytes that the reader wrote.
    fn read_requests(stream: &[u8], step: usize) -> (Vec<String>, Vec<u8>) {
        let mut reader = RequestReader::default();
        let mut requests = Vec::new();
        let mut out = Vec::new();
        let mut start = 0;
        let mut end = step.min(stream.len());
        loop {
            let mut input = &stream[start..end];
            let mut headers = EMPTY_HEADERS;
            match reader.take(&mut input, &mut headers, 100, &mut out) {
                ParseResult::Complete(Request { method, target, body, .. }) => {
                    requests.push(format!("{method} {target} {}", String::from_utf8_lossy(&body)));
                    start = end - input.len();
                }
                ParseResult::Incomplete(bytes) => {
                    assert!(bytes > input.len(), "the reader asks for more input than it has");
                    if end == stream.len() {
                        return (requests, out);
                    }
                    end = (end + step).min(stream.len());
                }
                ParseResult::Invalid(status, _) => {
                    requests.push(status.to_string());
                    return (requests, out);
                }
            }
        }
    }

    #[test]
    fn escapes_are_decoded_or_rejected() {
        assert_eq!(percent_decode(b"a%2Fb+c", false).unwrap(), b"a/b+c");
        assert_eq!(percent_decode(b"a%2Fb+c", true).unwrap(), b"a/b c");
        assert!(percent_decode(b"a%2", false).is_none() && percent_decode(b"%zz", false).is_none());
        assert_eq!(percent_decode(b"%+1", false), None, "a sign is not a digit");
    }

    #[test]
    fn pipelined_requests_are_parsed_however_they_are_split() {
        let stream = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\nPUT /b HTTP/1.1\r\nContent-Length: \
            5\r\n\r\nhelloPUT /c HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\n\
            de\r\n0\r\n\r\nGET /d HTTP/1.1\r\n\r\n";
        for step in [1, 2, 3, 7, 50, 1000] {
            let (requests, out) = read_requests(stream, step);
            assert_eq!(
                requests,
                ["GET /a ", "PUT /b hello", "PUT /c abcde", "GET /d "],
                "in steps of {step} bytes"
            );
            assert!(out.is_empty());
        }
    }

    #[test]
    fn a_waiting_client_gets_one_100_continue() {
        let stream = b"PUT /b HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\nhello";
        let (requests, out) = read_requests(stream, 3);
        assert_eq!(requests, ["PUT /b hello"]);
        assert_eq!(out, b"HTTP/1.1 100 Continue\r\n\r\n");
        assert!(read_requests(stream, 1000).1.is_empty(), "the body has already arrived");
    }

    #[test]
    fn ambiguous_framing_is_rejected() {
        for (head, status) in [
            ("Content-Length: 5\r\nContent-Length: 6", "400"),
            ("Content-Length: +5", "400"),
            ("Content-Length: 5\r\nTransfer-Encoding: chunked", "400"),
            ("Content-Length: 0\r\nTransfer-Encoding: chunked", "400"),
            ("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked", "400"),
            ("Transfer-Encoding: gzip, chunked", "400"),
            ("Transfer-Encoding: gzip", "400"),
            ("Content-Length: 99999999999999999999", "400"),
            ("Content-Length: 101", "413"),
        ] {
            let stream = format!("PUT / HTTP/1.1\r\n{head}\r\n\r\nhello!");
            assert_eq!(read_requests(stream.as_bytes(), 1000).0, [status], "{head}");
        }
        let many_headers = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101));
        let long_header = format!("GET / HTTP/1.1\r\na: {}", "b".repeat(HEAD_MAX));
        assert_eq!(
            [many_headers, long_header].map(|stream| read_requests(stream.as_bytes(), 1000).0),
            [["431"], ["431"]]
        );
    }

    /// Regression test: chunk extensions stay in the input buffer, so without a limit a body of 1
    /// MB could occupy 100 MB.
    #[test]
    fn chunk_overhead_is_limited() {
        let stream = |extension_len: usize| {
            let chunk = format!("1;{}\r\nx\r\n", "n".repeat(extension_len));
            format!(
                "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{}0\r\n\r\n",
                chunk.repeat(1000)
            )
        };
        let status_for = |extension_len| {
            let mut reader = RequestReader::default();
            let mut out = Vec::new();
            let stream = stream(extension_len);
            let mut headers = EMPTY_HEADERS;
            let result = reader.take(&mut stream.as_bytes(), &mut headers, 1000, &mut out);
            if let ParseResult::Invalid(status, _) = result { status } else { 200 }
        };
        assert_eq!([0, 8, 100].map(status_for), [200, 200, 400]);
    }
}

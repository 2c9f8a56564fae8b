//! The server side of HTTP/1.1: reads requests from a connection's input and writes responses.

use std::borrow::Cow;
use std::io::Write;

use hex::FromHex;

use super::chunks::{Chunk, take_chunk};

/// The maximum size of a request line with its headers.
pub const HEAD_MAX: usize = 16 << 10;
pub const HEADERS_MAX: usize = 64;
/// Space for the headers of one request.
pub const EMPTY_HEADERS: [httparse::Header<'static>; HEADERS_MAX] = [httparse::EMPTY_HEADER; HEADERS_MAX];

/// The request reader of one connection.
#[derive(Debug, Default)]
pub struct Requests {
    /// Whether `100 Continue` has been sent for the current request.
    invited: bool,
    /// The state of an incomplete chunked body.
    growing: Option<Box<Growing>>,
}

/// An incomplete chunked body. The request stays in the input until it is complete, but each chunk is parsed only once.
#[derive(Debug, Default)]
struct Growing {
    /// The number of input bytes parsed so far.
    seen: usize,
    body: Vec<u8>,
    /// The framing overhead beyond the allowance. It needs a bound because it stays in the input buffer.
    excess: usize,
}

/// The framing overhead allowed for each chunk, and the excess allowed for a body. The values are those of Go's server.
const AROUND: usize = 16;
const EXCESS_MAX: usize = 16 << 10;

#[derive(Debug)]
pub struct Request<'a, 'h> {
    pub method: &'a str,
    pub target: &'a str,
    pub headers: Headers<'a, 'h>,
    pub body: Cow<'a, [u8]>,
    /// Whether the connection must close after the response.
    pub closes: bool,
    /// Whether the client uses HTTP/1.0. It has no chunks, so a response without a length ends with the connection.
    pub is_old: bool,
}

/// The result of reading one request.
#[derive(Debug)]
pub enum Front<'a, 'h> {
    /// The request is incomplete and needs at least this many bytes of input.
    Need(usize),
    Whole(Request<'a, 'h>),
    /// The request is invalid. Respond with this status and text, then close: the start of the next request is unknown.
    Bad(u16, &'static str),
}

/// Header lookup by case-insensitive name.
#[derive(Clone, Copy, Debug)]
pub struct Headers<'a, 'h>(pub &'h [httparse::Header<'a>]);

impl<'a, 'h> Headers<'a, 'h> {
    pub fn all(self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.0.iter().filter(move |header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value)
    }

    /// The first value of a header, or an empty slice if it is absent.
    pub fn first(self, name: &str) -> &'a [u8] {
        self.all(name).next().unwrap_or_default()
    }

    /// Whether a header's comma-separated list contains `word`, ignoring case.
    pub fn has(self, name: &str, word: &str) -> bool {
        let mut words = self.all(name).flat_map(|value| value.split(|byte| *byte == b','));
        words.any(|said| said.trim_ascii().eq_ignore_ascii_case(word.as_bytes()))
    }

    /// Whether the connection closes after the response. HTTP/1.0 (`is_old`) closes unless the client asks for keep-alive.
    pub fn closes(self, is_old: bool) -> bool {
        self.has("connection", "close") || is_old && !self.has("connection", "keep-alive")
    }

    /// Appends the headers that a proxy passes on: not those that describe the connection or the framing, nor those in `omitted`.
    pub fn put_end_to_end(self, out: &mut Vec<u8>, omitted: &[&str]) {
        let own =
            ["", "connection", "keep-alive", "content-length", "transfer-encoding", "expect", "upgrade"];
        for header in self.0 {
            if !own.iter().chain(omitted).any(|name| name.eq_ignore_ascii_case(header.name)) {
                put_header(out, header.name, header.value);
            }
        }
    }

    /// Returns the body's length and whether it is chunked. To prevent request smuggling, returns `None` for ambiguous framing:
    /// two lengths, a signed length, or both a length and chunks.
    pub fn body(self) -> Option<(usize, bool)> {
        let mut all = self.all("content-length");
        let Some(text) = all.next() else {
            let mut codings = self.all("transfer-encoding");
            return match (codings.next(), codings.next()) {
                (None, _) => Some((0, false)),
                (Some(coding), None) => coding.eq_ignore_ascii_case(b"chunked").then_some((0, true)),
                _ => None,
            };
        };
        let is_number = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
        let is_alone = all.next().is_none() && self.all("transfer-encoding").next().is_none();
        let length = std::str::from_utf8(text).ok().filter(|_| is_number && is_alone)?.parse().ok()?;
        Some((length, false))
    }
}

/// Whether `Accept-Encoding` lists gzip with a weight above zero.
pub fn accepts_gzip(headers: Headers<'_, '_>) -> bool {
    let mut words = headers.all("accept-encoding").flat_map(|value| value.split(|byte| *byte == b','));
    words.any(|word| {
        let mut parts = word.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let is_it = parts.next().is_some_and(|name| name.eq_ignore_ascii_case(b"gzip"));
        is_it
            && !parts.any(|part| {
                part.strip_prefix(b"q=").is_some_and(|q| q.iter().all(|byte| b"0.".contains(byte)))
            })
    })
}

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// A request without its body.
struct Head<'a, 'h> {
    length: usize,
    method: &'a str,
    target: &'a str,
    headers: Headers<'a, 'h>,
    closes: bool,
    is_old: bool,
    /// See `Headers::body`.
    body: (usize, bool),
}

fn read_head<'a, 'h>(
    bytes: &'a [u8],
    headers: &'h mut [httparse::Header<'a>; HEADERS_MAX],
) -> Result<Head<'a, 'h>, Front<'a, 'h>> {
    let mut request = httparse::Request::new(headers);
    let length = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) if length <= HEAD_MAX => length,
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_MAX => return Err(Front::Need(bytes.len() + 1)),
        Ok(_) | Err(httparse::Error::TooManyHeaders) => {
            return Err(Front::Bad(431, "the request headers are too large"));
        }
        Err(_) => return Err(Front::Bad(400, "the request is not valid HTTP")),
    };
    let (method, target) = (request.method.unwrap_or_default(), request.path.unwrap_or_default());
    let (headers, is_old) = (Headers(request.headers), request.version == Some(0));
    let closes = headers.closes(is_old);
    let body = headers.body().ok_or(Front::Bad(400, "Content-Length or Transfer-Encoding is invalid"))?;
    Ok(Head { length, method, target, headers, closes, is_old, body })
}

/// Takes only the head of a request, so that the caller can stream the body. Also returns the body's length, or `None` if the
/// body is chunked.
pub fn take_head<'a, 'h>(
    input: &mut &'a [u8],
    headers: &'h mut [httparse::Header<'a>; HEADERS_MAX],
    out: &mut Vec<u8>,
) -> (Front<'a, 'h>, Option<u64>) {
    let head = match read_head(input, headers) {
        Ok(head) => head,
        Err(front) => return (front, None),
    };
    let Head { length, method, target, headers, closes, is_old, body } = head;
    if headers.has("expect", "100-continue") {
        out.extend_from_slice(CONTINUE);
    }
    *input = &input[length..];
    let request = Request { method, target, headers, body: Cow::Borrowed(&[]), closes, is_old };
    (Front::Whole(request), (!body.1).then_some(body.0 as u64))
}

impl Requests {
    /// The bytes held for an incomplete chunked body.
    pub fn memory(&self) -> usize {
        self.growing.as_ref().map_or(0, |growing| growing.body.capacity())
    }

    /// Takes a request with at most `body_max` bytes of body off the front of `input`. Writes `100 Continue` to `out` if the
    /// client expects it.
    pub fn take<'a, 'h>(
        &mut self,
        input: &mut &'a [u8],
        headers: &'h mut [httparse::Header<'a>; HEADERS_MAX],
        body_max: usize,
        out: &mut Vec<u8>,
    ) -> Front<'a, 'h> {
        let bytes = *input;
        let Head { length: head, method, target, headers, closes, is_old, body } =
            match read_head(bytes, headers) {
                Ok(head) => head,
                Err(front) => return front,
            };
        let (length, in_chunks) = body;
        if length > body_max {
            return Front::Bad(413, "the request body is too large");
        }
        let is_whole = !in_chunks && bytes.len() >= head + length;
        if !is_whole && headers.has("expect", "100-continue") && !self.invited {
            self.invited = true;
            out.extend_from_slice(CONTINUE);
        }
        let (end, body) = if in_chunks {
            match self.grow(bytes, head, body_max) {
                Ok(grown) => (grown.seen, Cow::Owned(grown.body)),
                Err(front) => return front,
            }
        } else if is_whole {
            (head + length, Cow::Borrowed(&bytes[head..head + length]))
        } else {
            return Front::Need(head + length);
        };
        self.invited = false;
        *input = &bytes[end..];
        Front::Whole(Request { method, target, headers, body, closes, is_old })
    }

    fn grow<'a, 'h>(&mut self, bytes: &[u8], head: usize, body_max: usize) -> Result<Growing, Front<'a, 'h>> {
        let growing = self.growing.get_or_insert_with(|| Growing { seen: head, ..Growing::default() }.into());
        loop {
            let mut rest = &bytes[growing.seen..];
            let chunk = take_chunk(&mut rest, body_max - growing.body.len());
            match chunk {
                Ok(Chunk::Need(more)) => return Err(Front::Need(growing.seen + more)),
                Ok(Chunk::Bytes(part)) => {
                    growing.body.extend_from_slice(part);
                    let taken = bytes.len() - rest.len() - growing.seen;
                    growing.excess = (growing.excess + taken).saturating_sub(AROUND + 2 * part.len());
                    if growing.excess > EXCESS_MAX {
                        return Err(Front::Bad(400, "the chunked body has too much overhead"));
                    }
                }
                Ok(Chunk::Last) => {
                    growing.seen = bytes.len() - rest.len();
                    return Ok(*self.growing.take().expect("just seen"));
                }
                Err(_) => {
                    return Err(Front::Bad(400, "the chunked body is malformed or too large"));
                }
            }
            growing.seen = bytes.len() - rest.len();
        }
    }
}

/// Decodes percent escapes. With `plus`, `+` becomes a space.
pub fn decoded(text: &[u8], plus: bool) -> Option<Vec<u8>> {
    if !text.iter().any(|byte| matches!(byte, b'%' | b'+')) {
        return Some(text.to_vec());
    }
    let (mut out, mut rest) = (Vec::with_capacity(text.len()), text);
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match byte {
            b'%' => {
                let (digits, tail) = rest.split_at_checked(2)?;
                out.extend(<[u8; 1]>::from_hex(digits).ok()?);
                rest = tail;
            }
            b'+' if plus => out.push(b' '),
            byte => out.push(byte),
        }
    }
    Some(out)
}

/// Escapes the bytes that may not appear in a path.
pub fn encoded(path: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/-_.~$&+,:;=@!'()*".contains(byte);
    path.iter()
        .map(|byte| if is_plain(byte) { char::from(*byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}

/// Appends a number in decimal.
pub fn put_number(out: &mut Vec<u8>, mut number: u64) {
    let (mut digits, mut at) = ([0; 20], 20);
    loop {
        at -= 1;
        digits[at] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            break;
        }
    }
    out.extend_from_slice(&digits[at..]);
}

/// Appends a status line. Continue with [`put_header`] and finish with [`put_body`].
pub fn put_status(out: &mut Vec<u8>, status: u16) {
    if status == 200 {
        return out.extend_from_slice(b"HTTP/1.1 200 OK\r\n");
    }
    let _ = write!(out, "HTTP/1.1 {status} {}\r\n", reason(status));
}

pub fn put_header(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

pub fn put_body(out: &mut Vec<u8>, body: &[u8]) {
    out.extend_from_slice(b"Content-Length: ");
    put_number(out, body.len() as u64);
    out.extend_from_slice(b"\r\n\r\n");
    out.extend_from_slice(body);
}

/// Inserts `Connection: close` into the response that begins at `out[start]`.
pub fn put_close(out: &mut Vec<u8>, start: usize) {
    if let Some(line) = out[start..].iter().position(|byte| *byte == b'\n') {
        let at = start + line + 1;
        out.splice(at..at, *b"Connection: close\r\n");
    }
}

fn reason(status: u16) -> &'static str {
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

    /// Feeds `stream` to a reader, `step` bytes at a time. Returns the requests and the reader's output.
    fn take(stream: &[u8], step: usize) -> (Vec<String>, Vec<u8>) {
        let (mut requests, mut said, mut out) = (Requests::default(), Vec::new(), Vec::new());
        let (mut start, mut end) = (0, step.min(stream.len()));
        loop {
            let (mut input, mut headers) = (&stream[start..end], EMPTY_HEADERS);
            match requests.take(&mut input, &mut headers, 100, &mut out) {
                Front::Whole(Request { method, target, body, .. }) => {
                    said.push(format!("{method} {target} {}", String::from_utf8_lossy(&body)));
                    start = end - input.len();
                }
                Front::Need(bytes) => {
                    assert!(bytes > input.len(), "it has so many");
                    if end == stream.len() {
                        return (said, out);
                    }
                    end = (end + step).min(stream.len());
                }
                Front::Bad(status, _) => {
                    said.push(status.to_string());
                    return (said, out);
                }
            }
        }
    }

    #[test]
    fn escapes_are_decoded_or_refused() {
        assert_eq!(decoded(b"a%2Fb+c", false).unwrap(), b"a/b+c");
        assert_eq!(decoded(b"a%2Fb+c", true).unwrap(), b"a/b c");
        assert!(decoded(b"a%2", false).is_none() && decoded(b"%zz", false).is_none());
        assert_eq!(decoded(b"%+1", false), None, "a sign is not a digit");
    }

    #[test]
    fn pipelined_requests_are_parsed_however_they_are_split() {
        let stream = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\nPUT /b HTTP/1.1\r\nContent-Length: 5\r\n\r\nhello\
            PUT /c HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\nGET /d HTTP/1.1\r\n\r\n";
        for step in [1, 2, 3, 7, 50, 1000] {
            let (said, out) = take(stream, step);
            assert_eq!(said, ["GET /a ", "PUT /b hello", "PUT /c abcde", "GET /d "], "cut by {step}");
            assert!(out.is_empty());
        }
    }

    #[test]
    fn a_waiting_client_gets_one_100_continue() {
        let stream = b"PUT /b HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\nhello";
        let (said, out) = take(stream, 3);
        assert_eq!(said, ["PUT /b hello"]);
        assert_eq!(out, b"HTTP/1.1 100 Continue\r\n\r\n");
        assert!(take(stream, 1000).1.is_empty(), "its body is here already");
    }

    #[test]
    fn ambiguous_framing_is_refused() {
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
            assert_eq!(take(stream.as_bytes(), 1000).0, [status], "{head}");
        }
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101));
        let long = format!("GET / HTTP/1.1\r\na: {}", "b".repeat(HEAD_MAX));
        assert_eq!([many, long].map(|stream| take(stream.as_bytes(), 1000).0), [["431"], ["431"]]);
    }

    /// Regression: chunk extensions stay in the input, so a body of 1 MB could occupy 100 MB.
    #[test]
    fn chunk_overhead_is_limited() {
        let stream = |note: usize| {
            let chunk = format!("1;{}\r\nx\r\n", "n".repeat(note));
            format!("PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{}0\r\n\r\n", chunk.repeat(1000))
        };
        let take = |note| {
            let (mut requests, mut out, stream) = (Requests::default(), Vec::new(), stream(note));
            let mut headers = EMPTY_HEADERS;
            let front = requests.take(&mut stream.as_bytes(), &mut headers, 1000, &mut out);
            if let Front::Bad(status, _) = front { status } else { 200 }
        };
        assert_eq!([0, 8, 100].map(take), [200, 200, 400]);
    }
}

//! Reads HTTP responses as their bytes arrive, without keeping long bodies.

use quorate_codecs::DecodeError;
use quorate_codecs::chunks::{Chunk, take_chunk};
use quorate_codecs::response::{HEAD_MAX, take_head};

use crate::client::Reply;
use crate::tap::BUFFER_BYTES_MAX;

const HEADERS_MAX: usize = 64;

/// What remains of a body.
#[derive(Clone, Copy)]
enum Rest {
    Bytes(usize),
    Chunks,
}

pub struct ReplyReader {
    /// A longer body is replaced by an empty one.
    kept_bytes_max: usize,
    incomplete: Option<(Reply, Rest)>,
}

impl ReplyReader {
    pub fn new(kept_bytes_max: usize) -> ReplyReader {
        ReplyReader { kept_bytes_max, incomplete: None }
    }

    pub fn take(&mut self, input: &mut &[u8]) -> Result<Option<Reply>, DecodeError> {
        if self.incomplete.is_none() {
            self.incomplete = take_reply_head(input)?;
        }
        let Some((reply, rest)) = &mut self.incomplete else { return Ok(None) };

        loop {
            let part = match rest {
                Rest::Bytes(0) => break,
                Rest::Bytes(_) if input.is_empty() => return Ok(None),
                Rest::Bytes(len) => {
                    let part = input.split_off(..input.len().min(*len)).unwrap_or_default();
                    *len -= part.len();
                    part
                }
                Rest::Chunks => match take_chunk(input, BUFFER_BYTES_MAX)? {
                    Chunk::Incomplete(_) => return Ok(None),
                    Chunk::Bytes(part) => part,
                    Chunk::Last => break,
                },
            };

            reply.size_bytes += part.len();
            match reply.size_bytes <= self.kept_bytes_max {
                true => reply.body.extend_from_slice(part),
                false => reply.body = Vec::new(),
            }
        }
        Ok(self.incomplete.take().map(|(reply, _)| reply))
    }
}

/// Skips interim responses.
fn take_reply_head(input: &mut &[u8]) -> Result<Option<(Reply, Rest)>, DecodeError> {
    while let Some(head) = take_head::<HEADERS_MAX>(input)? {
        let rest = match (head.status, head.numeric_header("content-length")) {
            (100, _) => continue,
            (204 | 304, _) => Rest::Bytes(0),
            _ if head.is_chunked() => Rest::Chunks,
            (_, Some(len)) => Rest::Bytes(len as usize),
            _ => return Err(DecodeError("the response has no length".into())),
        };

        let reply = Reply {
            code: if head.status == 200 { 0 } else { head.status.into() },
            index: head.numeric_header("x-consul-index").unwrap_or(0),
            is_gzip: head.header("content-encoding") == b"gzip",
            ..Reply::default()
        };
        return Ok(Some((reply, rest)));
    }

    match input.len() > HEAD_MAX {
        true => Err(DecodeError("the headers of the response are too long".into())),
        false => Ok(None),
    }
}

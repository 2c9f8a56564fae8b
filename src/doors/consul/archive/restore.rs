//! `PUT /v1/snapshot`: reads an archive as it arrives and stages its records through the log in slices. Once the archive is
//! verified, the staged records replace the catalog.

use quorate_realms::catalog::State;
use quorate_realms::catalog::records::Id;
use quorate_wire::chunks::{Chunk, take_chunk};

use super::import::Importer;
use super::read::Reader;
use crate::context::Context;
use crate::host::usual_name;
use crate::request::Request;
use quorate_realms::catalog::grants::LOGIN_LEVEL;

/// The bytes of operations in one command.
const SLICE: usize = 128 << 10;
/// The bytes of input read before checking for a full slice.
const STEP: usize = 16 << 10;
const CHUNK_MAX: usize = 4 << 20;

/// The framing of an upload, from its HTTP head.
#[derive(Clone, Copy)]
pub struct UploadHead {
    /// The body's length. `None` if it is chunked.
    pub length: Option<u64>,
    /// The client wants the connection closed, even after a complete upload.
    pub closes: bool,
}

pub struct Restore {
    pub request: Box<Request>,
    pub reader: Reader,
    /// The remaining bytes of the body. `None` if it is chunked.
    left: Option<u64>,
    pub closes: bool,
    pub is_whole: bool,
    pub id: u64,
    pub nth: u64,
    pub is_last: bool,
    /// The bytes consumed so far.
    pub taken: usize,
    /// The bytes received so far.
    pub received: usize,
    /// The value of `received` at the last progress check. `None` if no check is scheduled.
    pub checked: Option<usize>,
}

/// The next step of a restore.
pub enum Next {
    /// Wait for more input.
    Bytes,
    Stage(Vec<u8>),
    Replace,
}

impl Restore {
    pub fn new(
        request: Box<Request>,
        upload: UploadHead,
        context: &Context<'_>,
        state: &State,
        id: Id,
    ) -> Restore {
        let name = |node| {
            let known = context.node_of(node, state);
            known.map_or(usual_name(node), |node| node.name.into())
        };
        let servers = context.standing.members.iter().map(|member| name(member.node)).collect();
        let importer = Importer::new(context.datacenter(), servers, true, true);
        let reader = Reader::new(if context.standing.level < LOGIN_LEVEL {
            importer.without_login()
        } else {
            importer
        });
        let id = u64::from_be_bytes(*id.first_chunk().expect("an id has 16 bytes"));
        Restore {
            request,
            reader,
            left: upload.length,
            closes: upload.closes,
            is_whole: false,
            id,
            nth: 0,
            is_last: false,
            taken: 0,
            received: 0,
            checked: None,
        }
    }

    /// The id under which the catalog holds the staged records. `None` before the first slice.
    pub fn staged(&self) -> Option<u64> {
        (self.nth > 0).then_some(self.id)
    }

    pub fn next(&mut self, rest: &mut &[u8]) -> Result<Next, String> {
        loop {
            if let Some(ops) = self.reader.importer.chunk(if self.is_whole { 1 } else { SLICE }) {
                return Ok(Next::Stage(ops));
            }
            if self.is_whole {
                return Ok(Next::Replace);
            }
            match &mut self.left {
                Some(0) => self.end()?,
                Some(_) if rest.is_empty() => return Ok(Next::Bytes),
                Some(left) => {
                    let (part, tail) = rest.split_at(rest.len().min(STEP).min(*left as usize));
                    (*left, *rest) = (*left - part.len() as u64, tail);
                    self.reader.take(part)?;
                }
                None => match take_chunk(rest, CHUNK_MAX) {
                    Ok(Chunk::Need(_)) => return Ok(Next::Bytes),
                    Ok(Chunk::Bytes(part)) => self.reader.take(part)?,
                    Ok(Chunk::Last) => self.end()?,
                    Err(why) => return Err(why.to_string()),
                },
            }
        }
    }

    fn end(&mut self) -> Result<(), String> {
        self.is_whole = true;
        self.reader.check()
    }
}

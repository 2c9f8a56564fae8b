//! `PUT /v1/snapshot`: reads an archive as it arrives and stages its records through the log in slices. Once the archive is
//! verified, the staged records replace the catalog.

use quorate_realms::catalog::State;
use quorate_realms::catalog::records::Id;
use quorate_wire::chunks::{Chunk, take_chunk};

use super::import::Importer;
use super::read::ArchiveReader;
use crate::context::Context;
use crate::error::{ApiError, server_error};
use crate::request::Request;

/// The target size of the operations staged by one command.
const SLICE_BYTES: usize = 128 << 10;
/// How much input is parsed between checks for a full slice.
const READ_CHUNK_BYTES: usize = 16 << 10;
const CHUNK_MAX: usize = 4 << 20;

/// The framing of an upload, from its HTTP head.
#[derive(Clone, Copy)]
pub struct UploadHead {
    /// The body's length. `None` if it is chunked.
    pub length: Option<u64>,
    /// The client wants the connection closed, even after a complete upload.
    pub wants_close: bool,
}

pub struct Restore {
    pub request: Box<Request>,
    pub reader: ArchiveReader,
    /// The remaining bytes of the body. `None` if it is chunked.
    remaining_bytes: Option<u64>,
    pub wants_close: bool,
    /// Whether the whole body has been read.
    pub is_complete: bool,
    pub id: u64,
    pub slice_count: u64,
    /// Whether the command in flight is the final one, which replaces the catalog.
    pub is_last: bool,
    pub consumed_bytes: usize,
    pub received_bytes: usize,
    /// The value of `received_bytes` at the last progress check. `None` if no check is scheduled.
    pub last_checked_bytes: Option<usize>,
}

/// The next step of a restore.
pub enum RestoreStep {
    /// Wait for more input.
    NeedInput,
    Stage(Vec<u8>),
    Replace,
}

impl Restore {
    pub fn new(request: Box<Request>, upload: UploadHead, context: &Context<'_>, state: &State, id: Id) -> Restore {
        let server_names =
            context.cluster_view.members.iter().map(|member| context.member_name(member.node, state)).collect();
        let reader = ArchiveReader::new(Importer::new(context.datacenter(), server_names, true, true));
        let id = u64::from_be_bytes(*id.first_chunk().expect("an id has 16 bytes"));
        Restore {
            request,
            reader,
            remaining_bytes: upload.length,
            wants_close: upload.wants_close,
            is_complete: false,
            id,
            slice_count: 0,
            is_last: false,
            consumed_bytes: 0,
            received_bytes: 0,
            last_checked_bytes: None,
        }
    }

    /// The id under which the catalog holds the staged records. `None` before the first slice.
    pub fn staging_id(&self) -> Option<u64> {
        (self.slice_count > 0).then_some(self.id)
    }

    pub fn next_step(&mut self, rest: &mut &[u8]) -> Result<RestoreStep, ApiError> {
        loop {
            if let Some(ops) = self.reader.importer.take_chunk(if self.is_complete { 1 } else { SLICE_BYTES }) {
                return Ok(RestoreStep::Stage(ops));
            }
            if self.is_complete {
                return Ok(RestoreStep::Replace);
            }
            match &mut self.remaining_bytes {
                Some(0) => self.finish()?,
                Some(_) if rest.is_empty() => return Ok(RestoreStep::NeedInput),
                Some(remaining_bytes) => {
                    let (part, tail) = rest.split_at(rest.len().min(READ_CHUNK_BYTES).min(*remaining_bytes as usize));
                    *remaining_bytes -= part.len() as u64;
                    *rest = tail;
                    self.reader.feed(part).map_err(server_error)?;
                }
                None => match take_chunk(rest, CHUNK_MAX) {
                    Ok(Chunk::Incomplete(_)) => return Ok(RestoreStep::NeedInput),
                    Ok(Chunk::Bytes(part)) => self.reader.feed(part).map_err(server_error)?,
                    Ok(Chunk::Last) => self.finish()?,
                    Err(error) => return Err(server_error(error)),
                },
            }
        }
    }

    fn finish(&mut self) -> Result<(), ApiError> {
        self.is_complete = true;
        self.reader.verify().map_err(server_error)
    }
}

//! `PUT /v1/snapshot`: reads an archive as it arrives, and writes its records to the log in slices.
//! The realm keeps these records aside ("staged"). Once the archive is verified, the staged records
//! replace the catalog.

use quorate_codecs::chunks::{Chunk, take_chunk};

use super::import::Importer;
use super::read::ArchiveReader;
use crate::door::context::Context;
use crate::door::error::{ApiError, server_error};
use crate::door::request::Request;
use crate::realm::State;
use crate::realm::records::Id;

/// The target size of the operations staged by one command.
const SLICE_BYTES: usize = 128 << 10;
/// The maximum number of input bytes that are parsed before checking whether a slice of
/// `SLICE_BYTES` is ready.
const READ_CHUNK_BYTES: usize = 16 << 10;
const CHUNK_MAX: usize = 4 << 20;

/// What the HTTP headers of an upload say about its body and its connection.
#[derive(Clone, Copy)]
pub struct UploadHead {
    /// The body's length in bytes, or `None` if the body is chunked.
    pub length: Option<u64>,
    /// Whether the client wants the connection closed after the response.
    pub wants_close: bool,
}

pub struct Restore {
    pub request: Box<Request>,
    pub reader: ArchiveReader,
    /// The number of body bytes that have not been read yet, or `None` if the body is chunked.
    remaining_bytes: Option<u64>,
    pub wants_close: bool,
    /// Whether the whole body has been read.
    pub is_complete: bool,
    pub id: u64,
    pub slice_count: u64,
    /// Whether the command in flight is the final one, which replaces the catalog.
    pub is_replacing: bool,
    pub consumed_bytes: usize,
    pub received_bytes: usize,
    /// The value of `received_bytes` when the session last checked that the upload is making
    /// progress. It is `None` while no such check is scheduled.
    pub last_checked_bytes: Option<usize>,
}

/// The next step of a restore.
pub enum RestoreStep {
    /// Wait for more input.
    NeedInput,
    /// Log these encoded operations, which the realm keeps aside until `Replace`.
    Stage(Vec<u8>),
    /// Log the command that replaces the catalog with the staged records.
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
        let server_names = context
            .cluster_view
            .members
            .iter()
            .map(|member| context.member_name(member.node, state))
            .collect();
        let reader =
            ArchiveReader::new(Importer::new(context.datacenter(), server_names, true, true));
        let id = u64::from_be_bytes(*id.first_chunk().expect("an id has 16 bytes"));
        Restore {
            request,
            reader,
            remaining_bytes: upload.length,
            wants_close: upload.wants_close,
            is_complete: false,
            id,
            slice_count: 0,
            is_replacing: false,
            consumed_bytes: 0,
            received_bytes: 0,
            last_checked_bytes: None,
        }
    }

    /// The id under which the catalog holds the staged records, or `None` if no slice has been sent
    /// yet.
    pub fn staging_id(&self) -> Option<u64> {
        (self.slice_count > 0).then_some(self.id)
    }

    pub fn next_step(&mut self, rest: &mut &[u8]) -> Result<RestoreStep, ApiError> {
        loop {
            if let Some(ops) =
                self.reader.importer.take_chunk(if self.is_complete { 1 } else { SLICE_BYTES })
            {
                return Ok(RestoreStep::Stage(ops));
            }
            if self.is_complete {
                return Ok(RestoreStep::Replace);
            }

            match &mut self.remaining_bytes {
                Some(0) => self.finish()?,
                Some(_) if rest.is_empty() => return Ok(RestoreStep::NeedInput),
                Some(remaining_bytes) => {
                    let (part, tail) = rest
                        .split_at(rest.len().min(READ_CHUNK_BYTES).min(*remaining_bytes as usize));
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

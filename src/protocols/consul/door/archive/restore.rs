//! `PUT /v1/snapshot`: reads an archive as it arrives, and writes its records to the log in slices.
//! The realm keeps these records aside ("staged"). Once the archive is verified, the staged records
//! replace the catalog.

use quorate_api::ReadError;
use quorate_api::door::MemoryUse;
use quorate_base::Nanos;
use quorate_base::meter::Meter;
use quorate_codecs::chunks::{Chunk, take_chunk};

use super::import::Importer;
use super::read::{ArchiveError, ArchiveReader};
use crate::door::context::Context;
use crate::door::error::{ApiError, server_error};
use crate::door::request::Request;
use crate::realm::Reader;
use crate::realm::records::Id;

/// The target size of the operations staged by one command.
const SLICE_BYTES: usize = 128 << 10;
/// The maximum number of input bytes that are parsed before checking whether a slice of
/// `SLICE_BYTES` is ready. They can expand a thousandfold.
const READ_CHUNK_BYTES: usize = 1 << 10;

/// The maximum number of bytes that are taken from a body of known length at a time.
const INPUT_BYTES_MAX: usize = 256 << 10;
const CHUNK_MAX: usize = 4 << 20;

const NO_MEMORY: &str =
    "the snapshot does not fit into the memory beside the current data; raise --memory";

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
    /// The bytes of the body that wait for `import`, and the number of them that it has read.
    input: Vec<u8>,
    input_offset: usize,
    /// Whether `input` holds the end of the body.
    has_ended: bool,
    /// Whether the whole archive has been read and verified.
    pub is_complete: bool,
    pub id: u64,
    pub slice_count: u64,
    /// The size of the operations that have been submitted so far.
    staged_bytes: u64,
    /// Whether the command in flight is the final one, which replaces the catalog.
    pub is_replacing: bool,
    pub consumed_bytes: usize,
    pub received_bytes: usize,
    /// The value of `received_bytes` when the session last checked that the upload is making
    /// progress. It is `None` while no such check is scheduled.
    pub last_checked_bytes: Option<usize>,
    /// The time of that check.
    pub check_at: Nanos,
}

/// The next step of a restore.
pub enum RestoreStep {
    /// Wait for more input.
    NeedInput,
    /// Let a worker call `Restore::import`.
    Import,
    /// Log these encoded operations, which the realm keeps aside until `Replace`.
    Stage(Vec<u8>),
    /// Log the command that replaces the catalog with the staged records.
    Replace,
}

pub fn new_importer(context: &Context<'_>, state: Reader<'_>) -> Result<Importer, ReadError> {
    let members = context.cluster_view.members.iter();
    let names = members.map(|member| context.member_name(member.node, state));
    Ok(Importer::new(context.datacenter(), names.collect::<Result<_, _>>()?, true, true))
}

impl Restore {
    pub fn new(request: Box<Request>, upload: UploadHead, importer: Importer, id: Id) -> Restore {
        let reader = ArchiveReader::new(importer);
        let id = u64::from_be_bytes(*id.first_chunk().expect("an id has 16 bytes"));
        Restore {
            request,
            reader,
            remaining_bytes: upload.length,
            wants_close: upload.wants_close,
            input: Vec::new(),
            input_offset: 0,
            has_ended: false,
            is_complete: false,
            id,
            slice_count: 0,
            staged_bytes: 0,
            is_replacing: false,
            consumed_bytes: 0,
            received_bytes: 0,
            last_checked_bytes: None,
            check_at: Nanos::MAX,
        }
    }

    /// The id under which the catalog holds the staged records, or `None` if no slice has been sent
    /// yet.
    pub fn staging_id(&self) -> Option<u64> {
        (self.slice_count > 0).then_some(self.id)
    }

    pub fn memory_bytes(&self) -> usize {
        self.request.memory_bytes() + self.reader.memory_bytes() + self.input.capacity()
    }

    pub fn next_step(
        &mut self,
        rest: &mut &[u8],
        memory_use: MemoryUse,
    ) -> Result<RestoreStep, ApiError> {
        // `memory_use` may be out of date until the first slice has been applied.
        let total_bytes = self.reader.importer.restored_bytes;
        if self.slice_count > 0 && !memory_use.has_room_for(total_bytes, self.staged_bytes) {
            return Err(server_error(NO_MEMORY));
        }

        let bytes_min = if self.is_complete { 1 } else { SLICE_BYTES };
        if let Some(ops) = self.reader.importer.take_chunk(bytes_min) {
            self.staged_bytes += ops.len() as u64;
            return Ok(RestoreStep::Stage(ops));
        }
        if self.is_complete {
            return Ok(RestoreStep::Replace);
        }

        if self.input_offset == self.input.len() {
            self.take_input(rest)?;
        }
        let has_work = self.has_ended || self.input_offset < self.input.len();
        Ok(if has_work { RestoreStep::Import } else { RestoreStep::NeedInput })
    }

    /// Replaces `input` with the next bytes of the body.
    fn take_input(&mut self, rest: &mut &[u8]) -> Result<(), ApiError> {
        self.input.clear();
        self.input_offset = 0;

        if let Some(remaining_bytes) = &mut self.remaining_bytes {
            let (part, tail) =
                rest.split_at(rest.len().min(INPUT_BYTES_MAX).min(*remaining_bytes as usize));
            self.input.extend_from_slice(part);
            *remaining_bytes -= part.len() as u64;
            self.has_ended = *remaining_bytes == 0;
            *rest = tail;
            return Ok(());
        }

        while !self.has_ended && self.input.len() < INPUT_BYTES_MAX {
            match take_chunk(rest, CHUNK_MAX).map_err(server_error)? {
                Chunk::Incomplete(_) => break,
                Chunk::Bytes(part) => self.input.extend_from_slice(part),
                Chunk::Last => self.has_ended = true,
            }
        }
        Ok(())
    }

    /// Reads the input until a slice is ready. Verifies the archive at its end.
    pub fn import(&mut self, meter: &Meter) -> Result<(), ApiError> {
        let api_error = |error| match error {
            ArchiveError::Exhausted(error) => ApiError::from(error),
            error => server_error(error),
        };

        for part in self.input[self.input_offset..].chunks(READ_CHUNK_BYTES) {
            self.input_offset += part.len();
            self.reader.feed(part, meter).map_err(api_error)?;
            if self.reader.importer.buffered_bytes() >= SLICE_BYTES {
                return Ok(());
            }
        }

        if self.has_ended {
            self.is_complete = true;
            self.reader.verify(meter).map_err(api_error)?;
        }
        Ok(())
    }
}

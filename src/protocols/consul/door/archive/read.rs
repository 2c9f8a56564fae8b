//! Parses an archive incrementally. Records are converted at once, but the checksums can be
//! verified only at the end.

use quorate_base::meter::{Exhausted, Meter, Rate};
use quorate_base::tar::{self, BLOCK_BYTES};
use quorate_codecs::DecodeError;
use quorate_codecs::gzip::{Decompressor, StreamError};
use ring::digest::{Context, SHA256};

use super::import::Importer;
use crate::codecs::msgpack::Value;

/// The number of compressed bytes that are decoded at a time. It is small because the data can
/// expand a thousandfold.
const DECOMPRESS_CHUNK_BYTES: usize = 4 << 10;
const RECORD_MAX: usize = 16 << 20;
/// The maximum size in bytes of each file in the archive other than `state.bin`.
const FILE_MAX: u64 = 1 << 20;

/// Why an archive cannot be restored. Each message starts with the same words as the corresponding
/// error in Consul.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("failed to decompress snapshot: {0}")]
    Gzip(StreamError),
    #[error("failed reading snapshot: {0}")]
    Tar(tar::InvalidHeader),
    #[error("failed to decode a record: {0}")]
    Record(DecodeError),
    #[error("failed to read snapshot file: unexpected file {0:?} in snapshot")]
    UnexpectedFile(String),
    #[error("failed to read snapshot file: {name} has {size} bytes")]
    FileTooLarge { name: String, size: u64 },
    #[error("failed to read snapshot file: {0} is missing")]
    MissingFile(&'static str),
    #[error("failed to read snapshot file: its last record is cut off")]
    TruncatedRecord,
    #[error("failed to read snapshot file: a record is too long")]
    RecordTooLarge,
    #[error("failed checking integrity of snapshot: hash check failed for {0:?}")]
    Checksum(&'static str),
    #[error("failed to read snapshot file: {0}")]
    Exhausted(#[from] Exhausted),
}

impl From<StreamError> for ArchiveError {
    fn from(error: StreamError) -> ArchiveError {
        match error {
            StreamError::Exhausted(error) => ArchiveError::Exhausted(error),
            error => ArchiveError::Gzip(error),
        }
    }
}

pub struct ArchiveReader {
    decompressor: Decompressor,
    /// Decompressed bytes that have not been parsed yet.
    buffer: Vec<u8>,
    /// The file that is being read: its name, the number of its unread bytes, and the length of the
    /// padding after it.
    file: Option<(String, u64, usize)>,
    has_ended: bool,
    hasher: Context,
    /// The name and the computed checksum of each file read so far.
    checksums: Vec<(String, String)>,
    /// The content of the archive's `SHA256SUMS` file.
    expected_checksums: Vec<u8>,
    /// An incomplete record. The reader tries to parse it again when it has grown to `retry_len`
    /// bytes.
    record: Vec<u8>,
    retry_len: usize,
    has_read_header: bool,
    pub importer: Importer,
}

impl ArchiveReader {
    /// The memory used by data that has been decompressed but not yet staged.
    pub fn memory_bytes(&self) -> usize {
        [&self.buffer, &self.expected_checksums, &self.record]
            .map(Vec::capacity)
            .iter()
            .sum::<usize>()
            + self.decompressor.memory_bytes()
            + self.importer.buffered_bytes()
    }

    pub fn new(importer: Importer) -> ArchiveReader {
        ArchiveReader {
            decompressor: Decompressor::default(),
            buffer: Vec::new(),
            file: None,
            has_ended: false,
            hasher: Context::new(&SHA256),
            checksums: Vec::new(),
            expected_checksums: Vec::new(),
            record: Vec::new(),
            retry_len: 0,
            has_read_header: false,
            importer,
        }
    }

    pub fn feed(&mut self, compressed_bytes: &[u8], meter: &Meter) -> Result<(), ArchiveError> {
        for part in compressed_bytes.chunks(DECOMPRESS_CHUNK_BYTES) {
            self.decompressor.feed(part, &mut self.buffer, meter)?;
            self.parse_buffer(meter)?;
        }
        Ok(())
    }

    fn parse_buffer(&mut self, meter: &Meter) -> Result<(), ArchiveError> {
        // The bytes are hashed and copied.
        meter.try_charge_each(Rate::ENCODE, self.buffer.len())?;

        let buffer = std::mem::take(&mut self.buffer);
        let mut rest = &buffer[..];
        while !self.has_ended {
            match &mut self.file {
                None => {
                    let Some((header, tail)) = rest.split_first_chunk::<BLOCK_BYTES>() else {
                        break;
                    };
                    rest = tail;
                    match tar::read_header(header).map_err(ArchiveError::Tar)? {
                        Some((name, size)) => self.begin_file(name, size)?,
                        None => self.has_ended = true,
                    }
                }
                Some((_, 0, padding)) if rest.len() < *padding => break,
                Some((_, 0, padding)) => {
                    rest = &rest[*padding..];
                    self.end_file()?;
                }
                Some(_) if rest.is_empty() => break,
                Some((name, remaining, _)) => {
                    let (part, tail) = rest.split_at(rest.len().min(*remaining as usize));
                    *remaining -= part.len() as u64;
                    rest = tail;
                    self.hasher.update(part);
                    match &**name {
                        "state.bin" => self.record.extend_from_slice(part),
                        "SHA256SUMS" => self.expected_checksums.extend_from_slice(part),
                        _ => {}
                    }
                    if self.record.len() >= self.retry_len || *remaining == 0 {
                        self.parse_records(meter)?;
                    }
                }
            }
        }

        self.buffer = if self.has_ended { Vec::new() } else { rest.to_vec() };
        Ok(())
    }

    fn begin_file(&mut self, name: String, size: u64) -> Result<(), ArchiveError> {
        // Each file may occur only once, or `checksums` could grow without limit.
        let is_repeated = self.checksums.iter().any(|(other, _)| *other == name);
        if is_repeated || !["meta.json", "state.bin", "SHA256SUMS"].contains(&&*name) {
            return Err(ArchiveError::UnexpectedFile(name));
        }
        if size > FILE_MAX && name != "state.bin" {
            return Err(ArchiveError::FileTooLarge { name, size });
        }
        self.hasher = Context::new(&SHA256);
        self.file = Some((name, size, tar::padding(size)));
        Ok(())
    }

    fn end_file(&mut self) -> Result<(), ArchiveError> {
        let checksum = std::mem::replace(&mut self.hasher, Context::new(&SHA256)).finish();
        if let Some((name, ..)) = self.file.take() {
            if name == "state.bin" && !self.record.is_empty() {
                return Err(ArchiveError::TruncatedRecord);
            }
            self.checksums.push((name, hex::encode(checksum.as_ref())));
        }
        Ok(())
    }

    fn parse_records(&mut self, meter: &Meter) -> Result<(), ArchiveError> {
        let record = std::mem::take(&mut self.record);
        let mut rest = &record[..];
        loop {
            let mut after_value = rest;
            // The first value in `state.bin` is a header that holds the last index. Unlike a
            // record, it has no type byte.
            let kind = if self.has_read_header {
                after_value.split_off_first().copied()
            } else {
                Some(u8::MAX)
            };
            let Some(kind) = kind else { break };
            let Some(value) =
                Value::take(&mut after_value, meter)?.map_err(ArchiveError::Record)?
            else {
                break;
            };

            match std::mem::replace(&mut self.has_read_header, true) {
                true => self.importer.import_record(kind, &value, meter)?,
                false => self.importer.observe_index(value.get("LastIndex").as_u64()),
            }
            rest = after_value;
        }

        if rest.len() > RECORD_MAX {
            return Err(ArchiveError::RecordTooLarge);
        }
        // An incomplete record is parsed again only when its size has doubled. This keeps the total
        // cost linear.
        self.record = rest.to_vec();
        self.retry_len = (2 * rest.len()).min(RECORD_MAX + 1);
        Ok(())
    }

    /// Verifies the checksums after the last byte has arrived.
    pub fn verify(&mut self, meter: &Meter) -> Result<(), ArchiveError> {
        self.decompressor.finish()?;
        meter.try_charge_each(Rate::PARSE, self.expected_checksums.len())?;

        let expected_checksums = String::from_utf8_lossy(&self.expected_checksums);
        for name in ["meta.json", "state.bin"] {
            let entry = self.checksums.iter().find(|(file_name, _)| file_name == name);
            let (_, checksum) = entry.ok_or(ArchiveError::MissingFile(name))?;
            let expected =
                expected_checksums.lines().find_map(|line| line.strip_suffix(name)).map(str::trim);
            if expected != Some(&**checksum) {
                return Err(ArchiveError::Checksum(name));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::write::GzEncoder;

    use super::*;
    use crate::door::archive::format::REGISTRATION;

    #[test]
    fn a_repeated_file_is_rejected() {
        let mut archive = Vec::new();
        (0..3).for_each(|_| tar::put_header(&mut archive, "meta.json", 0));
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&archive).unwrap();
        let mut reader = ArchiveReader::new(Importer::new("dc1", Vec::new(), false, false));
        let meter = Meter::unlimited();
        let result =
            reader.feed(&encoder.finish().unwrap(), &meter).and_then(|()| reader.verify(&meter));
        assert!(matches!(result, Err(ArchiveError::UnexpectedFile(_))), "{result:?}");
    }

    #[test]
    fn a_record_whose_json_exceeds_the_memory_is_not_converted() {
        let address = vec![1; 1 << 20];
        let record = Value::Map(vec![(&b"Address"[..], Value::Raw(&address))]);
        let mut importer = Importer::new("dc1", Vec::new(), false, false);
        let meter = Meter::for_job(16 << 20, Default::default());

        assert_eq!(importer.import_record(REGISTRATION, &record, &meter), Err(Exhausted::Memory));
    }
}

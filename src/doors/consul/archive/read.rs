//! Parses an archive incrementally. Records are converted at once, but the checksums can be verified only at the end.

use std::io::Write;

use flate2::write::GzDecoder;
use quorate_wire::msgpack::Value;
use quorate_wire::tar::{self, BLOCK_BYTES};
use ring::digest::{Context, SHA256};

use super::import::Importer;

/// The number of compressed bytes decoded at a time. It is small because the data can expand a thousandfold.
const DECOMPRESS_CHUNK_BYTES: usize = 4 << 10;
const RECORD_MAX: usize = 16 << 20;
/// The maximum size of files other than `state.bin`.
const FILE_MAX: u64 = 1 << 20;

pub struct ArchiveReader {
    decoder: GzDecoder<Vec<u8>>,
    /// Decompressed bytes that have not been parsed yet.
    buffer: Vec<u8>,
    /// The current file: its name, remaining bytes and padding.
    file: Option<(String, u64, usize)>,
    has_ended: bool,
    hasher: Context,
    /// The computed checksum of each file. `expected_checksums` holds the archive's `SHA256SUMS`.
    checksums: Vec<(String, String)>,
    expected_checksums: Vec<u8>,
    /// An incomplete record. Parsing is retried when it has grown to `retry_len` bytes.
    record: Vec<u8>,
    retry_len: usize,
    has_header: bool,
    pub importer: Importer,
}

impl ArchiveReader {
    /// The memory used by data that has been decompressed but not yet imported.
    pub fn memory_bytes(&self) -> usize {
        self.decoder.get_ref().capacity()
            + self.buffer.capacity()
            + self.expected_checksums.capacity()
            + self.record.capacity()
    }

    pub fn new(importer: Importer) -> ArchiveReader {
        ArchiveReader {
            decoder: GzDecoder::new(Vec::new()),
            buffer: Vec::new(),
            file: None,
            has_ended: false,
            hasher: Context::new(&SHA256),
            checksums: Vec::new(),
            expected_checksums: Vec::new(),
            record: Vec::new(),
            retry_len: 0,
            has_header: false,
            importer,
        }
    }

    pub fn feed(&mut self, compressed: &[u8]) -> Result<(), String> {
        for part in compressed.chunks(DECOMPRESS_CHUNK_BYTES) {
            self.decoder.write_all(part).map_err(|error| format!("failed to decompress snapshot: {error}"))?;
            self.buffer.append(self.decoder.get_mut());
            self.parse_buffer()?;
        }
        Ok(())
    }

    fn parse_buffer(&mut self) -> Result<(), String> {
        let buffer = std::mem::take(&mut self.buffer);
        let mut rest = &buffer[..];
        while !self.has_ended {
            match &mut self.file {
                None => {
                    let Some((header, tail)) = rest.split_first_chunk::<BLOCK_BYTES>() else { break };
                    rest = tail;
                    match tar::read_header(header).map_err(|error| format!("failed reading snapshot: {error}"))? {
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
                    (*remaining, rest) = (*remaining - part.len() as u64, tail);
                    self.hasher.update(part);
                    match &**name {
                        "state.bin" => self.record.extend_from_slice(part),
                        "SHA256SUMS" => self.expected_checksums.extend_from_slice(part),
                        _ => {}
                    }
                    if self.record.len() >= self.retry_len || self.is_file_complete() {
                        self.parse_records()?;
                    }
                }
            }
        }
        self.buffer = if self.has_ended { Vec::new() } else { rest.to_vec() };
        Ok(())
    }

    fn begin_file(&mut self, name: String, size: u64) -> Result<(), String> {
        if !["meta.json", "state.bin", "SHA256SUMS"].contains(&&*name) {
            return Err(format!("failed to read snapshot file: unexpected file {name:?} in snapshot"));
        }
        if size > FILE_MAX && name != "state.bin" {
            return Err(format!("failed to read snapshot file: {name} has {size} bytes"));
        }
        self.hasher = Context::new(&SHA256);
        self.file = Some((name, size, tar::padding(size)));
        Ok(())
    }

    fn end_file(&mut self) -> Result<(), String> {
        let checksum = std::mem::replace(&mut self.hasher, Context::new(&SHA256)).finish();
        if let Some((name, ..)) = self.file.take() {
            if name == "state.bin" && !self.record.is_empty() {
                return Err("failed to read snapshot file: its last record is cut off".into());
            }
            self.checksums.push((name, hex::encode(checksum.as_ref())));
        }
        Ok(())
    }

    fn is_file_complete(&self) -> bool {
        matches!(self.file, Some((_, 0, _)))
    }

    fn parse_records(&mut self) -> Result<(), String> {
        let record = std::mem::take(&mut self.record);
        let mut rest = &record[..];
        loop {
            let mut next = rest;
            // The first value is the header with the last index. It has no type byte.
            let kind = if self.has_header { next.split_off_first().copied() } else { Some(u8::MAX) };
            let Some(kind) = kind else { break };
            let value = Value::take(&mut next).map_err(|error| format!("failed to decode a record: {error}"))?;
            let Some(value) = value else { break };
            match std::mem::replace(&mut self.has_header, true) {
                true => self.importer.import_record(kind, &value),
                false => self.importer.observe_index(value.get("LastIndex").as_u64()),
            }
            rest = next;
        }
        if rest.len() > RECORD_MAX {
            return Err("failed to read snapshot file: a record is too long".into());
        }
        // Doubling the threshold keeps the cost linear for a long record that arrives in many parts.
        (self.record, self.retry_len) = (rest.to_vec(), 2 * rest.len());
        Ok(())
    }

    /// Verifies the checksums after the last byte has arrived.
    pub fn verify(&mut self) -> Result<(), String> {
        self.decoder.try_finish().map_err(|error| format!("failed to decompress snapshot: {error}"))?;
        self.buffer.append(self.decoder.get_mut());
        self.parse_buffer()?;
        let expected_checksums = String::from_utf8_lossy(&self.expected_checksums);
        for name in ["meta.json", "state.bin"] {
            let entry = self.checksums.iter().find(|(file_name, _)| file_name == name);
            let (_, checksum) = entry.ok_or_else(|| format!("failed to read snapshot file: {name} is missing"))?;
            let expected = expected_checksums.lines().find_map(|line| line.strip_suffix(name)).map(str::trim);
            if expected != Some(&**checksum) {
                return Err(format!("failed checking integrity of snapshot: hash check failed for {name:?}"));
            }
        }
        Ok(())
    }
}

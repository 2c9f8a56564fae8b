//! Parses an archive incrementally. Records are converted at once, but the checksums can be verified only at the end.

use std::io::Write;

use flate2::write::GzDecoder;
use quorate_wire::msgpack::Value;
use quorate_wire::tar::{self, BLOCK};
use ring::digest::{Context, SHA256};

use super::import::Importer;

/// The number of bytes decompressed at a time. They can expand a thousandfold.
const STEP: usize = 4 << 10;
const RECORD_MAX: usize = 16 << 20;
/// The maximum size of files other than `state.bin`.
const FILE_MAX: u64 = 1 << 20;

pub struct Reader {
    unzip: GzDecoder<Vec<u8>>,
    /// Decompressed bytes that have not been parsed yet.
    text: Vec<u8>,
    /// The current file: its name, remaining bytes and padding.
    file: Option<(String, u64, usize)>,
    has_ended: bool,
    sum: Context,
    /// The computed checksum of each file. `listed` holds the archive's `SHA256SUMS`.
    sums: Vec<(String, String)>,
    listed: Vec<u8>,
    /// An incomplete record. Parsing is retried when it has grown to `enough` bytes.
    record: Vec<u8>,
    enough: usize,
    has_begun: bool,
    pub importer: Importer,
}

impl Reader {
    /// The bytes that are decompressed and not imported yet.
    pub fn memory(&self) -> usize {
        self.unzip.get_ref().capacity()
            + self.text.capacity()
            + self.listed.capacity()
            + self.record.capacity()
    }

    pub fn new(importer: Importer) -> Reader {
        Reader {
            unzip: GzDecoder::new(Vec::new()),
            text: Vec::new(),
            file: None,
            has_ended: false,
            sum: Context::new(&SHA256),
            sums: Vec::new(),
            listed: Vec::new(),
            record: Vec::new(),
            enough: 0,
            has_begun: false,
            importer,
        }
    }

    pub fn take(&mut self, packed: &[u8]) -> Result<(), String> {
        for part in packed.chunks(STEP) {
            self.unzip.write_all(part).map_err(|why| format!("failed to decompress snapshot: {why}"))?;
            self.text.append(self.unzip.get_mut());
            self.take_text()?;
        }
        Ok(())
    }

    fn take_text(&mut self) -> Result<(), String> {
        let text = std::mem::take(&mut self.text);
        let mut rest = &text[..];
        while !self.has_ended {
            match &mut self.file {
                None => {
                    let Some((head, tail)) = rest.split_first_chunk::<BLOCK>() else { break };
                    rest = tail;
                    match tar::read_head(head).map_err(|why| format!("failed reading snapshot: {why}"))? {
                        Some((name, size)) => self.begin(name, size)?,
                        None => self.has_ended = true,
                    }
                }
                Some((_, 0, padding)) if rest.len() < *padding => break,
                Some((_, 0, padding)) => {
                    rest = &rest[*padding..];
                    self.end_file()?;
                }
                Some(_) if rest.is_empty() => break,
                Some((name, left, _)) => {
                    let (part, tail) = rest.split_at(rest.len().min(*left as usize));
                    (*left, rest) = (*left - part.len() as u64, tail);
                    self.sum.update(part);
                    match &**name {
                        "state.bin" => self.record.extend_from_slice(part),
                        "SHA256SUMS" => self.listed.extend_from_slice(part),
                        _ => {}
                    }
                    if self.record.len() >= self.enough || self.is_all() {
                        self.take_records()?;
                    }
                }
            }
        }
        self.text = if self.has_ended { Vec::new() } else { rest.to_vec() };
        Ok(())
    }

    fn begin(&mut self, name: String, size: u64) -> Result<(), String> {
        if !["meta.json", "state.bin", "SHA256SUMS"].contains(&&*name) {
            return Err(format!("failed to read snapshot file: unexpected file {name:?} in snapshot"));
        }
        if size > FILE_MAX && name != "state.bin" {
            return Err(format!("failed to read snapshot file: {name} has {size} bytes"));
        }
        self.sum = Context::new(&SHA256);
        self.file = Some((name, size, tar::padding(size)));
        Ok(())
    }

    fn end_file(&mut self) -> Result<(), String> {
        let sum = std::mem::replace(&mut self.sum, Context::new(&SHA256)).finish();
        if let Some((name, ..)) = self.file.take() {
            if name == "state.bin" && !self.record.is_empty() {
                return Err("failed to read snapshot file: its last record is cut off".into());
            }
            self.sums.push((name, hex::encode(sum.as_ref())));
        }
        Ok(())
    }

    /// Whether the current file has been read completely.
    fn is_all(&self) -> bool {
        matches!(self.file, Some((_, 0, _)))
    }

    fn take_records(&mut self) -> Result<(), String> {
        let record = std::mem::take(&mut self.record);
        let mut rest = &record[..];
        loop {
            let mut next = rest;
            // The first value is the header with the last index. It has no type byte.
            let kind = if self.has_begun { next.split_off_first().copied() } else { Some(u8::MAX) };
            let Some(kind) = kind else { break };
            let value = Value::take(&mut next).map_err(|why| format!("failed to decode a record: {why}"))?;
            let Some(value) = value else { break };
            match std::mem::replace(&mut self.has_begun, true) {
                true => self.importer.take(kind, &value),
                false => self.importer.see_index(value.get("LastIndex").number()),
            }
            rest = next;
        }
        if rest.len() > RECORD_MAX {
            return Err("failed to read snapshot file: a record is too long".into());
        }
        // Doubling the threshold keeps the cost linear for a long record that arrives in many parts.
        (self.record, self.enough) = (rest.to_vec(), 2 * rest.len());
        Ok(())
    }

    /// Verifies the checksums after the last byte has arrived.
    pub fn check(&mut self) -> Result<(), String> {
        self.unzip.try_finish().map_err(|why| format!("failed to decompress snapshot: {why}"))?;
        self.text.append(self.unzip.get_mut());
        self.take_text()?;
        let listed = String::from_utf8_lossy(&self.listed);
        for name in ["meta.json", "state.bin"] {
            let found = self.sums.iter().find(|(of, _)| of == name);
            let (_, sum) = found.ok_or_else(|| format!("failed to read snapshot file: {name} is missing"))?;
            let given = listed.lines().find_map(|line| line.strip_suffix(name)).map(str::trim);
            if given != Some(&**sum) {
                return Err(format!("failed checking integrity of snapshot: hash check failed for {name:?}"));
            }
        }
        Ok(())
    }
}

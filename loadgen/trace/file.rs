//! The file of a trace: a header, then blocks that can each be checked and read alone.
//!
//! | part | content |
//! |---|---|
//! | header | `MAGIC`, the format's version, and the protocol |
//! | block | the length and the CRC-32C of its data, as little-endian `u32`, then the data |
//! | data | DEFLATE of records |
//! | record | the time since the block's previous record, and an `Event`, both in postcard's format |
//!
//! The last record is `Event::End`, so a reader notices a truncation at any byte.

use std::io::{self, ErrorKind, Read};

use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;

use crate::record::{Event, Protocol, Record, Request};

const MAGIC: &[u8; 14] = b"loadgen trace\n";
const VERSION: u8 = 1;
const PROTOCOLS: [Protocol; 3] = [Protocol::Zk, Protocol::Etcd, Protocol::Consul];

/// A block is full at this size, before compression.
const BLOCK_BYTES: usize = 128 << 10;
const RECORD_BYTES_MAX: usize = 2 << 20;
const BLOCK_BYTES_MAX: usize = BLOCK_BYTES + RECORD_BYTES_MAX;
/// No server accepts a request with more.
const VALUE_BYTES_MAX: u64 = 64 << 20;
/// Ten years. The limit keeps all sums of times far from an overflow.
const TIME_US_MAX: u64 = 10 * 365 * 86_400 * 1_000_000;
const COMPRESSION_LEVEL: u8 = 2;

pub fn header(protocol: Protocol) -> Vec<u8> {
    [&MAGIC[..], &[VERSION, protocol as u8]].concat()
}

/// Records that are written together.
#[derive(Debug, Default)]
pub struct Block {
    data: Vec<u8>,
    record_count: u64,
    last_time_us: u64,
}

impl Block {
    /// Returns false if the record is too large.
    pub fn push(&mut self, time_us: u64, event: &Event<&Request>) -> bool {
        let start = self.data.len();
        let record = (time_us.saturating_sub(self.last_time_us), event);
        postcard::to_extend(&record, &mut self.data).expect("a vector grows as needed");

        if self.data.len() - start > RECORD_BYTES_MAX {
            self.data.truncate(start);
            return false;
        }
        self.record_count += 1;
        self.last_time_us = self.last_time_us.max(time_us);
        true
    }

    pub fn is_full(&self) -> bool {
        self.data.len() >= BLOCK_BYTES
    }

    pub fn record_count(&self) -> u64 {
        self.record_count
    }

    pub fn last_time_us(&self) -> u64 {
        self.last_time_us
    }

    /// The bytes to append to the file.
    pub fn encode(&self) -> Vec<u8> {
        frame(&self.data)
    }
}

pub(crate) fn frame(records: &[u8]) -> Vec<u8> {
    let data = compress_to_vec(records, COMPRESSION_LEVEL);
    let [len, checksum] = [data.len() as u32, crc32c::crc32c(&data)].map(u32::to_le_bytes);
    [&len[..], &checksum, &data].concat()
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("it is not a trace; `loadgen record` makes one")]
    NotATrace,
    #[error(
        "it has format {0}, but this loadgen reads format {VERSION}; use the loadgen that recorded it"
    )]
    Version(u8),
    #[error("it is truncated at byte {offset}, so its recording or its copy did not finish; {}", advice(*.intact_us))]
    Truncated { offset: u64, intact_us: u64 },
    #[error("the block at byte {offset} is damaged: {reason}; {}", advice(*.intact_us))]
    Damaged { offset: u64, intact_us: u64, reason: &'static str },
    #[error(transparent)]
    Io(io::Error),
}

fn advice(intact_us: u64) -> String {
    match intact_us / 1_000_000 {
        0 => "copy or record it again".into(),
        secs => format!("copy it again, or use its intact part with --secs {secs}"),
    }
}

/// Reads a trace block by block, so its memory does not depend on the trace's length.
pub struct Reader<R> {
    input: R,
    protocol: Protocol,
    /// The position of the next block.
    offset: u64,
    last_time_us: u64,
    has_started: bool,
    has_ended: bool,
}

impl<R: Read> Reader<R> {
    pub fn new(mut input: R) -> Result<Reader<R>, ReadError> {
        let mut header = [0; MAGIC.len() + 2];
        input.read_exact(&mut header).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => ReadError::NotATrace,
            _ => ReadError::Io(error),
        })?;

        let protocol = match header.strip_prefix(MAGIC) {
            Some(&[VERSION, protocol]) => PROTOCOLS.get(usize::from(protocol)),
            Some(&[version, _]) => return Err(ReadError::Version(version)),
            _ => None,
        };
        Ok(Reader {
            input,
            protocol: *protocol.ok_or(ReadError::NotATrace)?,
            offset: header.len() as u64,
            last_time_us: 0,
            has_started: false,
            has_ended: false,
        })
    }

    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Returns the records of the next block, or `None` after the last one.
    pub fn next_block(&mut self) -> Result<Option<Vec<Record>>, ReadError> {
        if self.has_ended {
            return Ok(None);
        }

        let mut head = [[0; 4]; 2];
        self.read(head.as_flattened_mut())?;
        let [len, checksum] = head.map(u32::from_le_bytes);
        if head == [[0; 4]; 2] {
            // A recording keeps zeros after its last block, until it ends.
            return Err(self.truncated());
        }
        if len as usize > 2 * BLOCK_BYTES_MAX {
            return Err(self.damaged("its length is impossible"));
        }

        let mut data = vec![0; len as usize];
        self.read(&mut data)?;
        if crc32c::crc32c(&data) != checksum {
            return Err(self.damaged("its checksum is wrong"));
        }

        let records = self.decode(&data).map_err(|reason| self.damaged(reason))?;
        self.last_time_us = records.last().map_or(self.last_time_us, |record| record.time_us);
        self.offset += 8 + u64::from(len);
        Ok(Some(records))
    }

    fn read(&mut self, buffer: &mut [u8]) -> Result<(), ReadError> {
        self.input.read_exact(buffer).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => self.truncated(),
            _ => ReadError::Io(error),
        })
    }

    fn truncated(&self) -> ReadError {
        ReadError::Truncated { offset: self.offset, intact_us: self.last_time_us }
    }

    fn damaged(&self, reason: &'static str) -> ReadError {
        ReadError::Damaged { offset: self.offset, intact_us: self.last_time_us, reason }
    }

    fn decode(&mut self, data: &[u8]) -> Result<Vec<Record>, &'static str> {
        let data = decompress_to_vec_with_limit(data, BLOCK_BYTES_MAX);
        let data = data.map_err(|_| "it cannot be decompressed")?;

        let mut records = Vec::new();
        let mut rest = &data[..];
        let mut time_us = 0_u64;
        while !rest.is_empty() {
            let ((delay_us, event), tail) = postcard::take_from_bytes::<(u64, Event)>(rest)
                .map_err(|_| "a record is malformed")?;
            rest = tail;
            time_us = time_us.saturating_add(delay_us);

            let record = Record { time_us, event };
            self.check(&record)?;
            records.push(record);
        }
        Ok(records)
    }

    fn check(&mut self, Record { time_us, event }: &Record) -> Result<(), &'static str> {
        let time_max = if self.has_started { TIME_US_MAX } else { 0 };
        if self.has_ended || !(self.last_time_us..=time_max).contains(time_us) {
            return Err("a record is out of order");
        }

        match event {
            Event::Start if self.has_started => return Err("the trace starts twice"),
            Event::Start => self.has_started = true,
            Event::End if !self.has_started => return Err("the trace ends before its start"),
            Event::End => self.has_ended = true,
            Event::Request { request, .. } => {
                if request.protocol().is_some_and(|protocol| protocol != self.protocol) {
                    return Err("a request is in another protocol");
                }
                if request.value_bytes() > VALUE_BYTES_MAX {
                    return Err("a request is too large");
                }
            }
            _ => {}
        }
        Ok(())
    }
}

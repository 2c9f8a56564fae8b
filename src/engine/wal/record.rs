//! The log as a stream of records. A node sends this stream to an archiver, and an archive stores
//! it.
//!
//! ```text
//! record = 1, a batch
//!        | 2, index u64, digest u128
//!        | 3, index u64, unix_ms u64, cluster u128
//! ```
//! Numbers are little-endian.

use std::io::{self, ErrorKind, Read};

use quorate_base::{BlockMut, ClusterId, Index};

use crate::batch::{BATCH_HEADER_BYTES, Batch, BatchHeader};
use crate::bytes::{u64_at, u128_at};

const BATCH: u8 = 1;
const DIGEST: u8 = 2;
const PROGRESS: u8 = 3;

#[derive(Clone, Debug)]
pub enum Record {
    Batch(Batch),
    /// The digest of a member's state after the batch `index`, which is the previous record.
    Digest {
        index: Index,
        digest: u128,
    },
    /// At this time on its own clock, a member knew of no committed batch after `index`.
    Progress {
        index: Index,
        unix_ms: u64,
        cluster: ClusterId,
    },
}

impl Record {
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Record::Batch(batch) => {
                out.push(BATCH);
                out.extend_from_slice(batch.block());
            }
            Record::Digest { index, digest } => {
                out.push(DIGEST);
                out.extend_from_slice(&index.0.to_le_bytes());
                out.extend_from_slice(&digest.to_le_bytes());
            }
            Record::Progress { index, unix_ms, cluster } => {
                out.push(PROGRESS);
                out.extend_from_slice(&index.0.to_le_bytes());
                out.extend_from_slice(&unix_ms.to_le_bytes());
                out.extend_from_slice(&cluster.0.to_le_bytes());
            }
        }
    }

    /// Reads the next record, or returns `None` at the end of the input. A batch is verified.
    pub fn read(input: &mut impl Read) -> io::Result<Option<Record>> {
        let mut tag = [0];
        if input.read(&mut tag)? == 0 {
            return Ok(None);
        }

        Ok(Some(match tag {
            [BATCH] => Record::Batch(read_batch(input)?),
            [DIGEST] => {
                let fields: [u8; 24] = read_array(input)?;
                Record::Digest { index: Index(u64_at(&fields, 0)), digest: u128_at(&fields, 8) }
            }
            [PROGRESS] => {
                let fields: [u8; 32] = read_array(input)?;
                Record::Progress {
                    index: Index(u64_at(&fields, 0)),
                    unix_ms: u64_at(&fields, 8),
                    cluster: ClusterId(u128_at(&fields, 16)),
                }
            }
            [tag] => return Err(invalid(format!("unknown record type {tag}"))),
        }))
    }
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_batch(input: &mut impl Read) -> io::Result<Batch> {
    let header: [u8; BATCH_HEADER_BYTES] = read_array(input)?;
    let length = BatchHeader::decode(&header).map_err(invalid)?.length;

    let mut block = BlockMut::zeroed(length as usize);
    let (head, body) = block.bytes_mut().split_at_mut(BATCH_HEADER_BYTES);
    head.copy_from_slice(&header);
    input.read_exact(body)?;
    Batch::from_block(block.freeze()).map_err(invalid)
}

fn invalid(reason: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.to_string())
}

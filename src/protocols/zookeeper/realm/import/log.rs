//! Decodes ZooKeeper's transaction log.
//!
//! ```text
//! "ZKLG", version 2 i32, database i64
//! each entry: Adler-32 of the body i64, length i32, body, 'B'
//! then zeros up to the preallocated size
//! body = session i64, cxid i32, zxid i64, time i64, kind i32, record,
//!        optional digest (version i32, value i64)
//! ```

use super::{CONTAINER_OWNER, ImportError, TTL_OWNER_MASK, acl_or_open, adler32};
use crate::realm::jute::{self, DecodeError, Reader, strings};
use crate::realm::ops::op;

const MAGIC: i32 = i32::from_be_bytes(*b"ZKLG");
const VERSION: i32 = 2;
const HEADER_BYTES: usize = 16;

/// One entry of ZooKeeper's transaction log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub session: i64,
    pub zxid: i64,
    pub time: i64,
    pub txn: Txn<'a>,
    pub digest: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Txn<'a> {
    /// Creates a znode. `owner` is `None` for an ephemeral znode of the entry's session.
    Create {
        path: &'a [u8],
        data: Option<&'a [u8]>,
        acl: Vec<u8>,
        owner: Option<i64>,
        parent_cversion: i32,
    },
    /// Deletes a znode, at a client's request or because it was an empty container.
    Delete { path: &'a [u8] },
    /// Writes a znode's data. `version` is the version after the write.
    SetData { path: &'a [u8], data: Option<&'a [u8]>, version: i32 },
    /// Writes a znode's ACL. `version` is the ACL's version after the write.
    SetAcl { path: &'a [u8], acl: Vec<u8>, version: i32 },
    /// Opens the entry's session.
    CreateSession { timeout_ms: i32 },
    /// Ends the entry's session. `paths` lists its ephemeral znodes, but only since ZooKeeper 3.6.
    CloseSession { paths: Vec<&'a [u8]> },
    /// Several transactions that share the entry's zxid.
    Multi(Vec<Txn<'a>>),
    /// A successful `check`, which changes nothing.
    Check,
    /// A request that failed. It has a zxid, but changes nothing.
    Failed,
}

/// The next item in a log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogItem<'a> {
    Entry(Entry<'a>),
    /// The regular end of the file.
    End,
    /// An incomplete entry. A torn entry is normal at the end of the newest file, and indicates
    /// corruption in any other file.
    Torn,
}

/// Reads the entries of a log file in order.
pub struct LogReader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> LogReader<'a> {
    /// Checks the file's header and returns a reader. Returns `None` if the file is empty or all
    /// zeros. ZooKeeper leaves such a file if it stops before its first write.
    pub fn open(bytes: &'a [u8]) -> Result<Option<LogReader<'a>>, ImportError> {
        if bytes.iter().all(|&byte| byte == 0) {
            return Ok(None);
        }
        let mut reader = Reader::new(bytes);
        let header_error = |error| ImportError::malformed(0, error);
        let magic = reader.i32().map_err(header_error)?;
        let version = reader.i32().map_err(header_error)?;
        reader.i64().map_err(header_error)?;
        if magic != MAGIC {
            return Err(ImportError::new(
                0,
                "not a ZooKeeper log: the file does not begin with ZKLG",
            ));
        }
        if version != VERSION {
            return Err(ImportError::new(
                4,
                format!("unsupported format {version}; expected {VERSION}"),
            ));
        }
        Ok(Some(LogReader { bytes, offset: HEADER_BYTES }))
    }

    /// The file offset of the next entry.
    pub fn offset(&self) -> u64 {
        self.offset as u64
    }

    pub fn next_item(&mut self) -> Result<LogItem<'a>, ImportError> {
        let rest = &self.bytes[self.offset..];
        if rest.iter().all(|&byte| byte == 0) {
            return Ok(LogItem::End);
        }
        let Some((header, tail)) = rest.split_first_chunk::<12>() else { return Ok(LogItem::Torn) };
        let checksum = i64::from_be_bytes(header[..8].try_into().expect("eight bytes"));
        let length = i32::from_be_bytes(header[8..].try_into().expect("four bytes"));
        let body_and_tail =
            usize::try_from(length).ok().and_then(|length| tail.split_at_checked(length));
        let Some((body @ [_, ..], [b'B', ..])) = body_and_tail else { return Ok(LogItem::Torn) };
        let actual_checksum = adler32(body);
        if actual_checksum != checksum {
            let reason = format!(
                "the entry has checksum {actual_checksum:#x}, but its header says {checksum:#x}"
            );
            return Err(ImportError::new(self.offset, reason));
        }
        let entry =
            parse_entry(body).map_err(|error| ImportError::malformed(self.offset + 12, error))?;
        self.offset += 12 + body.len() + 1;
        Ok(LogItem::Entry(entry))
    }
}

fn parse_entry(body: &[u8]) -> jute::Result<Entry<'_>> {
    let mut reader = Reader::new(body);
    let session = reader.i64()?;
    reader.i32()?;
    let zxid = reader.i64()?;
    let time = reader.i64()?;
    let kind = reader.i32()?;
    let txn = match kind {
        op::MULTI => {
            let parts = (0..reader.count(8)?).map(|_| {
                let kind = reader.i32()?;
                let record = reader.bytes()?.unwrap_or_default();
                parse_txn(kind, &mut Reader::new(record), true)
            });
            Txn::Multi(parts.collect::<jute::Result<_>>()?)
        }
        kind => parse_txn(kind, &mut reader, false)?,
    };
    let digest = match reader.rest().len() {
        12 if reader.i32()? == 2 => Some(reader.i64()? as u64),
        _ => None,
    };
    Ok(Entry { session, zxid, time, txn, digest })
}

/// Decodes a transaction record. `is_in_multi` is true for a part of a multi. No digest follows
/// such a record, so its length shows whether it has an older, shorter format.
fn parse_txn<'a>(kind: i32, reader: &mut Reader<'a>, is_in_multi: bool) -> jute::Result<Txn<'a>> {
    let path = |reader: &mut Reader<'a>| reader.bytes().map(Option::unwrap_or_default);
    Ok(match kind {
        op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => {
            let path = path(reader)?;
            let data = reader.bytes()?;
            let acl = acl_or_open(reader.acl_vector()?);
            let is_ephemeral = matches!(kind, op::CREATE | op::CREATE2) && reader.bool()?;
            // ZooKeeper releases before 3.4 did not write the parent's cversion.
            let parent_cversion = match reader.rest().len() {
                0 => -1,
                _ if is_in_multi || reader.rest().len() >= 4 => reader.i32()?,
                _ => return Err(DecodeError::Truncated),
            };
            let owner = match kind {
                op::CREATE_CONTAINER => Some(CONTAINER_OWNER),
                op::CREATE_TTL => Some(TTL_OWNER_MASK as i64 | reader.i64()?),
                _ if is_ephemeral => None,
                _ => Some(0),
            };
            Txn::Create { path, data, acl, owner, parent_cversion }
        }
        op::DELETE | op::DELETE_CONTAINER => Txn::Delete { path: path(reader)? },
        op::SET_DATA | op::RECONFIG => {
            Txn::SetData { path: path(reader)?, data: reader.bytes()?, version: reader.i32()? }
        }
        op::SET_ACL => Txn::SetAcl {
            path: path(reader)?,
            acl: acl_or_open(reader.acl_vector()?),
            version: reader.i32()?,
        },
        op::CHECK => {
            path(reader)?;
            reader.i32()?;
            Txn::Check
        }
        op::OPEN_SESSION => Txn::CreateSession { timeout_ms: reader.i32()? },
        op::CLOSE_SESSION => {
            // ZooKeeper releases before 3.6 wrote no paths. In that case, the rest of the entry is
            // empty or a digest.
            let mut lookahead = *reader;
            let paths = match lookahead.string_vector() {
                Ok(vector) if matches!(lookahead.rest().len(), 0 | 12) => {
                    *reader = lookahead;
                    strings(vector).collect()
                }
                _ => Vec::new(),
            };
            Txn::CloseSession { paths }
        }
        op::ERROR => {
            reader.i32()?;
            Txn::Failed
        }
        kind => return Err(DecodeError::BadMultiOp(kind)),
    })
}

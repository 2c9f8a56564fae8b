//! Decodes ZooKeeper's snapshot file.
//!
//! ```text
//! "ZKSN", version 2 i32, database i64
//! session count i32, then for each: id i64, timeout i32
//! ACL count i32, then for each: id i64, ACL vector
//! each znode: path, data, ACL id i64 (-1: open), 60-byte stat; the path "/" ends the list
//! seal: Adler-32 of all preceding bytes i64, "/"
//! optional digest (zxid i64, version i32, value) and optional last zxid i64,
//!     each followed by a seal
//! ```

use std::collections::BTreeMap;
use std::rc::Rc;

use super::{ImportError, ImportState, Node, acl_or_open, adler32};
use crate::realm::jute::{self, Reader};

pub const MAGIC: i32 = i32::from_be_bytes(*b"ZKSN");
pub const VERSION: i32 = 2;
/// The last bytes of every complete snapshot.
const END_MARKER: &[u8] = b"\0\0\0\x01/";
const OPEN_ACL_ID: i64 = -1;

/// Whether the snapshot was written completely. ZooKeeper skips incomplete snapshots.
pub fn is_complete(bytes: &[u8]) -> bool {
    bytes.len() > END_MARKER.len() && bytes.ends_with(END_MARKER)
}

/// Decodes a snapshot. `zxid` is the zxid in the snapshot's file name. The log is replayed from the
/// next zxid on.
pub fn read(bytes: &[u8], zxid: i64) -> Result<ImportState, ImportError> {
    let mut cursor = Cursor { bytes, reader: Reader::new(bytes) };
    read_header(&mut cursor)?;

    let mut state = ImportState { zxid, ..ImportState::default() };
    for _ in 0..cursor.i32()? {
        let id = cursor.i64()?;
        let timeout_ms = cursor.i32()?;
        state.sessions.insert(id, timeout_ms);
    }

    let mut acls: BTreeMap<i64, Rc<[u8]>> = BTreeMap::new();
    for _ in 0..cursor.i32()? {
        let acl_id = cursor.i64()?;
        acls.insert(acl_id, acl_or_open(cursor.read(Reader::acl_vector)?).into());
    }

    loop {
        let offset = cursor.offset();
        let path = cursor
            .read(Reader::bytes)?
            .ok_or_else(|| ImportError::new(offset, "a node without a path"))?;
        if path == b"/" {
            break;
        }
        let node = read_node(&mut cursor, &acls)?;
        if state.insert(path, node).is_some() {
            return Err(ImportError::new(
                offset,
                format!("node {} twice", String::from_utf8_lossy(path)),
            ));
        }
    }

    cursor.verify_seal()?;
    cursor.skip_trailers()?;
    Ok(state)
}

fn read_header(cursor: &mut Cursor<'_>) -> Result<(), ImportError> {
    if cursor.i32()? != MAGIC {
        return Err(ImportError::new(
            0,
            "not a ZooKeeper snapshot: the file does not begin with ZKSN",
        ));
    }
    let version = cursor.i32()?;
    if version != VERSION {
        return Err(ImportError::new(
            4,
            format!("unsupported format {version}; expected {VERSION}"),
        ));
    }
    cursor.i64()?;
    Ok(())
}

/// Reads the fields that follow a znode's path.
fn read_node(cursor: &mut Cursor<'_>, acls: &BTreeMap<i64, Rc<[u8]>>) -> Result<Node, ImportError> {
    let data = cursor.read(Reader::bytes)?.map(<[u8]>::to_vec);
    let acl = match cursor.i64()? {
        OPEN_ACL_ID => acl_or_open(None).into(),
        // A fuzzy snapshot may refer to an ACL id that it does not define. Such an ACL denies
        // all access, unless the log replaces it.
        acl_id => acls.get(&acl_id).cloned().unwrap_or_default(),
    };

    Ok(Node {
        data,
        acl,
        czxid: cursor.i64()?,
        mzxid: cursor.i64()?,
        ctime: cursor.i64()?,
        mtime: cursor.i64()?,
        version: cursor.i32()?,
        cversion: cursor.i32()?,
        aversion: cursor.i32()?,
        owner: cursor.i64()?,
        pzxid: cursor.i64()?,
    })
}

struct Cursor<'a> {
    bytes: &'a [u8],
    reader: Reader<'a>,
}

impl<'a> Cursor<'a> {
    fn offset(&self) -> usize {
        self.bytes.len() - self.reader.rest().len()
    }

    /// Reads one field with `decode`. An error includes the field's offset in the file.
    fn read<T>(
        &mut self,
        decode: impl FnOnce(&mut Reader<'a>) -> jute::Result<T>,
    ) -> Result<T, ImportError> {
        let offset = self.offset();
        decode(&mut self.reader).map_err(|error| ImportError::malformed(offset, error))
    }

    fn i32(&mut self) -> Result<i32, ImportError> {
        self.read(Reader::i32)
    }

    fn i64(&mut self) -> Result<i64, ImportError> {
        self.read(Reader::i64)
    }

    /// Verifies a seal: the checksum of all preceding bytes, including earlier seals.
    fn verify_seal(&mut self) -> Result<(), ImportError> {
        let offset = self.offset();
        let checksum = self.i64()?;
        let end_marker = self.read(Reader::bytes)?;
        if end_marker != Some(b"/") {
            return Err(ImportError::new(offset, "the checksum is missing"));
        }
        let actual_checksum = adler32(&self.bytes[..offset]);
        if actual_checksum != checksum {
            let reason = format!(
                "the data has checksum {actual_checksum:#x}, but the file says {checksum:#x}"
            );
            return Err(ImportError::new(offset, reason));
        }
        Ok(())
    }

    /// Skips the optional digest and zxid at the end of the file. They have no tags, so only the
    /// remaining length shows which are present.
    fn skip_trailers(&mut self) -> Result<(), ImportError> {
        const SEAL_BYTES: usize = 8 + 5;
        const DIGEST_TRAILER_BYTES: usize = 8 + 4 + 8 + SEAL_BYTES;
        const ZXID_TRAILER_BYTES: usize = 8 + SEAL_BYTES;
        let remaining_bytes = self.reader.rest().len();
        let trailer_sizes: &[usize] = match remaining_bytes {
            0 => &[],
            ZXID_TRAILER_BYTES => &[ZXID_TRAILER_BYTES],
            DIGEST_TRAILER_BYTES => &[DIGEST_TRAILER_BYTES],
            _ if remaining_bytes == DIGEST_TRAILER_BYTES + ZXID_TRAILER_BYTES => {
                &[DIGEST_TRAILER_BYTES, ZXID_TRAILER_BYTES]
            }
            _ => return self.skip_v1_digest(remaining_bytes),
        };
        for &size in trailer_sizes {
            self.i64()?;
            if size == DIGEST_TRAILER_BYTES {
                self.i32()?;
                self.i64()?;
            }
            self.verify_seal()?;
        }
        Ok(())
    }

    /// Skips the trailers of a snapshot with a version 1 digest, which is a string.
    fn skip_v1_digest(&mut self, remaining_bytes: usize) -> Result<(), ImportError> {
        let offset = self.offset();
        self.i64()?;
        let version = self.i32()?;
        if version >= 2 {
            return Err(ImportError::new(
                offset,
                format!("{remaining_bytes} unexpected bytes after the checksum"),
            ));
        }
        self.read(Reader::bytes)?;
        self.verify_seal()?;
        if !self.reader.rest().is_empty() {
            self.i64()?;
            self.verify_seal()?;
        }
        Ok(())
    }
}

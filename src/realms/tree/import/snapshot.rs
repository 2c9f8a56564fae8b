//! Decodes ZooKeeper's snapshot file.
//!
//! ```text
//! "ZKSN", version 2 i32, database i64
//! sessions i32, then id i64, timeout i32 each
//! lists i32, then number i64, ACL vector each
//! nodes: path, data, list i64 (-1: open to all), numbers of 60 bytes; the path "/" ends them
//! seal: Adler-32 i64 over all before it, "/"
//! perhaps a digest (zxid i64, version i32, digest) and perhaps the last zxid i64, each with a seal behind it
//! ```

use std::collections::BTreeMap;
use std::rc::Rc;

use super::{Damaged, Node, State, adler32, list_of};
use crate::tree::jute::Reader;

pub const MAGIC: i32 = i32::from_be_bytes(*b"ZKSN");
pub const VERSION: i32 = 2;
/// The last bytes of every complete snapshot.
const END: &[u8] = b"\0\0\0\x01/";
const OPEN: i64 = -1;

/// Whether the snapshot was written completely. ZooKeeper skips incomplete ones.
pub fn is_finished(bytes: &[u8]) -> bool {
    bytes.len() > END.len() && bytes.ends_with(END)
}

/// Decodes a snapshot. `zxid` comes from its file name, and log replay starts after it.
pub fn read(bytes: &[u8], zxid: i64) -> Result<State, Damaged> {
    let mut at = Cursor { bytes, reader: Reader::new(bytes) };
    if at.i32()? != MAGIC {
        return Err(Damaged::new(0, "not a ZooKeeper snapshot: the file does not begin with ZKSN"));
    }
    let version = at.i32()?;
    if version != VERSION {
        return Err(Damaged::new(4, format!("unsupported format {version}; expected {VERSION}")));
    }
    at.i64()?;
    let mut state = State { zxid, ..State::default() };
    for _ in 0..at.i32()? {
        let (id, timeout_ms) = (at.i64()?, at.i32()?);
        state.sessions.insert(id, timeout_ms);
    }
    let mut lists: BTreeMap<i64, Rc<[u8]>> = BTreeMap::new();
    for _ in 0..at.i32()? {
        let number = at.i64()?;
        let offset = at.offset();
        let vector = at.reader.acl_vector().map_err(|why| Damaged::malformed(offset, why))?;
        lists.insert(number, list_of(vector).into());
    }
    loop {
        let offset = at.offset();
        let path = at.bytes()?.ok_or_else(|| Damaged::new(offset, "a node without a path"))?;
        if path == b"/" {
            break;
        }
        let data = at.bytes()?.map(<[u8]>::to_vec);
        let list = at.i64()?;
        let acl = match list {
            OPEN => list_of(None).into(),
            // An undefined ACL denies all access, unless the log replaces it.
            number => lists.get(&number).cloned().unwrap_or_default(),
        };
        let node = Node {
            data,
            acl,
            czxid: at.i64()?,
            mzxid: at.i64()?,
            ctime: at.i64()?,
            mtime: at.i64()?,
            version: at.i32()?,
            cversion: at.i32()?,
            aversion: at.i32()?,
            owner: at.i64()?,
            pzxid: at.i64()?,
        };
        if state.insert(path, node).is_some() {
            return Err(Damaged::new(offset, format!("node {} twice", String::from_utf8_lossy(path))));
        }
    }
    at.seal()?;
    at.trailers()?;
    Ok(state)
}

struct Cursor<'a> {
    bytes: &'a [u8],
    reader: Reader<'a>,
}

impl<'a> Cursor<'a> {
    fn offset(&self) -> usize {
        self.bytes.len() - self.reader.rest().len()
    }

    fn i32(&mut self) -> Result<i32, Damaged> {
        let offset = self.offset();
        self.reader.i32().map_err(|why| Damaged::malformed(offset, why))
    }

    fn i64(&mut self) -> Result<i64, Damaged> {
        let offset = self.offset();
        self.reader.i64().map_err(|why| Damaged::malformed(offset, why))
    }

    fn bytes(&mut self) -> Result<Option<&'a [u8]>, Damaged> {
        let offset = self.offset();
        self.reader.bytes().map_err(|why| Damaged::malformed(offset, why))
    }

    /// Verifies a seal: the checksum of all preceding bytes, including earlier seals.
    fn seal(&mut self) -> Result<(), Damaged> {
        let offset = self.offset();
        let (sum, mark) = (self.i64()?, self.bytes()?);
        if mark != Some(b"/") {
            return Err(Damaged::new(offset, "the checksum is missing"));
        }
        let found = adler32(&self.bytes[..offset]);
        match found == sum {
            true => Ok(()),
            false => Err(Damaged::new(
                offset,
                format!("the data has checksum {found:#x}, but the file says {sum:#x}"),
            )),
        }
    }

    /// Skips the optional trailers. They have no tags, so only the remaining length identifies them.
    fn trailers(&mut self) -> Result<(), Damaged> {
        const SEAL: usize = 8 + 5;
        const DIGEST: usize = 8 + 4 + 8 + SEAL;
        const ZXID: usize = 8 + SEAL;
        let left = self.reader.rest().len();
        let kinds: &[usize] = match left {
            0 => &[],
            ZXID => &[ZXID],
            DIGEST => &[DIGEST],
            _ if left == DIGEST + ZXID => &[DIGEST, ZXID],
            _ => return self.old_digest(left),
        };
        for &kind in kinds {
            self.i64()?;
            if kind == DIGEST {
                self.i32()?;
                self.i64()?;
            }
            self.seal()?;
        }
        Ok(())
    }

    /// Digests of version 1 are text.
    fn old_digest(&mut self, left: usize) -> Result<(), Damaged> {
        let offset = self.offset();
        self.i64()?;
        let version = self.i32()?;
        if version >= 2 {
            return Err(Damaged::new(offset, format!("{left} unexpected bytes after the checksum")));
        }
        self.bytes()?;
        self.seal()?;
        match self.reader.rest().len() {
            0 => Ok(()),
            _ => {
                self.i64()?;
                self.seal()
            }
        }
    }
}

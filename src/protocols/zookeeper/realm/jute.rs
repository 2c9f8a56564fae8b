//! Jute, ZooKeeper's record encoding: the primitives, and the records that the tree realm reads and
//! writes.
//!
//! Decoders borrow from the frame, and check counts and lengths against its remaining size before
//! any allocation. Strings are plain bytes here. `paths` validates the characters of a path.

/// The reason why a record cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The record ends early. The framing is intact, so the connection can continue.
    #[error("the record ends before its last field")]
    Truncated,
    /// A length or count is below -1 or exceeds the remaining bytes.
    #[error("a length of {declared} where {remaining} bytes are left")]
    BadLength { declared: i32, remaining: usize },
    /// A multi contains a forbidden operation, or mixes reads with writes.
    #[error("operation {0} does not belong in this multi")]
    BadMultiOp(i32),
}

/// Converts to the error code with which ZooKeeper responds to any malformed record.
impl From<DecodeError> for i32 {
    fn from(_: DecodeError) -> i32 {
        super::ops::code::MARSHALLING_ERROR
    }
}

pub type Result<T> = std::result::Result<T, DecodeError>;

/// Reads the fields of a record in order.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub fn new(record: &'a [u8]) -> Reader<'a> {
        Reader { rest: record }
    }

    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    fn chunk<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (chunk, rest) = self.rest.split_first_chunk::<N>().ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(*chunk)
    }

    pub fn byte(&mut self) -> Result<u8> {
        Ok(self.chunk::<1>()?[0])
    }

    pub fn bool(&mut self) -> Result<bool> {
        Ok(self.byte()? != 0)
    }

    pub fn i32(&mut self) -> Result<i32> {
        Ok(i32::from_be_bytes(self.chunk()?))
    }

    pub fn i64(&mut self) -> Result<i64> {
        Ok(i64::from_be_bytes(self.chunk()?))
    }

    /// Reads a buffer or string. Returns `None` for jute's null, which differs from an empty
    /// buffer.
    pub fn bytes(&mut self) -> Result<Option<&'a [u8]>> {
        let Some(length) = self.nullable_count(1)? else { return Ok(None) };
        let (bytes, rest) = self.rest.split_at(length);
        self.rest = rest;
        Ok(Some(bytes))
    }

    /// Reads the length of a vector whose elements take at least `min_item_bytes` each. A null
    /// vector has length 0.
    pub fn count(&mut self, min_item_bytes: usize) -> Result<usize> {
        Ok(self.nullable_count(min_item_bytes)?.unwrap_or(0))
    }

    #[inline]
    fn nullable_count(&mut self, min_item_bytes: usize) -> Result<Option<usize>> {
        let declared = self.i32()?;
        if declared == -1 {
            return Ok(None);
        }
        let remaining = self.rest.len();
        match usize::try_from(declared) {
            Ok(count) if count <= remaining / min_item_bytes => Ok(Some(count)),
            _ => Err(DecodeError::BadLength { declared, remaining }),
        }
    }

    /// Skips a vector of strings and returns its raw bytes, including the count. `strings` decodes
    /// them.
    pub fn string_vector(&mut self) -> Result<&'a [u8]> {
        let start = self.rest;
        for _ in 0..self.count(4)? {
            self.bytes()?;
        }
        Ok(&start[..start.len() - self.rest.len()])
    }

    /// Skips a vector of ACL entries and returns its raw bytes, or `None` for the null vector.
    pub fn acl_vector(&mut self) -> Result<Option<&'a [u8]>> {
        let start = self.rest;
        let Some(count) = self.nullable_count(12)? else { return Ok(None) };
        for _ in 0..count {
            self.acl()?;
        }
        Ok(Some(&start[..start.len() - self.rest.len()]))
    }

    pub fn acl(&mut self) -> Result<AclEntry<'a>> {
        Ok(AclEntry { perms: self.i32()?, scheme: self.bytes()?, id: self.bytes()? })
    }
}

/// Iterates over a vector returned by `Reader::string_vector`. A null string is returned as empty.
pub fn strings(vector: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut reader = Reader::new(vector);
    let count = reader.count(4).unwrap_or(0);
    (0..count).map_while(move |_| reader.bytes().ok()).map(Option::unwrap_or_default)
}

/// One decoded ACL entry. `scheme` and `id` are `None` if the client sent null, which
/// `acl::normalize` rejects later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AclEntry<'a> {
    pub perms: i32,
    pub scheme: Option<&'a [u8]>,
    pub id: Option<&'a [u8]>,
}

/// Appends fields to a record.
pub trait Write {
    fn put_bool(&mut self, value: bool);
    fn put_i32(&mut self, value: i32);
    fn put_i64(&mut self, value: i64);
    fn put_bytes(&mut self, value: &[u8]);
    fn put_nullable(&mut self, value: Option<&[u8]>);
}

impl Write for Vec<u8> {
    fn put_bool(&mut self, value: bool) {
        self.push(value.into());
    }

    fn put_i32(&mut self, value: i32) {
        self.extend_from_slice(&value.to_be_bytes());
    }

    fn put_i64(&mut self, value: i64) {
        self.extend_from_slice(&value.to_be_bytes());
    }

    fn put_bytes(&mut self, value: &[u8]) {
        self.put_i32(value.len() as i32);
        self.extend_from_slice(value);
    }

    fn put_nullable(&mut self, value: Option<&[u8]>) {
        match value {
            Some(bytes) => self.put_bytes(bytes),
            None => self.put_i32(-1),
        }
    }
}

/// A znode's Stat as clients see it. Its encoding takes 68 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stat {
    pub czxid: i64,
    pub mzxid: i64,
    pub ctime: i64,
    pub mtime: i64,
    pub version: i32,
    pub cversion: i32,
    pub aversion: i32,
    pub ephemeral_owner: i64,
    pub data_length: i32,
    pub num_children: i32,
    pub pzxid: i64,
}

impl Stat {
    pub fn write(&self, out: &mut Vec<u8>) {
        let mut bytes = [0; 68];
        bytes[..8].copy_from_slice(&self.czxid.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.mzxid.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.ctime.to_be_bytes());
        bytes[24..32].copy_from_slice(&self.mtime.to_be_bytes());
        bytes[32..36].copy_from_slice(&self.version.to_be_bytes());
        bytes[36..40].copy_from_slice(&self.cversion.to_be_bytes());
        bytes[40..44].copy_from_slice(&self.aversion.to_be_bytes());
        bytes[44..52].copy_from_slice(&self.ephemeral_owner.to_be_bytes());
        bytes[52..56].copy_from_slice(&self.data_length.to_be_bytes());
        bytes[56..60].copy_from_slice(&self.num_children.to_be_bytes());
        bytes[60..].copy_from_slice(&self.pzxid.to_be_bytes());
        out.extend_from_slice(&bytes);
    }

    pub fn read(reader: &mut Reader<'_>) -> Result<Stat> {
        Ok(Stat {
            czxid: reader.i64()?,
            mzxid: reader.i64()?,
            ctime: reader.i64()?,
            mtime: reader.i64()?,
            version: reader.i32()?,
            cversion: reader.i32()?,
            aversion: reader.i32()?,
            ephemeral_owner: reader.i64()?,
            data_length: reader.i32()?,
            num_children: reader.i32()?,
            pzxid: reader.i64()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_empty_and_invalid_lengths_are_distinguished() {
        assert_eq!(Reader::new(&[0xff; 4]).bytes(), Ok(None));
        assert_eq!(Reader::new(&[0; 4]).bytes(), Ok(Some(&b""[..])));
        assert_eq!(Reader::new(&[0, 0, 0]).bytes(), Err(DecodeError::Truncated));
        let negative_length = (-2i32).to_be_bytes();
        assert_eq!(
            Reader::new(&negative_length).bytes(),
            Err(DecodeError::BadLength { declared: -2, remaining: 0 })
        );
        assert_eq!(
            Reader::new(&[0, 0, 0, 2, 9]).bytes(),
            Err(DecodeError::BadLength { declared: 2, remaining: 1 })
        );
    }

    #[test]
    fn count_is_limited_by_remaining_bytes() {
        let mut vector = Vec::new();
        vector.put_i32(1 << 30);
        vector.extend_from_slice(&[0; 400]);
        assert!(Reader::new(&vector).string_vector().is_err());
        assert!(Reader::new(&vector).acl_vector().is_err());
        assert_eq!(strings(&vector).count(), 0);
    }

    #[test]
    fn a_stat_round_trips() {
        let stat = Stat {
            czxid: 1,
            mzxid: -2,
            ctime: 3,
            version: 5,
            num_children: 9,
            pzxid: 10,
            ..Stat::default()
        };
        let mut out = Vec::new();
        stat.write(&mut out);
        assert_eq!(out.len(), 68);
        assert_eq!(Stat::read(&mut Reader::new(&out)), Ok(stat));
    }
}

//! The errors that can occur while a database file is read.

use std::io;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("reading {length} bytes at offset {offset} failed: {error}")]
    Read { offset: u64, length: usize, error: io::Error },
    #[error("this is not an etcd data file or snapshot: neither of two meta pages is valid ({0})")]
    NotEtcdFile(InvalidMeta),
    #[error("the file has {length} bytes, but needs {expected}: it is truncated; copy it again")]
    Truncated { length: u64, expected: u64 },
    #[error(
        "the file does not match the SHA-256 at its end: it is damaged; take another snapshot with \
         `etcdctl snapshot save`"
    )]
    ChecksumMismatch,
    #[error(
        "bucket {bucket}, page {page}: {reason}; the file is damaged: take another snapshot with \
         `etcdctl snapshot save`"
    )]
    Corrupt { bucket: String, page: u64, reason: Corruption },
    #[error("{0} is too long for quorate: delete it, compact etcd, and take another snapshot")]
    TooLong(String),
}

/// The reason why a meta page is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMeta {
    #[error("the file ends before its first pages do")]
    Missing,
    #[error("bbolt's magic number is missing")]
    Magic,
    #[error("its format is not version 2, the only one that is known")]
    Version,
    #[error("its checksum is wrong")]
    Checksum,
    #[error("its page size is invalid")]
    PageSize,
}

/// The ways in which a page of a bucket can be damaged.
#[derive(Debug, thiserror::Error)]
pub enum Corruption {
    #[error("it is shorter than its header")]
    ShortPage,
    #[error("its header has the wrong page number")]
    WrongPageId,
    #[error("it is of kind {0:#x}, where a branch or a leaf should be")]
    WrongPageKind(u16),
    #[error("its {0} overflow pages extend beyond the last page")]
    OverflowBeyondEnd(u64),
    #[error("it has no elements")]
    EmptyPage,
    #[error("it is a branch without elements")]
    EmptyBranch,
    #[error("its {count} elements take more than its {page_bytes} bytes")]
    TooManyElements { count: usize, page_bytes: usize },
    #[error("element {0} is malformed")]
    MalformedElement(usize),
    #[error("it refers to page {id} of {page_count}")]
    ChildOutOfRange { id: u64, page_count: u64 },
    #[error("it refers to page {0}, which is in use elsewhere")]
    ChildInUse(u64),
    #[error("its value is too short for a bucket")]
    ShortBucket,
    #[error("an inline bucket holds something other than values")]
    NestedInInlineBucket,
    #[error("key {} holds no bucket", .0.escape_ascii())]
    NotABucket(Vec<u8>),
    #[error("key {} is out of order", .0.escape_ascii())]
    KeyOutOfOrder(Vec<u8>),
    #[error("key {}: {}", .0.escape_ascii(), .1)]
    Record(Vec<u8>, InvalidRecord),
}

/// The reason why an entry of a bucket is not the expected record.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRecord {
    #[error("it holds a bucket")]
    Bucket,
    #[error("it is not a valid {0}")]
    Malformed(&'static str),
    #[error(transparent)]
    Protobuf(#[from] quorate_codecs::protobuf::DecodeError),
    #[error("its value is not a member: {0}")]
    Member(#[from] serde_json::Error),
}

//! Errors of opening or formatting a data directory.

use quorate_base::ports::{DiskFault, File};
use quorate_base::{Build, ClusterId, Index, NodeId};

use crate::snapshot::SnapshotFileError;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("{0}; check the device and the directory's permissions, then start again")]
    Disk(#[from] DiskFault),

    #[error(
        "the superblock (the file `super`) is missing: this directory was never formatted; pass \
         the directory that holds this node's data, or run `quorate format` to found a new \
         cluster. If the cluster exists, run `quorate format --join` and `quorate member add`. If \
         this member has lost its disk, run `quorate member remove` first"
    )]
    NotFormatted,

    #[error(
        "the superblock (the file `super`) is missing but {file} exists: part of the data \
         directory is lost; restore that file, or replace this member by a new one"
    )]
    SuperblockMissing { file: File },

    #[error(
        "the superblock is all zeros: formatting was interrupted; this node has never voted, so \
         empty the directory and run `quorate format` again, with the same flags"
    )]
    FormatInterrupted,

    #[error("{0}")]
    Snapshot(#[from] SnapshotFileError),

    #[error("{file} exists already; format only an empty directory, or pass another one")]
    Exists { file: File },

    #[error(
        "{file} at offset {offset} was not written by quorate; pass the directory that holds this \
         node's data"
    )]
    ForeignFile { file: File, offset: u64 },

    #[error(
        "{file} at offset {offset} belongs to cluster {found}, this is {expected}; pass the data \
         directory of this cluster"
    )]
    WrongCluster { file: File, offset: u64, found: ClusterId, expected: ClusterId },

    #[error(
        "{file} at offset {offset} belongs to node {found}, this is node {expected}; pass the data \
         directory of this node"
    )]
    WrongNode { file: File, offset: u64, found: NodeId, expected: NodeId },

    #[error(
        "{file} at offset {offset} has format {found}, written by {written_by}; this is \
         {current_build}, which reads format {supported}. Nothing was changed: start {written_by} \
         again, or a build that reads both"
    )]
    UnsupportedFormat {
        file: File,
        offset: u64,
        found: u16,
        supported: u16,
        written_by: Build,
        current_build: Build,
    },

    #[error(
        "this directory was last used by {written_by}, and this build opens only directories of \
         0.4.0 and later. Nothing was changed: upgrade all members to 0.4.1 first and take a \
         checkpoint with `quorate snapshot save`, or restore a backup"
    )]
    OldRelease { written_by: Build },

    #[error(
        "{file} is missing, and it held a part of the log; restore it, or replace this member by a \
         new one"
    )]
    Missing { file: File },

    #[error(
        "{file} ends at offset {actual}, but must have {expected} bytes; it was truncated: restore \
         it, or replace this member by a new one"
    )]
    Truncated { file: File, actual: u64, expected: u64 },

    #[error(
        "the superblock is damaged at offset {offset}: {reason}; this node's votes are lost: \
         replace this member by a new one"
    )]
    SuperblockDamaged { offset: u64, reason: &'static str },

    #[error(
        "the superblock is older than {file} at offset {offset}: an old copy was restored, or its \
         writes were lost; this node's votes are lost: replace this member by a new one"
    )]
    RolledBack { file: File, offset: u64 },

    #[error(
        "batch {index} is lost: {file} at offset {offset} is damaged and, with one voter, no other \
         copy exists; restore a backup"
    )]
    BatchLost { index: Index, file: File, offset: u64 },

    #[error(
        "the snapshot comes from a build that did not support restoring; save it again from a \
         newer build"
    )]
    OldSnapshot,

    #[error("the log's sizes are invalid: {0}; correct them and format again")]
    InvalidParams(&'static str),
}

impl OpenError {
    pub(crate) fn unsupported_format(
        file: File,
        offset: u64,
        found: u16,
        supported: u16,
        written_by: Build,
    ) -> Self {
        OpenError::UnsupportedFormat {
            file,
            offset,
            found,
            supported,
            written_by,
            current_build: Build::current(),
        }
    }
}

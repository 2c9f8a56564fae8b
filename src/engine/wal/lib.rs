//! The format of the log on disk, and its recovery. This crate does no I/O of its own: callers pass
//! in the `BlockingDisk`.
//!
//! Start with [`Batch`], the unit of the log. [`format()`] creates a data directory. [`open`]
//! recovers one and returns its [`Log`], which maps batches to positions in the segment files. The
//! [`superblock`] stores the promised epoch, the vote and the log's base. [`message`] defines the
//! requests and responses of the WAL stage, which performs the writes.

mod batch;
mod bytes;
mod classify;
mod disk_space;
mod error;
mod format;
mod frame;
pub mod layout;
mod log;
pub mod message;
pub mod pages;
mod record;
mod recover;
mod scan;
pub mod snapshot;
pub mod superblock;
#[cfg(any(test, feature = "testing"))]
pub mod test_disk;

pub use batch::{
    BATCH_HEADER_BYTES, BATCH_MAX, Batch, BatchBuilder, BatchError, BatchHeader, flag,
};
pub use classify::Truncation;
pub use disk_space::{DiskSpace, LimitTooSmall};
pub use error::OpenError;
pub use format::{format, format_at_base};
pub use frame::{Entry as FrameEntry, Frame, FrameError, Kind};
pub use layout::{BatchLocation, Params};
pub use log::{Log, PlacementError, Slot, SlotState, Write};
pub use record::Record;
pub use recover::{ExpectedOwner, OpenedWal, RecoveryPlan, RecoveryReport, examine, open};
pub use scan::FileScan;
pub use superblock::{COPIES, COPY_BYTES, Superblock};

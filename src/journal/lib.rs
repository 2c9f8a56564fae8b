//! The format of the log on disk, and its recovery. This crate does no I/O of its own: callers pass in the `Media`.
//!
//! Start with [`Batch`], the unit of the log. [`format()`] creates a data directory. [`open`] recovers one and returns its
//! [`Log`], which maps batches to positions in the segment files. The [`superblock`] stores the promised epoch, the vote and
//! the log's base. [`parcel`] defines the requests and responses of the store stage, which performs the writes.

mod batch;
mod error;
mod format;
mod frame;
pub mod layout;
mod log;
pub mod pages;
pub mod parcel;
mod recover;
mod room;
mod scan;
pub mod snapshot;
pub mod superblock;
pub mod test_disk;

pub use batch::{BATCH_HEAD, BATCH_MAX, Batch, BatchHead, Builder, Malformed, flag};
pub use error::OpenError;
pub use format::{format, format_behind, format_on};
pub use frame::{BadFrame, Entry as HeadCopy, Frame, Kind};
pub use layout::{Params, Place};
pub use log::{Log, NoPlace, Slot, SlotState, Write};
pub use recover::{Cut, Examined, Expect, Opened, Report, examine, open};
pub use room::{Room, TooSmall};
pub use scan::FileSeen;
pub use superblock::{COPIES, COPY, Super};

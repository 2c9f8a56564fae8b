//! The log on disk: batches, segments, the superblock, recovery. Does no I/O of its own: callers pass in the
//! `Media`.

mod batch;
mod error;
mod format;
mod frame;
pub mod layout;
mod log;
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

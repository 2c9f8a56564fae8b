//! The checkpoint stage keeps the state on disk. It writes and loads checkpoints, reads evicted
//! leaves, finds and repairs damage, and transfers checkpoints between members.
//! `quorate_tables::checkpoint` defines the format.
//!
//! Start with [`message`], then read [`CheckpointStage`]. The stage owns the page files, the root
//! files and the index of the newest checkpoint. It never touches the tables: it asks the apply
//! stage for a few short operations on leaves.
//!
//! | module | job |
//! |---|---|
//! | `checkpointer` | decides when a checkpoint is due, and writes it |
//! | `loader` | opens a checkpoint |
//! | `pager` | reads evicted leaves |
//! | `scrubber`, `repair` | find damage, and replace damaged leaves |
//! | `transfers` | sends and receives the changes between two checkpoints |
//! | `pages`, `reads`, `disk` | write and read the files |
//!
//! [`snapshot_files`], [`Conversion`] and [`load`] use blocking calls, at startup and in tools.

mod blocking_reads;
mod checkpointer;
mod config;
mod convert;
mod disk;
mod loader;
pub mod message;
mod pager;
mod pages;
mod reads;
mod repair;
pub mod salvage;
mod scrubber;
pub mod snapshot_files;
mod spill;
mod stage;
mod transfers;
pub mod volume;

pub use blocking_reads::read_blocking;
pub use config::{BackgroundTask, CheckpointConfig, CheckpointLimits};
pub use convert::{Conversion, ConvertError};
pub use loader::{LoadError, load};
pub use spill::DiskReservation;
pub use stage::{CheckpointChannels, CheckpointStage};

//! Continuous backup. An *archive* holds snapshots of one cluster, and the log between them. It
//! lives in a folder or an S3 bucket. This crate runs in the commands `quorate archive`, never in a
//! node.
//!
//! Start with [`Archive`], which names and reads the objects. [`archiver::run`] writes them.
//! [`Replay`] rebuilds the state at a [`Target`], and [`verify`] checks that it can.
//!
//! | object | content |
//! |---|---|
//! | `archive.json` | the ids of the archive and of its cluster, in plain text |
//! | `log/N` | a *segment*: the batches of about one second. The numbers have no holes |
//! | `snapshots/N-ID` | the *manifest* of a snapshot, after which the log continues in segment N |
//! | `parts/N-ID-K` | part K of that snapshot |
//!
//! No object is ever replaced. Each is created with a conditional write, so two archivers collide
//! at the next segment. A *run* is a part of the log without a gap. It can be restored from its
//! first snapshot on.

mod archive;
pub mod archiver;
mod envelope;
mod objects;
mod prefetch;
mod replay;
mod store;
mod verify;

pub use archive::{Archive, Catalog, Period};
pub use envelope::Key;
pub use objects::{Manifest, Position};
pub use replay::{Applied, Replay, Target, apply_batch};
pub use store::Location;
pub use verify::{Verified, verify};

//! Traces of the traffic between clients and ZooKeeper, etcd or Consul. This crate opens no sockets
//! and reads no clock. `loadgen/docs/traces.md` describes the design for users.
//!
//! **Recording.** A [`Tap`] parses the bytes of one connection into [`Request`]s and [`Response`]s.
//! The parsers pass each name and value through a [`Masker`], so these types never hold the
//! originals. A [`Recording`] collects them in the blocks of a [`file`].
//!
//! **Replay.** A [`Client`] encodes a recorded request for another server. [`Bindings`] translate
//! the recorded names, versions and ids into that server's. [`Dependencies`] tell which responses a
//! request must wait for.
//!
//! Each protocol has a module with its requests, and three below it: `observer` for the tap,
//! `client` for the replay, and `state` for the data that exists before and after.

mod bindings;
mod client;
pub mod consul;
mod dependencies;
pub mod etcd;
pub mod file;
pub mod fuzz;
mod mask;
mod record;
mod recording;
mod state;
mod tap;
#[cfg(test)]
mod tests;
pub mod zk;

pub use bindings::Bindings;
pub use client::{Client, Login, Received, Reply};
pub use dependencies::Dependencies;
pub use mask::{Masker, Names};
pub use record::{
    Access, AccessKind, Class, Event, Name, Outcome, Protocol, Record, Request, Response, Value,
};
pub use recording::Recording;
pub use state::{Caller, Claim, StartingState};
pub use tap::{Direction, Tap};

//! The server's runtime: its clock, sockets, files and threads. This crate knows no client protocol.
//!
//! Start with [`serve()`], which takes a [`config::Config`], opens the data directory and runs a node. [`run`] runs the
//! stages of one thread on an event loop. That loop uses io_uring or, where io_uring is forbidden, epoll and helper threads.
//! The feature `glommio` adds another runtime. All implement `quorate_base::ports` and behave alike. [`admin`] serves the
//! operator's HTTP API.

pub mod admin;
mod bell;
pub mod budget;
mod client_table;
mod clock;
pub mod config;
#[cfg(test)]
mod contract;
mod datagrams;
mod dir;
mod event_loop;
#[cfg(feature = "glommio")]
mod glommio;
mod guard;
mod import;
mod keep_out;
mod kernel;
mod keys;
mod late_writes;
mod link_watch;
mod media;
mod memory;
pub mod mover;
mod names;
mod probes;
mod question;
mod reload;
pub mod room;
mod round;
mod serve;
mod setup;
mod slow;
mod socket;
mod sources;
mod start;
mod threads;

use std::io;

pub use bell::Doorbell;
pub use clock::{now, wall_ms};
pub use dir::{Dir, DirError};
pub use import::import;
pub use kernel::extras as ring_extras;
pub use media::Files;
pub use memory::{heed, touch_ahead, tuning, use_huge_pages};
pub use probes::start as probe;
pub use question::{Whom, ask};
use quorate_pipeline::station::Station;
pub use reload::Reloader;
pub use serve::{Reread, draw_cluster, format, format_over, owner, random, serve, serve_with};
pub use setup::Setup;
pub use start::{StartError, door_name, files_wanted, locked_bytes, probe_ring, secrets};
pub use threads::{Threads, block_signals};

use crate::config::Runtime;

/// Runs a station on this thread until it is done, and returns it.
pub fn run<S: Station>(runtime: Runtime, setup: Setup, station: S) -> io::Result<S> {
    match runtime {
        Runtime::Ring => event_loop::run(kernel::Ring::open, setup, station),
        Runtime::Poll => event_loop::run(kernel::Poll::open, setup, station),
        #[cfg(feature = "glommio")]
        Runtime::Glommio => glommio::run(setup, station),
        #[cfg(not(feature = "glommio"))]
        Runtime::Glommio => Err(io::Error::other(crate::config::NO_GLOMMIO)),
    }
}

//! The real world: the server's only clock, sockets, files, rings and threads.
//!
//! Both runtimes implement the contract `ports`: `event_loop`, which runs on io_uring or, where that is forbidden, on epoll and
//! threads; and `glommio`. Stations behave the same on each. This module knows no protocol.

pub mod admin;
mod bell;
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
pub use question::{Whom, ask};
use quorate_pipeline::station::Station;
pub use serve::{Reread, draw_cluster, format, format_over, owner, random, serve};
pub use setup::Setup;
pub use start::{StartError, door_name, files_wanted, locked_bytes, probe_ring, secrets};
pub use threads::Threads;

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

//! The runtime of a node: its clock, sockets, files, threads and allocator.
//!
//! Start with [`run`], which runs the stages of one thread on an event loop. That loop uses
//! io_uring or, where io_uring is forbidden, epoll and helper threads. The feature `glommio` adds
//! another runtime. All runtimes implement `quorate_base::ports` and behave alike.

pub mod balancer;
mod blocking_disk;
pub mod budget;
mod client_table;
pub mod clock;
#[cfg(test)]
mod contract;
mod datagrams;
mod deadlines;
pub mod descriptors;
pub mod dir;
pub mod entropy;
mod event_loop;
mod exit;
mod file_worker;
mod fill;
#[cfg(feature = "glommio")]
mod glommio;
mod kernel;
pub mod key_ring;
mod kind;
mod late_writes;
mod link_monitor;
pub mod loop_threads;
pub mod memory;
mod round;
mod setup;
mod socket;
pub mod thread_quota;
pub mod threads;
mod tls_layer;
mod waker;
pub mod worker_threads;

use std::io;

pub use blocking_disk::FileDisk;
pub use clock::{now, wall_ms};
pub use dir::usage::TEMP_FILE_BYTES;
pub use dir::{DataDir, DirError, probe_direct_flag};
pub use entropy::{random, random_bytes};
pub use exit::{ExitStatus, LoopError, LoopFailure};
pub use kernel::{
    footprint as ring_footprint, optional_features as ring_features, probe as probe_ring,
};
pub use kind::{HAS_GLOMMIO, NO_GLOMMIO, Runtime};
pub use memory::{check_heap_growth, start_prefault_thread, tunables_env, use_huge_pages};
use quorate_pipeline::stage_group::StageGroup;
pub use setup::LoopSetup;
pub use socket::{bind_udp_for, connect_any, listen_unix, new_tcp};
pub use threads::{block_signals, pin_to_cpu, spawn, unpin};
pub use waker::LoopWaker;

/// Runs a stage group on this thread until it finishes, and returns the group.
pub fn run<S: StageGroup>(runtime: Runtime, setup: LoopSetup, stage_group: S) -> io::Result<S> {
    match runtime {
        Runtime::IoUring => event_loop::run(kernel::Ring::open, setup, stage_group),
        Runtime::Epoll => event_loop::run(kernel::Epoll::open, setup, stage_group),
        #[cfg(feature = "glommio")]
        Runtime::Glommio => glommio::run(setup, stage_group),
        #[cfg(not(feature = "glommio"))]
        Runtime::Glommio => Err(io::Error::other(NO_GLOMMIO)),
    }
}

//! The server's runtime: its clock, sockets, files and threads. This crate is independent of the
//! client protocols.
//!
//! Start with [`serve()`], which takes a [`config::Config`], opens the data directory and runs a
//! node. [`run`] runs the stages of one thread on an event loop. That loop uses io_uring or, where
//! io_uring is forbidden, epoll and helper threads. The feature `glommio` adds another runtime. All
//! runtimes implement `quorate_base::ports` and behave alike. [`admin`] serves the operator's HTTP
//! API. A [`Registry`] holds the protocols, and the hooks that add their threads and admin routes.

pub mod admin;
mod balancer;
mod blocker_files;
mod blocking_disk;
pub mod budget;
mod client_table;
mod clock;
pub mod config;
#[cfg(test)]
mod contract;
mod datagrams;
mod deadlines;
pub mod descriptors;
mod dir;
pub mod disk_space;
mod entropy;
mod event_loop;
mod exit;
mod file_worker;
mod fill;
#[cfg(feature = "glommio")]
mod glommio;
mod import;
mod kernel;
mod key_ring;
mod late_writes;
mod link_monitor;
mod loop_threads;
mod memory;
mod metric_sources;
mod peer_query;
mod registry;
mod reload;
mod resolver;
mod round;
mod serve;
mod setup;
mod socket;
mod start;
mod start_error;
pub mod thread_quota;
mod threads;
mod tls_layer;
mod topology;
mod waker;
mod worker_threads;

use std::io;

pub use blocking_disk::FileDisk;
pub use clock::{now, wall_ms};
pub use dir::usage::TEMP_FILE_BYTES;
pub use dir::{DataDir, DirError, probe_direct_flag};
pub use entropy::{random, random_bytes};
pub use exit::{ExitStatus, LoopError, ServeError};
pub use import::{format_from_snapshot, import};
pub use kernel::optional_features as ring_features;
pub use memory::{check_heap_growth, start_prefault_thread, tunables_env, use_huge_pages};
pub use peer_query::{QueryTarget, query_peer};
use quorate_pipeline::stage_group::StageGroup;
pub use registry::{HelperThread, NodeSetup, Registry, SetupHook};
pub use reload::Reloader;
pub use serve::{data_dir_owner, format, random_cluster_id, serve};
pub use setup::LoopSetup;
pub use socket::{bind_udp_for, connect_any, new_tcp};
pub use start::{limit_edges, load_secrets, locked_bytes, probe_ring, recommended_file_limit};
pub use start_error::StartError;
pub use threads::{block_signals, pin_to_cpu, spawn, unpin};
pub use topology::detect_topology;
pub use waker::LoopWaker;

use crate::config::Runtime;

/// Runs a stage group on this thread until it finishes, and returns the group.
pub fn run<S: StageGroup>(runtime: Runtime, setup: LoopSetup, stage_group: S) -> io::Result<S> {
    match runtime {
        Runtime::IoUring => event_loop::run(kernel::Ring::open, setup, stage_group),
        Runtime::Epoll => event_loop::run(kernel::Epoll::open, setup, stage_group),
        #[cfg(feature = "glommio")]
        Runtime::Glommio => glommio::run(setup, stage_group),
        #[cfg(not(feature = "glommio"))]
        Runtime::Glommio => Err(io::Error::other(crate::config::NO_GLOMMIO)),
    }
}

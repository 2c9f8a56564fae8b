//! A running node: its configuration, its startup and its admin port. No request of a client passes
//! through this crate.
//!
//! Start with [`serve()`], which takes a [`config::Config`], opens the data directory, and starts
//! the stages on the event loops of `quorate_runtime`. [`admin`] serves the operator's HTTP API. A
//! [`Registry`] holds the protocols, and the hooks that add their threads and admin routes.

pub mod admin;
mod blocker_files;
pub mod config;
pub mod disk_space;
mod exit;
mod import;
mod key_files;
mod metric_sources;
mod peer_query;
mod registry;
mod reload;
mod resolver;
mod serve;
mod start;
mod start_error;
mod topology;

pub use exit::ServeError;
pub use import::{check_can_format, format_from_chunks, format_from_snapshot, import};
pub use peer_query::{QueryTarget, query_peer};
pub use registry::{HelperThread, NodeSetup, Registry, SetupHook};
pub use reload::Reloader;
pub use serve::{data_dir_owner, format, random_cluster_id, serve};
pub use start::{limit_edges, load_secrets, locked_bytes, probe_ring, recommended_file_limit};
pub use start_error::StartError;
pub use topology::detect_topology;

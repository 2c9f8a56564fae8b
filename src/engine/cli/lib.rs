//! The command line of a replicated server. This crate knows no protocol.
//!
//! A program is an [`App`] with a list of [`Plugin`]s. The app has the commands that run and
//! operate a cluster, such as `serve`, `dev`, `status` and `snapshot`. Each plug-in adds a
//! protocol, and the commands that belong to it.
//!
//! The public modules hold what the commands of plug-ins share with those of the engine.

mod app;
pub mod archive;
pub mod config_file;
mod dev;
pub mod discovery;
mod doctor;
pub mod error;
mod format;
mod http;
pub mod http_client;
pub mod import;
mod inspect;
mod lost;
mod manual;
mod member;
pub mod nodes;
pub mod output;
mod plugin;
pub mod private_file;
pub mod serve;
mod signals;
pub mod snapshot;
mod snapshot_chunks;
pub mod state_machine;
mod status;
mod table;
mod top;
mod trace;
mod transfer;
mod weight;

pub use app::App;
pub use plugin::{CommandKind, Commands, HelperProgram, Plugin};
pub use quorate_runtime::budget::CountingAllocator;
pub use quorate_server::Registry;

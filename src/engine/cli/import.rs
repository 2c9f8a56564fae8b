//! Creates the data directory of a new cluster from another system's data.

use anyhow::Result;
use quorate_api::Machine;
use quorate_base::Index;
use quorate_server::config::Config;

use crate::config_file;
use crate::snapshot_chunks::SnapshotChunks;

/// Creates the data directory with `machine` as its initial state. Returns the message for the
/// user.
pub fn create_data_dir(config: &Config, mut machine: Machine) -> Result<String> {
    let encoder = machine.freeze(Index(1));
    drop(machine);
    let cluster = quorate_server::import(config, SnapshotChunks(encoder))?;
    Ok(config_file::ready_message(config, cluster))
}

//! Creates the data directory of a new node from imported state.

use std::sync::Arc;

use quorate_base::{Block, ClusterId};
use quorate_journal as journal;

use super::serve::{bootstrap_values, journal_error};
use crate::config::Config;
use crate::start::StartError;
use crate::{DataDir, FileDisk, blocker_files, disk_space};

/// Formats the data directory and returns the cluster id. `chunks` hold the cluster's first snapshot, at index 1.
pub fn import(config: &Config, chunks: impl Iterator<Item = Block>) -> Result<ClusterId, StartError> {
    let mut disk = FileDisk::new(Arc::new(DataDir::open(&config.data_dir)?));
    let (cluster, member_id, members, boot) = bootstrap_values(config, false);
    let params = disk_space::for_new_directory(config)?.params();
    let result = journal::format_from_snapshot(&mut disk, cluster, member_id, members, boot, &params, chunks);
    result.map_err(|error| journal_error(config, error))?;
    blocker_files::create(&config.data_dir);
    Ok(cluster)
}

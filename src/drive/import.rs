//! Makes the data directory of a new node whose state is imported.

use std::sync::Arc;

use quorate_base::{Block, ClusterId};
use quorate_journal as journal;

use super::serve::{founding, journal_error};
use crate::config::Config;
use crate::start::StartError;
use crate::{Dir, Files, keep_out, room};

/// `chunks` hold the cluster's first snapshot, at index 1.
pub fn import(config: &Config, chunks: impl Iterator<Item = Block>) -> Result<ClusterId, StartError> {
    let mut media = Files::new(Arc::new(Dir::open(&config.data)?));
    let (cluster, me, members, boot) = founding(config, false);
    let params = room::of_new(config)?.params();
    let made = journal::format_behind(&mut media, cluster, me, members, boot, &params, chunks);
    made.map_err(|why| journal_error(config, why))?;
    keep_out::make(&config.data);
    Ok(cluster)
}

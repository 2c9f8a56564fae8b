//! Opens a checkpoint from the page files, at startup or after receiving a peer's delta.

use std::sync::Arc;

use quorate_base::ports::{DiskFault, File};
use quorate_journal::message::{Base, StoreIn};
use quorate_journal::pages::Root;
use quorate_realms::InconsistentState;
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{
    CheckpointIndex, CheckpointOpener, CorruptionError, LeafMode, LeafReader, OpenedCheckpoint, ReadTask,
};
use quorate_state::snapshot::LoadedPart;

use super::RequestIds;
use super::reads::{ReadScheduler, read_blocking};

/// A state that was opened from a checkpoint.
pub struct LoadedCheckpoint {
    pub machine: Machine,
    pub checkpoint_index: CheckpointIndex,
    pub root: Arc<Root>,
}

pub struct CheckpointLoader {
    pub base: Base,
    reads: ReadScheduler,
    opener: CheckpointOpener,
    leaf_reader: Option<Arc<dyn LeafReader>>,
}

/// Why a checkpoint cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Damaged(#[from] CorruptionError),
    #[error(transparent)]
    Inconsistent(#[from] InconsistentState),
}

impl CheckpointLoader {
    /// Starts opening the checkpoint `root`. If `leaf_reader` is `None`, leaves cannot be read later, so `leaf_mode` must be
    /// `Load`.
    pub fn new(
        base: Base,
        root: Arc<Root>,
        leaf_mode: LeafMode,
        leaf_reader: Option<Arc<dyn LeafReader>>,
    ) -> Result<CheckpointLoader, LoadError> {
        let extents = root.extents.iter().map(|extent| extent.number);
        let opener = CheckpointOpener::new(&root.manifest, root.extent_bytes, extents, leaf_mode)?;
        Ok(CheckpointLoader { base, opener, reads: ReadScheduler::new(root), leaf_reader })
    }

    /// The next read to start, if any.
    pub fn next_read(&mut self, request_ids: &mut RequestIds) -> Option<StoreIn> {
        self.reads.next_read(&mut self.opener, request_ids)
    }

    pub fn on_read(&mut self, request_id: u64, bytes: &[u8]) -> Result<(), LoadError> {
        Ok(self.reads.on_read(&mut self.opener, request_id, bytes)?)
    }

    /// Runs one step of building the tables. Returns false if there was nothing to do.
    pub fn step(&mut self) -> Result<bool, LoadError> {
        let has_work = self.opener.has_work();
        if has_work {
            self.opener.step()?;
        }
        Ok(has_work)
    }

    pub fn is_ready(&self) -> bool {
        self.opener.is_ready()
    }

    pub fn finish(self) -> Result<LoadedCheckpoint, LoadError> {
        let OpenedCheckpoint { mut parts, checkpoint: checkpoint_index } = self.opener.finish()?;
        // Attach the leaf reader before `install`, because a realm may read records while it rebuilds its indexes.
        for (realm, table_number, part) in &mut parts {
            if let (LoadedPart::Table(table), Some(leaf_reader)) = (part, &self.leaf_reader)
                && checkpoint_index.paged_tables().any(|id| id == [*realm, *table_number])
            {
                table.attach([*realm, *table_number], leaf_reader.clone());
            }
        }
        let mut machine = Machine::new();
        machine.install(parts)?;
        Ok(LoadedCheckpoint { machine, checkpoint_index, root: self.reads.root })
    }
}

/// Reads and verifies the whole checkpoint with blocking calls. Tools and tests use this function.
pub fn load(
    base: Base,
    root: &Root,
    mut read: impl FnMut(File, u64, &mut [u8]) -> Result<(), DiskFault>,
) -> Result<Machine, LoadError> {
    let mut loader = CheckpointLoader::new(base, Arc::new(root.clone()), LeafMode::Load, None)?;
    loop {
        while let Some(request) = loader.opener.next_read() {
            let mut try_read =
                || loader.opener.on_read(&request, &read_blocking(root, request.offset, request.len, &mut read));
            try_read().or_else(|_| try_read())?;
        }
        if !loader.step()? {
            return Ok(loader.finish()?.machine);
        }
    }
}

//! Opens a checkpoint from the page files, at startup or after receiving a peer's delta.

use std::sync::Arc;
use std::sync::mpsc::{self, TryRecvError};

use quorate_api::{InconsistentState, Machine, Realms};
use quorate_base::Nanos;
use quorate_base::ports::{DiskFault, File};
use quorate_tables::checkpoint::{
    CheckpointIndex, CheckpointOpener, CorruptionError, LeafMode, LeafReader, OpenedCheckpoint,
    ReadRequest, ReadTask,
};
use quorate_tables::snapshot::LoadedPart;
use quorate_wal::message::Base;
use quorate_wal::pages::Root;

use crate::CheckpointConfig;
use crate::blocking_reads::read_blocking;
use crate::message::{LoadKind, LoadedState};
use crate::reads::ReadScheduler;
use crate::stage::Context;

/// How often the stage looks whether the realms have rebuilt their indexes.
const BUILD_POLL_INTERVAL: Nanos = Nanos(1_000_000);

type BuildResult = Result<(LoadedState, CheckpointIndex), LoadError>;

pub struct LoadedCheckpoint {
    pub state: LoadedState,
    pub index: CheckpointIndex,
    pub root: Arc<Root>,
}

/// A request to replace the state with a checkpoint.
pub struct Load {
    pub base: Base,
    pub kind: LoadKind,
    /// Whether the apply stage has stopped serving, so that the load may begin.
    pub is_paused: bool,
    pub has_dropped_state: bool,
    reads: ReadScheduler,
    opener: Option<Box<CheckpointOpener>>,
    read_error: Option<CorruptionError>,
    /// Receives the state from the thread that builds it, after the opener has finished.
    build: Option<mpsc::Receiver<BuildResult>>,
}

/// Why a checkpoint cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Damaged(#[from] CorruptionError),
    #[error(transparent)]
    Inconsistent(#[from] InconsistentState),
}

impl Load {
    pub fn new(base: Base, root: Arc<Root>, kind: LoadKind) -> Load {
        let reads = ReadScheduler::new(root);
        Load {
            base,
            kind,
            is_paused: false,
            has_dropped_state: false,
            reads,
            opener: None,
            read_error: None,
            build: None,
        }
    }

    pub fn on_read(&mut self, cx: &mut Context, read_id: u64, bytes: &[u8]) {
        if let Some(opener) = self.opener.as_deref_mut().filter(|_| self.read_error.is_none()) {
            if self.kind == LoadKind::LastResort && opener.lost_offsets != cx.reads.lost_offsets {
                opener.lost_offsets.clone_from(&cx.reads.lost_offsets);
            }
            self.read_error = self.reads.on_read(opener, &mut cx.reads, read_id, bytes).err();
        }
    }

    /// The time of the next step, unless a read completes earlier.
    pub fn deadline(&self, now: Nanos) -> Nanos {
        match &self.opener {
            Some(opener) if opener.has_work() => now,
            Some(_) => Nanos::MAX,
            None => now.plus(BUILD_POLL_INTERVAL),
        }
    }

    /// Runs one step of the load. Returns the checkpoint once it is complete.
    pub fn step(&mut self, cx: &mut Context) -> Result<Option<LoadedCheckpoint>, LoadError> {
        if self.build.is_none() {
            self.step_opener(cx)?;
        }

        let Some(build) = &self.build else { return Ok(None) };
        let (state, index) = match build.try_recv() {
            Ok(result) => result?,
            Err(TryRecvError::Empty) => return Ok(None),
            Err(TryRecvError::Disconnected) => {
                panic!("the thread that builds the state has failed")
            }
        };
        Ok(Some(LoadedCheckpoint { state, index, root: self.reads.root.clone() }))
    }

    /// Runs one step of building the tables.
    fn step_opener(&mut self, cx: &mut Context) -> Result<(), LoadError> {
        if let Some(error) = self.read_error.take() {
            return Err(error.into());
        }

        let mut opener = match self.opener.take() {
            Some(opener) => opener,
            None => self.begin(&cx.config)?,
        };
        if opener.has_work() {
            opener.step()?;
        }

        self.reads.start_reads(&mut *opener, &mut cx.reads);
        if opener.is_ready() {
            self.start_build(&cx.config, opener);
        } else {
            self.opener = Some(opener);
        }
        Ok(())
    }

    /// The realms rebuild their indexes in one call, which can take seconds. It runs on another
    /// thread, so that the stages of this event loop keep replicating the log.
    fn start_build(&mut self, config: &CheckpointConfig, opener: Box<CheckpointOpener>) {
        let (sender, receiver) = mpsc::channel();
        self.build = Some(receiver);

        let realms = config.realms.clone();
        let base = self.base;
        let leaf_reader = config.leaf_reader(&self.reads.root);
        (config.limits.spawn)(Box::new(move || {
            // The node may have stopped in the meantime.
            let _ = sender.send(build_state(&realms, base, *opener, leaf_reader));
        }));
    }

    fn begin(&mut self, config: &CheckpointConfig) -> Result<Box<CheckpointOpener>, LoadError> {
        let leaf_mode = self.leaf_mode(config);
        // A full check follows a failed repair. It first looks for a checkpoint that needs none.
        self.reads.repairs = leaf_mode != LeafMode::Verify || self.kind == LoadKind::LastResort;

        let mut opener = Box::new(open(&self.reads.root, leaf_mode)?);
        opener.history_bytes_max = config.reader.as_ref().map(|_| config.limits.memory_budget / 4);
        Ok(opener)
    }

    fn leaf_mode(&self, config: &CheckpointConfig) -> LeafMode {
        let is_large = self.reads.root.total_bytes()
            > config.limits.large_state_bytes.min(config.limits.memory_budget / 2);
        match &config.reader {
            Some(_) if self.kind == LoadKind::LastResort => LeafMode::Verify,
            Some(reader) if self.kind == LoadKind::Local && reader.needs_full_check() => {
                LeafMode::Verify
            }
            Some(_) if is_large => LeafMode::Lazy,
            _ => LeafMode::Load,
        }
    }
}

pub(crate) fn open(root: &Root, leaf_mode: LeafMode) -> Result<CheckpointOpener, CorruptionError> {
    CheckpointOpener::new(
        &root.manifest,
        root.extent_bytes,
        root.extents.iter().map(|extent| extent.number),
        leaf_mode,
    )
}

pub(crate) fn build_state(
    realms: &Realms,
    base: Base,
    opener: CheckpointOpener,
    leaf_reader: Option<Arc<dyn LeafReader>>,
) -> BuildResult {
    let OpenedCheckpoint { mut parts, checkpoint, saved_tables } = opener.finish()?;

    // Attach the leaf reader before `install`, because a realm may read records while it rebuilds
    // its indexes.
    for (realm, table_number, part) in &mut parts {
        let Some(leaf_reader) = leaf_reader.clone() else { break };
        let id = [*realm, *table_number];
        match part {
            LoadedPart::Table(table) if checkpoint.paged_tables().any(|other| other == id) => {
                table.attach(id, leaf_reader)
            }
            LoadedPart::Table(_) => {}
            LoadedPart::History(history) => history.attach(checkpoint.saved_blocks(leaf_reader)),
        }
    }
    let mut machine = Machine::new(realms);
    machine.install(parts)?;
    Ok((LoadedState { base, machine, saved_tables }, checkpoint))
}

/// Reads and verifies the whole checkpoint with blocking calls. Tools and tests use this function.
pub fn load(
    realms: &Realms,
    base: Base,
    root: &Root,
    mut read: impl FnMut(File, u64, &mut [u8]) -> Result<(), DiskFault>,
) -> Result<Machine, LoadError> {
    let mut opener = open(root, LeafMode::Load)?;
    loop {
        while let Some(request) = opener.next_read() {
            let mut try_read = |request: ReadRequest| {
                let bytes = read_blocking(root, request.offset, request.len, &mut read);
                opener.on_read(&request, &bytes)
            };
            try_read(request)
                .or_else(|_| try_read(request))
                .or_else(|error| try_read(request.second_copy().ok_or(error)?))?;
        }

        if !opener.has_work() {
            let (state, _) = build_state(realms, base, opener, None)?;
            return Ok(state.machine);
        }
        opener.step()?;
    }
}

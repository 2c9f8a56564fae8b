//! The reasons why a node stops, and the exit status for each. `docs/operations.md` lists the
//! statuses.

use quorate_runtime::{DirError, ExitStatus, LoopError, LoopFailure};
use quorate_wal::OpenError;
use quorate_wal::snapshot::SnapshotFileError;

use crate::start_error::StartError;

/// The exit status of a node that has failed. A service manager should restart the node only after
/// `Failure`.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Loop(#[from] LoopFailure),
    #[error(
        "this node has been removed from the cluster; to add it again, format a new data directory \
         with --join"
    )]
    Removed,
}

/// The reason why an event loop ended without a stop signal.
impl ServeError {
    pub fn exit_status(&self) -> ExitStatus {
        match self {
            ServeError::Start(error) => error.exit_status(),
            ServeError::Loop(LoopFailure {
                error: LoopError::Halted { is_data_damaged: true, .. },
                ..
            }) => ExitStatus::DamagedData,
            ServeError::Loop(_) => ExitStatus::Failure,
            ServeError::Removed => ExitStatus::Removed,
        }
    }
}

impl StartError {
    pub fn exit_status(&self) -> ExitStatus {
        match self {
            StartError::Config(_)
            | StartError::Tls(_)
            | StartError::Secret { .. }
            | StartError::DiskTooSmall { .. } => ExitStatus::InvalidConfig,
            StartError::Dir(DirError::InvalidKey { .. }) => ExitStatus::DamagedData,
            StartError::Wal { error, .. } => wal_exit_status(error),
            _ => ExitStatus::Failure,
        }
    }
}

fn wal_exit_status(error: &OpenError) -> ExitStatus {
    match error {
        OpenError::Disk(_) | OpenError::Snapshot(SnapshotFileError::Disk(_)) => ExitStatus::Failure,

        // The data may be intact, but this node or this release must not use it.
        OpenError::NotFormatted
        | OpenError::Exists { .. }
        | OpenError::WrongCluster { .. }
        | OpenError::WrongNode { .. }
        | OpenError::UnsupportedFormat { .. }
        | OpenError::Snapshot(SnapshotFileError::UnsupportedVersion { .. })
        | OpenError::OldSnapshot
        | OpenError::OldRelease { .. }
        | OpenError::InvalidParams(_) => ExitStatus::InvalidConfig,

        OpenError::SuperblockMissing { .. }
        | OpenError::FormatInterrupted
        | OpenError::Snapshot(_)
        | OpenError::ForeignFile { .. }
        | OpenError::Missing { .. }
        | OpenError::Truncated { .. }
        | OpenError::SuperblockDamaged { .. }
        | OpenError::RolledBack { .. }
        | OpenError::BatchLost { .. } => ExitStatus::DamagedData,
    }
}

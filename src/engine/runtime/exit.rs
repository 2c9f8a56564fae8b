//! Why an event loop stops, and the exit statuses that `docs/operations.md` lists.

use std::io;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitStatus {
    /// A failure that may be temporary, such as a port in use or an I/O error.
    Failure = 1,
    /// The configuration is invalid, or does not match the data directory. An invalid command line
    /// has the same status.
    InvalidConfig = 2,
    /// The data directory is damaged, and the node cannot repair it.
    DamagedData = 3,
    /// The node has been removed from the cluster.
    Removed = 4,
}

/// The reason why [`serve`](crate::serve()) returned without a stop signal.
#[derive(Debug, thiserror::Error)]
#[error("loop {name}: {error}")]
pub struct LoopFailure {
    pub name: String,
    pub error: LoopError,
}

#[derive(Debug, thiserror::Error)]
pub enum LoopError {
    #[error("its I/O runtime failed: {0}")]
    Io(io::Error),
    #[error("its thread panicked")]
    Panicked,
    /// The `order` stage has halted the node.
    #[error("{reason}")]
    Halted { reason: String, is_data_damaged: bool },
}

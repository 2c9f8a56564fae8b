//! The reasons why a run fails.

use anyhow::anyhow;
use serde::{Deserialize, Serialize};

use crate::types::{Exit, Failure};

#[derive(Debug, Serialize, Deserialize)]
pub enum RunError {
    Connect(String),
    Prepare(String),
    /// A failure on this machine, for example of a file or of epoll.
    Local(String),
}

impl RunError {
    pub fn local(error: anyhow::Error) -> RunError {
        RunError::Local(format!("{error:#}"))
    }

    pub fn into_message(self) -> String {
        match self {
            RunError::Connect(message) | RunError::Prepare(message) | RunError::Local(message) => message,
        }
    }
}

impl From<RunError> for Failure {
    fn from(error: RunError) -> Failure {
        match error {
            RunError::Connect(message) | RunError::Prepare(message) => {
                Failure { exit: Exit::CannotConnect, error: anyhow!(message) }
            }
            RunError::Local(message) => Failure { exit: Exit::Partial, error: anyhow!(message) },
        }
    }
}

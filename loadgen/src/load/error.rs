//! The reasons why a run fails.

use serde::{Deserialize, Serialize};

use crate::types::{Exit, Failure};

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum RunError {
    #[error("{0}")]
    Connect(String),
    /// A failure to create the keys, sessions or watches that the run needs.
    #[error("{0}")]
    Prepare(String),
    /// A failure on this machine, for example of a file or of epoll.
    #[error("{0}")]
    Local(String),
}

impl RunError {
    pub fn local(error: anyhow::Error) -> RunError {
        RunError::Local(format!("{error:#}"))
    }

    pub fn on_host(mut self, host: &str) -> RunError {
        let (RunError::Connect(text) | RunError::Prepare(text) | RunError::Local(text)) = &mut self;
        *text = format!("the worker on {host}: {text}");
        self
    }

    pub fn epoll(error: std::io::Error) -> RunError {
        RunError::Local(format!("epoll: {error}"))
    }
}

impl From<RunError> for Failure {
    fn from(error: RunError) -> Failure {
        let exit =
            if matches!(error, RunError::Local(_)) { Exit::Partial } else { Exit::CannotConnect };
        Failure { exit, error: error.into() }
    }
}

//! Error messages of the commands. A message is a single line that states what failed, where, and
//! how to fix it.

use std::fmt::Display;
use std::process::ExitCode;

use anyhow::{Error, Result, anyhow};

pub trait Hint<T> {
    /// Appends advice to the error's message. This complements `anyhow::Context::context`, which
    /// prepends text.
    fn hint(self, advice: impl Display) -> Result<T>;
}

impl<T, E: Into<Error>> Hint<T> for Result<T, E> {
    fn hint(self, advice: impl Display) -> Result<T> {
        self.map_err(|error| anyhow!("{}; {advice}", message(error.into())))
    }
}

/// An error with which the process exits with another status than 1.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
struct WithStatus {
    status: u8,
    error: Error,
}

/// Sets the exit status of the process, if a command returns this error unchanged.
pub fn with_status(error: Error, status: u8) -> Error {
    WithStatus { status, error }.into()
}

/// Undoes `with_status`. Any other error has the status 1.
pub(crate) fn split_status(error: Error) -> (ExitCode, Error) {
    match error.downcast() {
        Ok(WithStatus { status, error }) => (status.into(), error),
        Err(error) => (ExitCode::FAILURE, error),
    }
}

/// Formats an error with its causes, as `{:#}` does, but omits a cause if the enclosing error
/// already quotes it.
pub fn message(error: Error) -> String {
    let mut text = error.to_string();
    for (outer, cause) in error.chain().zip(error.chain().skip(1)) {
        let cause = cause.to_string();
        if !outer.to_string().contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn a_message_names_each_cause_once() {
        let result = Err::<(), _>(anyhow!("no space"))
            .context("write failed: no space")
            .context("cannot format d");
        let error = result.hint("check --data").unwrap_err();
        assert_eq!(message(error), "cannot format d: write failed: no space; check --data");
    }
}

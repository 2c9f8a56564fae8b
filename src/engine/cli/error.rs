//! Error messages of the commands. A message is a single line that states what failed, where, and
//! how to fix it.

use std::fmt::Display;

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

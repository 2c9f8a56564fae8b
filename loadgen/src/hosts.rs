//! Runs programs on this machine and on others, over plain `ssh`.
//!
//! Each host runs a `loadgen agent` for as long as the command lasts. The agent starts servers and
//! reads their resource usage. When its input ends, the agent kills the servers, and its shell
//! removes their files.

pub mod agent;
pub mod env;
mod host;
pub mod inventory;
pub mod link;
mod process;
pub mod procfs;

pub use host::{Host, SshArgs};
pub use process::{Process, Sample, Script};

/// Calls `task` for all items at once, so that the round trips to the hosts overlap.
pub fn in_parallel<T: Sync, R: Send>(items: &[T], task: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.iter().map(|item| scope.spawn(|| task(item))));
        threads.into_iter().map(|thread| thread.join().expect("the task does not panic")).collect()
    })
}

/// Quotes a word for `sh`.
pub fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

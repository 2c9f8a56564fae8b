//! Helpers for running scripts and programs.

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

/// Gives this thread a real-time priority.
pub fn raise_priority(priority: u8) -> Result<(), String> {
    let args = [priority.to_string(), rustix::thread::gettid().as_raw_nonzero().to_string()];
    let output = std::process::Command::new("chrt").args(["--fifo", "--pid"]).args(args).output();
    let output = output.map_err(|error| format!("cannot run chrt: {error}"))?;

    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().into())
    }
}

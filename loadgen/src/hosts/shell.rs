//! Helpers for running scripts on several hosts.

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

//! Reads objects ahead of their use, which hides the latency of a bucket.

use std::collections::VecDeque;
use std::thread::JoinHandle;

/// The number of objects that are read at once.
pub const DEPTH: usize = 8;

/// Runs each task on a thread of its own, and yields the results in order.
pub fn in_order<T: Send + 'static>(
    mut tasks: impl Iterator<Item = impl FnOnce() -> T + Send + 'static>,
) -> impl Iterator<Item = T> {
    let mut running: VecDeque<JoinHandle<T>> = VecDeque::new();
    std::iter::from_fn(move || {
        let free_slots = DEPTH - running.len();
        running.extend(tasks.by_ref().take(free_slots).map(std::thread::spawn));
        Some(running.pop_front()?.join().expect("a task does not panic"))
    })
}

//! Shared by the black-box tests: a cluster of real processes, and writers that record what was acknowledged.

pub mod cluster;
pub mod delay_proxy;
pub mod digests;
pub mod lan;
pub mod pki;
pub mod ports;
pub mod seccomp;
pub mod slow_disk;
pub mod small_disk;
pub mod writers;
pub mod zk_client;

use std::time::{Duration, Instant};

/// Calls `poll` until it returns `Some`. Returns `None` after `timeout`.
pub fn poll_until<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        if let Some(value) = poll() {
            return Some(value);
        }
        if start.elapsed() >= timeout {
            return None;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Reads a number from an environment variable, or returns `default` if the variable is not set.
pub fn env_or(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}

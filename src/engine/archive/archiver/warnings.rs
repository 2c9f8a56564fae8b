//! Logs a recurring error once a minute.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// When each recent message was logged.
#[derive(Default)]
pub struct Warnings(BTreeMap<String, Instant>);

impl Warnings {
    pub fn log(&mut self, message: String) {
        self.0.retain(|_, logged_at| logged_at.elapsed() < REPEAT_INTERVAL);
        self.0.entry(message).or_insert_with_key(|message| {
            tracing::warn!("{message}");
            Instant::now()
        });
    }
}

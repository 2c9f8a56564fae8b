//! What went wrong in a run without ending it.

use serde::{Deserialize, Serialize};

/// Keeps every note, but only the latest error of each kind.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Incidents {
    last_error: Option<String>,
    realtime_error: Option<String>,
    notes: Vec<String>,
}

impl Incidents {
    /// The most recent connection error.
    pub fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }

    /// Why a thread did not get the priority that `--realtime` asks for.
    pub fn realtime_error(&self) -> Option<&str> {
        self.realtime_error.as_deref()
    }

    /// The reasons why the result is incomplete, if any.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    pub fn on_connection_error(&mut self, error: String) {
        self.last_error = Some(error);
    }

    pub fn on_realtime_error(&mut self, error: String) {
        self.realtime_error = Some(error);
    }

    pub fn add_note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// Adds the incidents of the worker process on `host`.
    pub fn merge(&mut self, host: &str, worker: Incidents) {
        let on_host = |text: String| format!("on {host}: {text}");
        self.last_error = worker.last_error.or(self.last_error.take());
        self.realtime_error = worker.realtime_error.map(on_host).or(self.realtime_error.take());
        self.notes.extend(worker.notes.into_iter().map(on_host));
    }
}

//! The watches of one connection, as its client knows them.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use quorate_base::Nanos;

/// The watches of one connection.
#[derive(Debug, Default)]
pub(crate) struct WatchTable {
    /// The watches, by their number within the connection.
    pub all: BTreeMap<u64, WatchState>,
    /// Watch numbers, by stream and watch id.
    pub ids: BTreeMap<(u32, i64), u64>,
    pub next: u64,
    /// The memory of `WatchState::held` in all watches.
    pub held_bytes: usize,
    /// The time of the next progress notification, or 0 if no watch wants one.
    pub tick: Nanos,
    /// Responses that wait for a read of the current revision. The queue keeps them in order with each other and with events.
    pub deferred: VecDeque<Deferred>,
}

#[derive(Debug)]
pub enum Deferred {
    /// A watch was cancelled or refused.
    Canceled { stream: u32, id: i64, created: bool, reason: Cow<'static, str> },
    /// A progress response. It is sent only if the stream's watches are up to date: those numbered up to `upto`, and those
    /// confirmed since.
    Progress { stream: u32, upto: u64 },
}

#[derive(Debug, Default)]
pub struct WatchState {
    pub stream: u32,
    pub id: i64,
    pub no_puts: bool,
    pub no_deletions: bool,
    pub in_parts: bool,
    pub progress: bool,
    /// Whether the `created` response has been sent.
    pub opened: bool,
    /// Whether the watch is internal: its events wake a lock or election call instead of going to the client.
    pub is_internal: bool,
    /// Whether no event has been sent since the last progress tick.
    pub is_quiet: bool,
    /// The buffered events of an incomplete revision.
    pub held: Vec<u8>,
}

impl WatchTable {
    pub fn due(&self) -> Nanos {
        if self.tick == Nanos(0) { Nanos::MAX } else { self.tick }
    }
}

impl WatchState {
    pub fn filter(&mut self, filter: u64) {
        match filter {
            0 => self.no_puts = true,
            1 => self.no_deletions = true,
            _ => {}
        }
    }

    pub fn wants(&self, deletion: bool) -> bool {
        !(if deletion { self.no_deletions } else { self.no_puts })
    }
}

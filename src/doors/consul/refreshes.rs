//! Checks whose owners say that nothing has changed: the leader's timer hears of it, the log does not (see `catalog::beats`).
//! One that comes just when its time is over is too late for that, and becomes a write after all. Each needs a quorum's word
//! that the leader still is one, so those that come within a moment go together; whoever asks alone waits for nobody.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};

/// Later nobody says that one was too late.
const MEMORY: Nanos = Nanos(1_000_000_000);
const MOST: usize = 4096;
/// Between two rounds at the least.
const PAUSE: Nanos = Nanos(10_000_000);

#[derive(Default)]
pub struct Refreshes {
    /// When, for which timer, and the write that would say the same.
    recent: VecDeque<(Nanos, u64, Vec<u8>)>,
    /// For the next round: who asks, and for which timer.
    next: Vec<(ConnId, u64)>,
    /// Whose the last round was, if it was one's alone.
    last: Option<ConnId>,
    rest: Nanos,
}

impl Refreshes {
    pub fn ask(&mut self, now: Nanos, conn: ConnId, timer: u64, payload: &[u8]) {
        if self.last == Some(conn) {
            self.rest = now;
        }
        self.next.push((conn, timer));
        let is_old = |(at, ..): &(Nanos, u64, Vec<u8>)| at.plus(MEMORY) < now;
        while self.recent.len() >= MOST || self.recent.front().is_some_and(is_old) {
            self.recent.pop_front();
        }
        self.recent.push_back((now, timer, payload.to_vec()));
    }

    pub fn due(&self) -> Nanos {
        if self.next.is_empty() { Nanos::MAX } else { self.rest }
    }

    pub fn round(&mut self, now: Nanos) -> Vec<(ConnId, u64)> {
        let all = std::mem::take(&mut self.next);
        self.last = if let [(conn, _)] = all[..] { Some(conn) } else { None };
        self.rest = now.plus(PAUSE);
        all
    }

    /// This one was too late.
    pub fn take(&mut self, timer: u64) -> Option<Vec<u8>> {
        let at = self.recent.iter().rposition(|(_, of, _)| *of == timer)?;
        self.recent.remove(at).map(|(.., payload)| payload)
    }
}

//! The engine's per-connection state, including the outstanding operations.

use crate::drivers::socket::BufferedSocket;
use crate::drivers::{Op, OpKind};

/// Holds one outstanding operation. The slot's index is the tag that the driver returns with the
/// response.
#[derive(Clone, Copy, Debug)]
pub struct Slot {
    pub op: Op,
    pub intended_at: u64,
    pub sent_at: u64,
    /// The time of the latest send. It differs from `sent_at` if the operation was rejected and
    /// retried.
    pub last_sent_at: u64,
    pub is_busy: bool,
}

pub const FREE_SLOT: Slot = Slot {
    op: Op { kind: OpKind::Read, key: 0, stamp: 0 },
    intended_at: 0,
    sent_at: 0,
    last_sent_at: 0,
    is_busy: false,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Down { retry_at: u64 },
    Connecting { since: u64 },
    Handshaking { since: u64 },
    Ready,
}

/// A logical connection, which persists across reconnects.
pub struct Link<D> {
    pub id: u32,
    pub driver: D,
    pub socket: Option<BufferedSocket>,
    pub state: State,
    /// The index of the link's current server in `EngineSettings::servers`.
    pub server_index: usize,
    /// Incremented on every connection attempt, so that stale events from an earlier socket can be
    /// ignored.
    pub generation: u32,
    pub slots: Vec<Slot>,
    pub free_slots: Vec<u32>,
    pub in_flight: usize,
    pub is_in_idle_queue: bool,
    pub is_dirty: bool,
    pub wants_write: bool,
    pub backoff: u64,
    pub last_send_at: u64,
    /// A lower bound on the send times of the outstanding operations.
    pub oldest_sent_at: u64,
}

impl<D> Link<D> {
    pub fn new(id: u32, driver: D, server_index: usize, slot_count: usize) -> Link<D> {
        Link {
            id,
            driver,
            socket: None,
            state: State::Down { retry_at: 0 },
            server_index,
            generation: 0,
            slots: vec![FREE_SLOT; slot_count],
            free_slots: (0..slot_count as u32).rev().collect(),
            in_flight: 0,
            is_in_idle_queue: false,
            is_dirty: false,
            wants_write: false,
            backoff: 0,
            last_send_at: 0,
            oldest_sent_at: 0,
        }
    }

    /// Returns whether an outstanding operation has timed out. Scans the slots only if
    /// `oldest_sent_at` is older than the timeout.
    pub fn is_overdue(&mut self, now: u64, timeout: u64) -> bool {
        if self.in_flight == 0 || now.saturating_sub(self.oldest_sent_at) <= timeout {
            return false;
        }
        let send_times =
            self.slots.iter().filter(|slot| slot.is_busy).map(|slot| slot.last_sent_at);
        self.oldest_sent_at = send_times.min().unwrap_or(now);
        now.saturating_sub(self.oldest_sent_at) > timeout
    }

    pub fn is_first_handshake(&self) -> bool {
        matches!(self.state, State::Handshaking { .. }) && self.generation == 1
    }
}

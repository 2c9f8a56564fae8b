//! The engine's per-connection state.

use super::slots::Slots;
use crate::clock::{MILLI, SECOND};
use crate::drivers::socket::BufferedSocket;

const HEARTBEAT_INTERVAL: u64 = 8 * SECOND;
const BACKOFF_MAX: u64 = 100 * MILLI;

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
    pub slots: Slots,
    pub is_dirty: bool,
    pub wants_write: bool,
    pub backoff: u64,
    pub last_send_at: u64,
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
            slots: Slots::new(slot_count),
            is_dirty: false,
            wants_write: false,
            backoff: 0,
            last_send_at: 0,
        }
    }

    /// Whether the link is ready and has fewer than `depth` outstanding operations.
    pub fn has_room(&self, depth: usize) -> bool {
        self.state == State::Ready && self.slots.in_flight() < depth
    }

    /// Whether the connection attempt, the handshake or an operation has timed out.
    pub fn is_overdue(&mut self, now: u64, timeout: u64) -> bool {
        match self.state {
            State::Down { .. } => false,
            State::Connecting { since } | State::Handshaking { since } => now - since > timeout,
            State::Ready => self.slots.is_overdue(now, timeout),
        }
    }

    pub fn needs_heartbeat(&self, now: u64) -> bool {
        self.state == State::Ready
            && self.slots.in_flight() == 0
            && now - self.last_send_at > HEARTBEAT_INTERVAL
    }

    /// Marks the link as down. After a pause, it will try the next of `server_count` servers.
    pub fn back_off(&mut self, now: u64, server_count: usize) {
        self.state = State::Down { retry_at: now + self.backoff };
        self.backoff = (self.backoff * 2).clamp(MILLI, BACKOFF_MAX);
        self.server_index = (self.server_index + 1) % server_count;
    }

    pub fn is_first_handshake(&self) -> bool {
        matches!(self.state, State::Handshaking { .. }) && self.generation == 1
    }
}

//! The input that a paused connection holds back.

use quorate_base::ports::CloseReason;

/// Keeps a connection's input in order across pauses. While bytes are held, all later bytes and the
/// end of the connection wait behind them.
#[derive(Default)]
pub struct Input {
    is_paused: bool,
    /// Whether input that arrives during a pause is delivered instead of held. See `Net::throttle`.
    delivers_while_paused: bool,
    /// Input that arrived after a pause, before the receive request was cancelled.
    held_bytes: Vec<u8>,
    /// Why the connection has ended, if the stage group has not been told yet because `held_bytes`
    /// must be delivered first.
    held_close: Option<CloseReason>,
}

impl Input {
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    pub fn deliver_while_paused(&mut self) {
        self.delivers_while_paused = true;
    }

    /// Whether the connection should have a receive request.
    pub fn wants_more(&self) -> bool {
        !self.is_paused && self.held_close.is_none()
    }

    /// Whether bytes or the end of the connection wait for their delivery.
    pub fn has_held_events(&self) -> bool {
        !self.held_bytes.is_empty() || self.held_close.is_some()
    }

    /// Keeps `bytes` for later. Returns false if the caller must deliver them now.
    pub fn try_hold_bytes(&mut self, bytes: &[u8]) -> bool {
        let is_blocked = self.is_paused && !self.delivers_while_paused;
        let must_hold = is_blocked || !self.held_bytes.is_empty();
        if must_hold {
            self.held_bytes.extend_from_slice(bytes);
        }
        must_hold
    }

    /// Keeps the end of the connection for later. Returns false if the caller must report it now.
    pub fn try_hold_close(&mut self, reason: CloseReason) -> bool {
        let must_hold = !self.held_bytes.is_empty();
        if must_hold {
            self.held_close.get_or_insert(reason);
        }
        must_hold
    }

    pub fn held_close(&self) -> Option<CloseReason> {
        self.held_close
    }

    pub fn take_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.held_bytes)
    }

    pub fn discard_bytes(&mut self) {
        self.held_bytes = Vec::new();
    }
}

//! Simulates a crash during recovery.

/// Counts the writes through `BlockingDisk` until the host dies. After that, every blocking read
/// and write fails until the world restarts the node.
#[derive(Default)]
pub struct CrashCountdown {
    writes_left: Option<u32>,
    has_crashed: bool,
}

impl CrashCountdown {
    /// Lets this many further writes succeed.
    pub fn start(&mut self, write_count: u32) {
        self.writes_left = Some(write_count);
    }

    pub fn cancel(&mut self) {
        self.writes_left = None;
    }

    pub fn has_crashed(&self) -> bool {
        self.has_crashed
    }

    /// Counts a write. Returns true if the host dies during this write, or has died before.
    pub(super) fn count_write(&mut self) -> bool {
        match &mut self.writes_left {
            Some(0) => self.has_crashed = true,
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        self.has_crashed
    }
}

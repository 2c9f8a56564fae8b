//! The costs of one client on one edge.

use std::ops::{AddAssign, Sub};
use std::sync::Arc;

use quorate_base::meter::Cost;

use super::client::ClientId;
use super::window::Window;

/// What a client has used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// In the unit of `quorate_base::work`.
    pub work: u64,
    pub requests: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// The time that its connections have waited for their turn, in nanoseconds.
    pub wait_ns: u64,
    /// The number of requests that were rejected because they had waited too long.
    pub rejections: u64,
}

impl AddAssign for Tally {
    #[inline]
    fn add_assign(&mut self, other: Tally) {
        self.work += other.work;
        self.requests += other.requests;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.wait_ns = self.wait_ns.wrapping_add(other.wait_ns);
        self.rejections += other.rejections;
    }
}

impl Sub for Tally {
    type Output = Tally;

    fn sub(self, other: Tally) -> Tally {
        Tally {
            work: self.work - other.work,
            requests: self.requests - other.requests,
            bytes_in: self.bytes_in - other.bytes_in,
            bytes_out: self.bytes_out - other.bytes_out,
            wait_ns: self.wait_ns.wrapping_sub(other.wait_ns),
            rejections: self.rejections - other.rejections,
        }
    }
}

/// The total only grows. The account remembers its value at the start of the last two periods, and
/// does so when it is charged, so an idle account needs no maintenance.
#[derive(Debug)]
pub struct Account {
    client: ClientId,
    name: Arc<str>,

    total: Tally,
    /// The window in which the account was last charged.
    window: Window,
    total_before_window: Tally,
    total_before_period: Tally,

    connection_count: u32,
    memory_bytes: u64,
    unevictable_bytes: u64,
    result_bytes: u64,
}

impl Account {
    pub(super) fn new(client: ClientId, given_name: &[u8], window: Window) -> Account {
        Account {
            client,
            name: client.display_name(given_name).into(),
            total: Tally::default(),
            window,
            total_before_window: Tally::default(),
            total_before_period: Tally::default(),
            connection_count: 0,
            memory_bytes: 0,
            unevictable_bytes: 0,
            result_bytes: 0,
        }
    }

    #[inline]
    pub fn client(&self) -> &ClientId {
        &self.client
    }

    /// The client's name, which is the same on all members and is safe to print.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// The cost since the account was opened.
    pub fn total(&self) -> Tally {
        self.total
    }

    /// The cost within `window`, which must not be older than the last charge.
    pub fn recent(&self, window: Window) -> Tally {
        self.total - self.total_before(window)
    }

    /// The number of connections that now belong to the client.
    pub fn connection_count(&self) -> u32 {
        self.connection_count
    }

    /// The memory that the node holds for these connections.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// The data that the client has added and that cannot be evicted, less what it has deleted.
    #[inline]
    pub fn unevictable_bytes(&self) -> u64 {
        self.unevictable_bytes
    }

    /// The same for the results in its exactly-once sessions.
    #[inline]
    pub fn result_bytes(&self) -> u64 {
        self.result_bytes
    }

    pub(super) fn add_data(&mut self, cost: Cost) {
        self.unevictable_bytes =
            self.unevictable_bytes.saturating_add_signed(cost.unevictable_bytes);
        self.result_bytes = self.result_bytes.saturating_add_signed(cost.result_bytes);
    }

    #[inline]
    pub(super) fn charge(&mut self, window: Window, cost: Tally) {
        if window != self.window {
            self.begin_period(window);
        }
        self.total += cost;
    }

    #[cold]
    fn begin_period(&mut self, window: Window) {
        self.total_before_window = self.total_before(window);
        self.total_before_period = self.total;
        self.window = window;
    }

    fn total_before(&self, window: Window) -> Tally {
        match window.periods_since(self.window) {
            0 => self.total_before_window,
            1 => self.total_before_period,
            _ => self.total,
        }
    }

    pub(super) fn add_connection(&mut self, memory_bytes: u32) {
        self.connection_count += 1;
        self.memory_bytes += u64::from(memory_bytes);
    }

    pub(super) fn remove_connection(&mut self, memory_bytes: u32) {
        self.connection_count -= 1;
        self.memory_bytes -= u64::from(memory_bytes);
    }

    #[inline]
    pub(super) fn replace_memory(&mut self, old_bytes: u32, new_bytes: u32) {
        self.memory_bytes = self.memory_bytes + u64::from(new_bytes) - u64::from(old_bytes);
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Nanos;

    use super::*;

    #[test]
    fn the_recent_cost_covers_two_periods() {
        let at = |seconds: u64| Window::at(Nanos::from_millis(seconds * 1000));
        let mut account = Account::new(ClientId::Node, b"", at(0));
        for (seconds, work) in [(1, 1), (2, 10), (5, 100)] {
            account.charge(at(seconds), Tally { work, ..Tally::default() });
        }

        assert_eq!([5, 6, 8].map(|seconds| account.recent(at(seconds)).work), [110, 100, 0]);
        assert_eq!(account.total().work, 111);
        assert_eq!(at(5).length(Nanos::from_millis(5_000)), Nanos::from_millis(3_000));
    }
}

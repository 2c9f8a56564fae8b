//! A well-behaved client that keeps writing small keys, and measures how long each write waits.

use std::time::Duration;

use quorate_base::Nanos;
use quorate_calls::responses::format_request;

use crate::fixture::consul_put;
use crate::{Event, Node, Protocol};

/// The slot of this client's connection. No other client may use it.
const SLOT: u32 = 0;
const TOKEN: &str = "b75a4de2-0000-4000-8000-000000000001";
/// The number of rounds between a response and the next write. Counting rounds instead of CPU time
/// keeps replays deterministic.
const PAUSE_ROUNDS: u32 = 8;

#[derive(Default)]
pub struct Bystander {
    /// Whether the client sends new writes.
    pub is_active: bool,
    write_count: u64,
    rounds_since_response: u32,
    /// The virtual time and the CPU time of the loops at which the pending write was sent.
    sent_at: Option<(Nanos, Duration)>,
    longest_wait: Duration,
    pub rejected_writes: usize,
}

impl Bystander {
    pub fn is_waiting(&self) -> bool {
        self.sent_at.is_some()
    }

    /// Returns the longest wait since the previous call, including that of a pending write.
    pub fn take_longest_wait(&mut self) -> Duration {
        std::mem::take(&mut self.longest_wait)
    }

    pub fn forget_pending_write(&mut self) {
        self.sent_at = None;
    }

    /// Must be called after each round. `round_at` is the virtual time of that round, and
    /// `loop_time` the CPU time that all event loops have used so far.
    pub fn on_round(&mut self, node: &mut Node, round_at: Nanos, loop_time: Duration) {
        let Some((sent_at, loop_time_before)) = self.sent_at else {
            self.rounds_since_response += 1;
            if self.rounds_since_response >= PAUSE_ROUNDS && self.is_active {
                self.write(node);
                self.sent_at = Some((node.ports.now, loop_time));
            }
            return;
        };

        // A write waits for turns, which take no virtual time, and for timers, which take no CPU
        // time.
        let virtual_wait = Duration::from_nanos(round_at.0.saturating_sub(sent_at.0));
        self.longest_wait = self.longest_wait.max(virtual_wait).max(loop_time - loop_time_before);

        let response = node.output.remove(&SLOT);
        if response.is_some() || !node.is_open(SLOT) {
            let is_accepted = response.is_some_and(|bytes| bytes.starts_with(b"HTTP/1.1 200"));
            self.rejected_writes += usize::from(!is_accepted);
            self.sent_at = None;
            self.rounds_since_response = 0;
        }
    }

    /// Sends a write ahead of the other clients' queued input, as a separate socket would. It uses
    /// Consul, because no request of another client can take the permissions of a management token.
    /// The first write creates that token, so that this client has an account of its own.
    fn write(&mut self, node: &mut Node) {
        self.write_count += 1;
        let bytes = if self.write_count == 1 && node.has_auth {
            let policies = r#""Policies":[{"Name":"global-management"}]"#;
            consul_put("acl/token", &format!(r#"{{"SecretID":"{TOKEN}",{policies}}}"#))
        } else {
            let path = format!("/v1/kv/~{}", self.write_count);
            format_request("PUT", &path, &format!("X-Consul-Token: {TOKEN}\r\n"), "").into()
        };
        node.input.push_front((Event::Bytes { slot: SLOT, bytes }, 0));

        if !node.is_open(SLOT) {
            let connect =
                Event::Connect { slot: SLOT, protocol: Protocol::Consul, is_anonymous: true };
            node.input.push_front((connect, 0));
        }
    }
}

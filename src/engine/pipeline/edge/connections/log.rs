//! Logs disconnects and request timeouts.

use std::net::IpAddr;

use quorate_base::Nanos;
use quorate_observe::Throttle;

use super::table::Connection;

/// Limits how often the log repeats one reason for one address.
#[derive(Default)]
pub struct ClientLog {
    throttle: Throttle<(&'static str, IpAddr)>,
}

impl ClientLog {
    /// Logs how many lines were suppressed, if that is due.
    pub fn flush(&mut self, now: Nanos) {
        self.throttle.flush(now, |text, suppressed| {
            tracing::warn!("{suppressed} similar events in the last minute: {text}")
        });
    }

    pub fn timeout(&mut self, now: Nanos, connection: &Connection, reason: &'static str) {
        let remote_ip = connection.remote_ip();
        let message = || format!("a request of the client at {remote_ip} has timed out: {reason}");

        if let Some(line) = self.throttle.record_line(now, reason, remote_ip, message) {
            tracing::warn!("{line}");
        }
    }

    /// `edge_bytes` is the memory of all connections of the edge.
    pub fn disconnect(
        &mut self,
        now: Nanos,
        connection: &Connection,
        reason: &'static str,
        edge_bytes: usize,
    ) {
        let remote_ip = connection.remote_ip();
        let connection_kib = connection.usage.total() >> 10;
        let total_kib = edge_bytes >> 10;
        let message = || {
            format!(
                "a client at {remote_ip} was disconnected: {reason} ({connection_kib} KiB held for \
                 it, {total_kib} KiB for all clients of its thread)"
            )
        };

        if let Some(line) = self.throttle.record_line(now, reason, remote_ip, message) {
            tracing::warn!("{line}");
        }
    }
}

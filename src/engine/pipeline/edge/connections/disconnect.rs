//! Disconnects clients, and logs disconnects and request timeouts.

use quorate_api::door::Doors;
use quorate_base::ConnId;
use quorate_base::ports::Net;

use super::{Connection, Connections};

impl Connections {
    /// Describes the client that caused the most work in this round.
    pub(in crate::edge) fn describe_work(&self) -> String {
        let (_, bytes, conn) = self.largest_call;
        let client = self.get(conn).map_or("a disconnected client".into(), |connection| {
            format!("the client at {}", connection.remote_ip)
        });
        format!("{client} was given {} KiB at once", bytes >> 10)
    }

    /// Closes a connection immediately and discards its unsent output.
    pub(super) fn disconnect(
        &mut self,
        doors: &mut Doors,
        conn: ConnId,
        reason: &'static str,
        net: &mut impl Net,
    ) {
        self.log_disconnect(conn, reason);
        net.abort(conn);
        self.remove(doors, conn);
    }

    /// Counts and logs a request timeout.
    pub(in crate::edge) fn log_timeout(&mut self, conn: ConnId, reason: &'static str) {
        let Some(&Connection { remote_ip, .. }) = self.get(conn) else { return };
        self.counters.timed_out.add(1);
        let format_message =
            || format!("a request of the client at {remote_ip} has timed out: {reason}");
        if let Some(line) =
            self.log_throttle.record_line(self.now, reason, remote_ip, format_message)
        {
            tracing::warn!("{line}");
        }
    }

    pub(super) fn log_disconnect(&mut self, conn: ConnId, reason: &'static str) {
        let Some(&Connection { remote_ip, usage, .. }) = self.get(conn) else { return };
        let connection_kib = usage.total() >> 10;
        let total_kib = self.memory.usage.total() >> 10;
        let format_message = || {
            format!(
                "a client at {remote_ip} was disconnected: {reason} ({connection_kib} KiB held for \
                 it, {total_kib} KiB for all clients of its thread)"
            )
        };
        if let Some(line) =
            self.log_throttle.record_line(self.now, reason, remote_ip, format_message)
        {
            tracing::warn!("{line}");
        }
    }
}

//! Disconnects clients, and logs disconnects and request timeouts.

use quorate_base::ConnId;
use quorate_base::ports::Net;
use quorate_doors::Doors;

use super::{Connections, find};

impl Connections {
    /// Describes the client that caused the most work in this round.
    pub(in crate::edge) fn describe_work(&self) -> String {
        let (_, bytes, conn) = self.largest_call;
        let connection = self.slots.get(conn.slot as usize).and_then(Option::as_ref);
        let client = connection.filter(|connection| connection.generation == conn.generation);
        let client = client
            .map_or("a disconnected client".into(), |connection| format!("the client at {}", connection.remote_ip));
        format!("{client} was given {} KiB at once", bytes >> 10)
    }

    /// Closes a connection immediately and discards its unsent output.
    pub(super) fn disconnect(&mut self, doors: &mut Doors, conn: ConnId, reason: &'static str, net: &mut impl Net) {
        self.log_disconnect(conn, reason);
        net.abort(conn);
        self.remove(doors, conn);
    }

    /// Counts and logs a request timeout.
    pub(in crate::edge) fn log_timeout(&mut self, conn: ConnId, reason: &'static str) {
        let Some(remote_ip) = find(&mut self.slots, conn).map(|connection| connection.remote_ip) else {
            return;
        };
        self.counters.timed_out.add(1);
        let text = || format!("a request of the client at {remote_ip} has timed out: {reason}");
        if let Some(line) = self.log_throttle.record_line(self.now, reason, remote_ip, text) {
            tracing::warn!("{line}");
        }
    }

    pub(super) fn log_disconnect(&mut self, conn: ConnId, reason: &'static str) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        let (remote_ip, connection_bytes, total) =
            (connection.remote_ip, connection.usage.total(), self.memory.usage.total());
        let text = || {
            format!(
                "a client at {remote_ip} was disconnected: {reason} ({} KiB held for it, {} KiB for all clients of its thread)",
                connection_bytes >> 10,
                total >> 10
            )
        };
        if let Some(line) = self.log_throttle.record_line(self.now, reason, remote_ip, text) {
            tracing::warn!("{line}");
        }
    }
}

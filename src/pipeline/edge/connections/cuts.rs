//! Cuts connections, and logs cut connections and late answers.

use quorate_base::ConnId;
use quorate_base::ports::Net;
use quorate_doors::Doors;

use super::{Connections, find};

impl Connections {
    /// Describes the client that caused the most work in this round.
    pub(in crate::edge) fn doing(&self) -> String {
        let (_, bytes, conn) = self.longest;
        let connection = self.slots.get(conn.slot as usize).and_then(Option::as_ref);
        let whom = connection.filter(|connection| connection.generation == conn.generation);
        let whom = whom.map_or("a disconnected client".into(), |connection| {
            format!("the client at {}", connection.from)
        });
        format!("{whom} was given {} KiB at once", bytes >> 10)
    }

    /// Ends a connection at once, without sending its remaining output.
    pub(super) fn cut(&mut self, doors: &mut Doors, conn: ConnId, why: &'static str, net: &mut impl Net) {
        self.log_cut(conn, why);
        net.abort(conn);
        self.remove(doors, conn);
    }

    /// Logs that a request was not answered in time.
    pub(in crate::edge) fn log_timeout(&mut self, conn: ConnId, why: &'static str) {
        let Some(from) = find(&mut self.slots, conn).map(|connection| connection.from) else { return };
        self.counters.timed_out.add(1);
        let text = || format!("a request of the client at {from} has timed out: {why}");
        if let Some(line) = self.throttle.line(self.now, why, from, text) {
            tracing::warn!("{line}");
        }
    }

    pub(super) fn log_cut(&mut self, conn: ConnId, why: &'static str) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        let (from, held, total) = (connection.from, connection.usage.total(), self.memory.usage.total());
        let text = || {
            format!(
                "a client at {from} was disconnected: {why} ({} KiB held for it, {} KiB for all clients of its thread)",
                held >> 10,
                total >> 10
            )
        };
        if let Some(line) = self.throttle.line(self.now, why, from, text) {
            tracing::warn!("{line}");
        }
    }
}

//! Writes the sessions and their ephemeral znodes for the four-letter word `dump`.

use std::io::Write;

use quorate_api::{QueryCursor, Rate};

use super::Tree;
use super::store::Slice;

impl Tree {
    /// Returns false if the query needs another turn. `cursor.count` is the id of a session.
    pub(super) fn dump(
        &self,
        cursor: &mut QueryCursor,
        slice: Slice<'_>,
        out: &mut Vec<u8>,
    ) -> bool {
        if cursor.finished_scans == 0 {
            if !self.dump_sessions(cursor, slice, out) {
                return false;
            }
            cursor.finished_scans = 1;
            cursor.count = 0;

            let count = self.store.ephemeral_owners().len();
            let _ = writeln!(out, "ephemeral nodes dump:\nSessions with Ephemerals ({count}):");
        }
        self.dump_ephemerals(cursor, slice, out)
    }

    fn dump_sessions(&self, cursor: &mut QueryCursor, slice: Slice<'_>, out: &mut Vec<u8>) -> bool {
        if cursor.count == 0 {
            let count = self.sessions.len();
            let _ = writeln!(out, "SessionTracker dump:\nGlobal Sessions({count}):");
        }

        for (id, session) in self.sessions.starting_at(cursor.count) {
            slice.meter.charge_each(Rate::RECORD, 1);
            let _ = writeln!(out, "0x{id:x}\t{}ms", session.timeout_ms);

            if self.store.should_yield(slice)
                && let Some(next_id) = id.checked_add(1)
            {
                cursor.count = next_id;
                return false;
            }
        }
        true
    }

    fn dump_ephemerals(
        &self,
        cursor: &mut QueryCursor,
        slice: Slice<'_>,
        out: &mut Vec<u8>,
    ) -> bool {
        let last_path = std::mem::take(&mut cursor.key);
        for (session, path) in self.store.ephemerals_after(cursor.count, &last_path) {
            slice.meter.charge(Rate::RECORD.cost(1) + Rate::PARSE.cost(path.len()));
            if std::mem::replace(&mut cursor.count, session) != session {
                let _ = writeln!(out, "0x{session:x}:");
            }
            let _ = writeln!(out, "\t{}", String::from_utf8_lossy(path));

            if self.store.should_yield(slice) {
                cursor.key = path.to_vec();
                return false;
            }
        }
        true
    }
}

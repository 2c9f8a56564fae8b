//! Finds the connections that cost most when an operator asks, a slice in each turn.

use std::collections::BTreeMap;

use quorate_base::{ConnId, Nanos};
use quorate_doors::{Doors, NAMES, Top};

use super::{Connections, WALK};
use crate::edge::roster::{Cost, Errand, Listed, Row};

/// A list in progress.
#[derive(Default)]
pub(super) struct Listing {
    /// The last request that was answered, and when.
    done: u64,
    at: Nanos,
    /// The next slot to be looked at.
    next: usize,
    /// Connections with their requests a second.
    top: Top<(ConnId, u64)>,
    doors: BTreeMap<&'static str, usize>,
}

impl Connections {
    /// Executes requests of operators. Returns true if a list is not complete yet.
    pub(in crate::edge) fn serve_operators(&mut self, doors: &Doors) -> bool {
        for errand in self.roster.errands() {
            match errand {
                Errand::HangUp(conn) => {
                    self.pending.evicted.push((conn, "an operator closed the connection"))
                }
                Errand::Write(write, payload) => self.speak_for(u32::MAX, |cx| {
                    cx.write(&write, 0, |out| out.extend_from_slice(&payload));
                }),
            }
        }
        let wanted = self.roster.wanted();
        if wanted == self.listing.done {
            return false;
        }
        let by = self.roster.by();
        let millis = self.now.since(self.listing.at).as_millis().max(1);
        let end = self.slots.len().min(self.listing.next + WALK);
        for slot in self.listing.next..end {
            let Some(connection) = &mut self.slots[slot] else { continue };
            let Some(session) = &connection.session else { continue };
            let conn = ConnId { slot: slot as u32, generation: connection.generation };
            let requests = u64::from(std::mem::take(&mut connection.issued)) * 1000 / millis;
            *self.listing.doors.entry(NAMES[usize::from(connection.door)]).or_default() += 1;
            let cost = match by {
                Cost::Requests => requests,
                Cost::Watches => doors.client(session, conn).watches as u64,
                Cost::Unread => connection.unsent() as u64,
            };
            self.listing.top.offer(cost, (conn, requests));
        }
        self.listing.next = end;
        if end < self.slots.len() {
            return true;
        }
        let Listing { top, doors: counts, .. } = std::mem::take(&mut self.listing);
        let rows = top.into_rows().filter_map(|(_, (conn, requests))| self.row(doors, conn, requests));
        self.roster.fill(wanted, Listed { rows: rows.collect(), doors: counts });
        self.listing = Listing { done: wanted, at: self.now, ..Listing::default() };
        false
    }

    /// Returns `None` if the connection is gone.
    fn row(&self, doors: &Doors, conn: ConnId, requests: u64) -> Option<Row> {
        let connection = self.slots.get(conn.slot as usize)?.as_ref()?;
        let connection = Some(connection).filter(|connection| connection.generation == conn.generation)?;
        let client = connection.session.as_ref().map(|session| doors.client(session, conn))?;
        let (door, from) = (NAMES[usize::from(connection.door)], (connection.from, connection.port));
        Some(Row { conn, door, from, client, requests, unread: connection.unsent() })
    }
}

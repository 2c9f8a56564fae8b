//! Lists the most expensive connections for operators. The scan is spread over several turns.

use std::collections::BTreeMap;

use quorate_api::browse::TopN;
use quorate_api::door::Doors;
use quorate_base::{ConnId, Nanos};

use super::{CONNECTIONS_PER_TURN, Connections};
use crate::edge::admin::{ConnectionInfo, ConnectionList, EdgeCommand, SortKey};

/// The state of a scan in progress.
#[derive(Default)]
pub(super) struct Listing {
    /// The id of the last completed request.
    completed_request_id: u64,
    completed_at: Nanos,
    /// The position in `Connections::slots` at which the scan continues.
    next_slot: usize,
    /// The most expensive connections so far, each with its requests per second.
    top_connections: TopN<(ConnId, u64)>,
    count_by_door: BTreeMap<&'static str, usize>,
}

impl Connections {
    /// Executes admin commands and advances the connection listing. Returns true if the listing is
    /// incomplete.
    pub(in crate::edge) fn serve_admin_requests(&mut self, doors: &Doors) -> bool {
        for command in self.admin_handle.take_commands() {
            match command {
                EdgeCommand::Disconnect(conn) => {
                    self.pending.notices.evicted.push((conn, "an operator closed the connection"))
                }
                EdgeCommand::Write(header, payload) => self.with_door_context(u32::MAX, |cx| {
                    cx.write(&header, 0, |out| out.extend_from_slice(&payload));
                }),
            }
        }
        let request_id = self.admin_handle.last_request_id();
        if request_id == self.listing.completed_request_id {
            return false;
        }
        let sort_key = self.admin_handle.sort_key();
        let elapsed_ms = self.now.since(self.listing.completed_at).as_millis().max(1);
        let end = self.slots.len().min(self.listing.next_slot + CONNECTIONS_PER_TURN);
        for slot in self.listing.next_slot..end {
            let Some(connection) = &mut self.slots[slot] else { continue };
            let Some(session) = connection.session else { continue };
            let conn = ConnId { slot: slot as u32, generation: connection.generation };
            let request_rate =
                u64::from(std::mem::take(&mut connection.request_count)) * 1000 / elapsed_ms;
            *self.listing.count_by_door.entry(doors.name_of(session)).or_default() += 1;
            let cost = match sort_key {
                SortKey::Requests => request_rate,
                SortKey::Watches => doors.client_info(session, conn).watches as u64,
                SortKey::Unread => connection.unsent_bytes() as u64,
            };
            self.listing.top_connections.insert(cost, (conn, request_rate));
        }
        self.listing.next_slot = end;
        if end < self.slots.len() {
            return true;
        }
        let Listing { top_connections, count_by_door, .. } = std::mem::take(&mut self.listing);
        let rows = top_connections.into_rows().filter_map(|(_, (conn, request_rate))| {
            self.connection_info(doors, conn, request_rate)
        });
        self.admin_handle
            .publish_list(request_id, ConnectionList { rows: rows.collect(), count_by_door });
        self.listing = Listing {
            completed_request_id: request_id,
            completed_at: self.now,
            ..Listing::default()
        };
        false
    }

    /// Builds the list entry for a connection. Returns `None` if the connection or its session has
    /// ended.
    fn connection_info(
        &self,
        doors: &Doors,
        conn: ConnId,
        request_rate: u64,
    ) -> Option<ConnectionInfo> {
        let connection = self.get(conn)?;
        let session = connection.session?;
        let client = doors.client_info(session, conn);
        let door = doors.name_of(session);
        let remote_addr = (connection.remote_ip, connection.remote_port);
        Some(ConnectionInfo {
            conn,
            door,
            remote_addr,
            client,
            request_rate,
            unread_bytes: connection.unsent_bytes(),
        })
    }
}

//! Lists the most expensive connections for operators. The scan is spread over several turns.

use std::collections::BTreeMap;
use std::mem::take;

use quorate_api::browse::TopN;
use quorate_api::door::Doors;
use quorate_base::{ConnId, Nanos};

use super::admin::{ConnectionInfo, ConnectionList, EdgeAdminHandle, SortKey};
use super::connections::scan::Scan;
use super::connections::table::ConnectionTable;

/// Serves the requests for a list. It holds results only while a scan is running.
#[derive(Default)]
pub struct Listing {
    /// The id of the last completed request.
    completed_request_id: u64,
    completed_at: Nanos,
    scan: Scan,
    /// The most expensive connections so far, each with its requests per second.
    top_connections: TopN<(ConnId, u64)>,
    count_by_door: BTreeMap<&'static str, usize>,
}

impl Listing {
    /// Advances the list that an operator has requested, if any. Returns true if it is incomplete.
    pub fn advance(
        &mut self,
        now: Nanos,
        admin: &EdgeAdminHandle,
        table: &mut ConnectionTable,
        doors: &Doors,
    ) -> bool {
        let request_id = admin.last_request_id();
        if request_id == self.completed_request_id {
            return false;
        }

        if !self.scan.is_running() {
            self.scan.restart();
        }
        self.rank_next_slots(now, admin.sort_key(), table, doors);
        if self.scan.is_running() {
            return true;
        }

        admin.publish_list(request_id, self.take_list(table, doors));
        self.completed_request_id = request_id;
        self.completed_at = now;
        false
    }

    fn rank_next_slots(
        &mut self,
        now: Nanos,
        sort_key: SortKey,
        table: &mut ConnectionTable,
        doors: &Doors,
    ) {
        let elapsed_ms = now.since(self.completed_at).as_millis().max(1);
        for slot in self.scan.advance(table.slot_count()) {
            let Some((conn, connection)) = table.at_slot(slot) else { continue };
            let Some(session) = connection.session() else { continue };
            *self.count_by_door.entry(doors.name_of(session)).or_default() += 1;

            let request_rate = connection.take_request_count() * 1000 / elapsed_ms;
            let cost = match sort_key {
                SortKey::Requests => request_rate,
                SortKey::Watches => doors.client_info(session, conn).watches as u64,
                SortKey::Unread => connection.unsent_bytes() as u64,
            };
            self.top_connections.insert(cost, (conn, request_rate));
        }
    }

    /// Builds the list. It omits the connections whose sessions have ended during the scan.
    fn take_list(&mut self, table: &ConnectionTable, doors: &Doors) -> ConnectionList {
        let mut rows = Vec::new();
        for (_, (conn, request_rate)) in take(&mut self.top_connections).into_rows() {
            let Some(connection) = table.get(conn) else { continue };
            let Some(session) = connection.session() else { continue };
            rows.push(ConnectionInfo {
                conn,
                door: doors.name_of(session),
                remote_addr: (connection.remote_ip(), connection.remote_port()),
                client: doors.client_info(session, conn),
                request_rate,
                unread_bytes: connection.unsent_bytes(),
            });
        }

        ConnectionList { rows, count_by_door: take(&mut self.count_by_door) }
    }
}

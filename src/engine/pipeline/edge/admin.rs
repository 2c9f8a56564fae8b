//! Passes operator requests from the admin thread to an edge's event loop, such as listing the most
//! expensive connections or closing a connection.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_api::door::{ClientInfo, WriteHeader};
use quorate_base::ConnId;

use super::costs::CostReport;
use super::exchange::Exchange;

/// The metric by which connections are ranked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortKey {
    /// Requests per second since the previous listing.
    #[default]
    Requests,
    Watches,
    /// Bytes that the client has not read yet.
    Unread,
}

#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub conn: ConnId,
    /// The name of the connection's door.
    pub door: &'static str,
    pub remote_addr: (IpAddr, u16),
    pub client: ClientInfo,
    /// Requests per second.
    pub request_rate: u64,
    pub unread_bytes: usize,
}

/// The most expensive connections, and the number of connections per door.
#[derive(Clone, Debug, Default)]
pub struct ConnectionList {
    pub rows: Vec<ConnectionInfo>,
    pub count_by_door: BTreeMap<&'static str, usize>,
}

#[derive(Debug)]
pub enum EdgeCommand {
    Disconnect(ConnId),
    /// Proposes a command with this header and payload. No client waits for its outcome.
    Write(WriteHeader, Vec<u8>),
}

#[derive(Debug, Default)]
pub struct EdgeAdminHandle {
    sort_key: Mutex<SortKey>,
    lists: Exchange<ConnectionList>,
    costs: Exchange<CostReport>,
    has_commands: AtomicBool,
    commands: Mutex<Vec<EdgeCommand>>,
}

const NOT_POISONED: &str = "the lock is not poisoned";

impl EdgeAdminHandle {
    /// Requests a list of the most expensive connections, and returns the id to pass to
    /// `take_list`. The edge builds the list over its next turns. The caller must wake the edge's
    /// event loop. Only one request may be outstanding.
    pub fn request_list(&self, sort_key: SortKey) -> u64 {
        *self.sort_key.lock().expect(NOT_POISONED) = sort_key;
        self.lists.request()
    }

    /// Takes the list that `request_list` asked for. Returns `None` if it is not ready yet.
    pub fn take_list(&self, request_id: u64) -> Option<ConnectionList> {
        self.lists.take(request_id)
    }

    /// Requests and takes the reports on the costs of clients.
    pub fn costs(&self) -> &Exchange<CostReport> {
        &self.costs
    }

    /// Queues a command for the edge. The caller must wake the edge's event loop.
    pub fn send(&self, command: EdgeCommand) {
        let mut commands = self.commands.lock().expect(NOT_POISONED);
        commands.push(command);
        self.has_commands.store(true, Ordering::Relaxed);
    }

    /// The id of the latest request for a list of connections. The edge polls it to detect a new
    /// request.
    pub(super) fn last_request_id(&self) -> u64 {
        self.lists.last_request_id()
    }

    pub(super) fn sort_key(&self) -> SortKey {
        *self.sort_key.lock().expect(NOT_POISONED)
    }

    pub(super) fn publish_list(&self, request_id: u64, list: ConnectionList) {
        self.lists.publish(request_id, list);
    }

    pub(super) fn take_commands(&self) -> Vec<EdgeCommand> {
        // The flag only avoids locking in every turn. The flag changes only under the mutex, and
        // the mutex orders access to the commands.
        if !self.has_commands.load(Ordering::Relaxed) {
            return Vec::new();
        }

        let mut commands = self.commands.lock().expect(NOT_POISONED);
        self.has_commands.store(false, Ordering::Relaxed);
        std::mem::take(&mut *commands)
    }
}

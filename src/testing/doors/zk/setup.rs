//! A `World` with the ZooKeeper door.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_api::core;
use quorate_api::door::ClusterView;
use quorate_api::level::BASE_LEVEL;
use quorate_base::{ConnId, Nanos};
use quorate_pipeline::message::EdgeOut;
use quorate_tables::{Envelope, RealmId};
use quorate_zookeeper::door::{Config, PLAIN_LISTENER, ServerStats, Zk};

use crate::world::World;

pub fn world_with(config: Config) -> World {
    world_with_door(door(config, &Arc::new(ServerStats::new(1)), 0), 0)
}

/// Creates the door of edge `edge_id`. All edges of a node share `stats`.
pub fn door(config: Config, stats: &Arc<ServerStats>, edge_id: u8) -> Zk {
    Zk::new(World::origin(edge_id), Arc::new(config), stats.clone())
}

/// Creates a node that serves clients, with its clock at 0.
pub fn world_with_door(door: Zk, edge_id: u8) -> World {
    let mut world = World::with_zk(World::origin(edge_id), door);
    world.now = Nanos(0);
    world.set_level(BASE_LEVEL);
    world.set_serving(true);
    world
}

impl World {
    pub(super) fn set_level(&mut self, level: u16) {
        let envelope =
            Envelope { realm: RealmId::CORE, kind: core::RAISE_LEVEL, ..Envelope::default() };
        self.apply_command(envelope, &level.to_le_bytes());
        self.send_to_edge(EdgeOut::ClusterView(
            ClusterView { level, ..ClusterView::default() }.into(),
        ));
        self.turn();
    }

    pub fn set_serving(&mut self, is_serving: bool) {
        self.send_to_edge(EdgeOut::Serving(is_serving));
        self.turn();
    }

    pub fn connect_zk(&mut self, from: SocketAddr) -> ConnId {
        self.connect_zk_as(from, None)
    }

    /// Opens a connection. If `subject` is given, the client presents a certificate with that
    /// subject.
    pub fn connect_zk_as(&mut self, from: SocketAddr, subject: Option<&str>) -> ConnId {
        self.client_address = from;
        let slot = self.unused_slot();
        self.connect_as(slot, PLAIN_LISTENER, subject)
    }

    /// Sends bytes and runs the world until it is idle. Returns the client's output, and whether
    /// the edge has closed its connection.
    pub fn exchange_zk(&mut self, conn: ConnId, bytes: &[u8]) -> (Vec<u8>, bool) {
        self.send_bytes(conn, bytes);
        self.run_until_idle();
        self.take_output(conn)
    }

    /// Lets the edge send its output. Returns a client's output, and whether the edge has closed
    /// its connection.
    pub fn take_output(&mut self, conn: ConnId) -> (Vec<u8>, bool) {
        // The edge closes a connection in the turn after its last send.
        self.turn();
        self.turn();
        (self.take_bytes(conn), self.net.closed.contains(&conn))
    }
}

//! The nodes to keep links to, their addresses, and which certificates are valid for them.

use std::net::{IpAddr, SocketAddr};

use quorate_base::ports::{Names, Net};
use quorate_base::{Identity, Nanos, NodeId};

use super::{Link, PeerOut, Peers, calls};

/// Resolves an address of the configuration, if it is known.
pub fn find(names: Option<&dyn Names>, address: &str) -> Option<SocketAddr> {
    address.parse().ok().or_else(|| names?.find(address))
}

/// A node whose address is a host name announces only its port: its IP address is the one from which it connects.
pub fn reached_at(announced: SocketAddr, from: Option<IpAddr>) -> SocketAddr {
    let ip = from.filter(|_| announced.ip().is_unspecified()).unwrap_or(announced.ip());
    SocketAddr::new(ip, announced.port())
}

impl Peers {
    /// From now on members' addresses may be host names.
    pub fn find_by(&mut self, names: Box<dyn Names>) {
        self.names = Some(names);
    }

    /// From now on a certificate is valid for the member whose host it names.
    pub fn know_by_host(&mut self) {
        self.by_host = true;
    }

    /// Whether a certificate is valid for node `id`, which connects from `from`. Unencrypted connections have none and are
    /// accepted here: the secret, if there is one, is checked afterwards.
    pub(super) fn speaks_for(&self, by: Option<&Identity>, id: NodeId, from: Option<IpAddr>) -> bool {
        let Some(by) = by else { return true };
        if !self.by_host {
            return by.nodes.contains(&id);
        }
        match self.links.get(&id) {
            Some(link) => by.is_of(link.host()),
            // No configuration of this node names it yet.
            None => from.is_some_and(|ip| by.is_of(&ip.to_string())),
        }
    }

    pub(super) fn meet(&mut self, now: Nanos, members: Vec<(NodeId, String)>, net: &mut impl Net) {
        let named = |id: &NodeId| members.iter().find(|member| member.0 == *id).map(|member| &member.1);
        let mut gone = Vec::new();
        for (id, link) in &mut self.links {
            match named(id) {
                Some(address) if *address == link.address => link.guest = false,
                None if link.guest => {}
                // A node that this log no longer names may be ahead of the log: the link stays while that node is connected.
                None if calls(&self.inlets, *id) => link.guest = true,
                _ => gone.push(*id),
            }
        }
        // Links that were dialled before this node knew its own address are dialled again with the address, so that the other
        // node can respond even if its configuration does not list this node.
        let named_here = self.address.is_some();
        let mut redialled = Vec::new();
        for (id, link) in self.links.iter_mut().filter(|(_, link)| named_here && !link.told) {
            if let Some(conn) = link.state.conn() {
                net.close(conn);
                *link = Link { guest: link.guest, ..Link::new(std::mem::take(&mut link.address), now) };
                redialled.push(*id);
            }
        }
        redialled.into_iter().for_each(|id| self.notify_order(PeerOut::Down { id, refused: false }));
        for id in gone {
            if let Some(conn) = self.links.remove(&id).and_then(|link| link.state.conn()) {
                net.close(conn);
                self.notify_order(PeerOut::Down { id, refused: false });
            }
        }
        for (id, address) in members {
            self.links.entry(id).or_insert_with(|| Link::new(address, now));
        }
    }
}

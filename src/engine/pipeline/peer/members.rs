//! Keeps the set of links in line with the membership, resolves the members' addresses, and checks
//! their certificates.

use std::net::{IpAddr, SocketAddr};

use quorate_base::ports::{NameResolver, Net};
use quorate_base::{Identity, Nanos, NodeId};

use super::{Link, PeerOut, Peers, has_inbound_from};

/// Resolves a member's address. Returns `None` for a host name that is not resolved yet.
pub fn resolve(resolver: Option<&dyn NameResolver>, address: &str) -> Option<SocketAddr> {
    address.parse().ok().or_else(|| resolver?.resolve(address))
}

/// Replaces an unspecified IP address with the connection's source address. A node whose address is
/// a host name announces only its port.
pub fn effective_address(announced: SocketAddr, remote_ip: Option<IpAddr>) -> SocketAddr {
    let ip = remote_ip.filter(|_| announced.ip().is_unspecified()).unwrap_or(announced.ip());
    SocketAddr::new(ip, announced.port())
}

impl Peers {
    /// Enables host names in member addresses.
    pub fn set_resolver(&mut self, resolver: Box<dyn NameResolver>) {
        self.resolver = Some(resolver);
    }

    /// Makes certificates identify members by host instead of by node id.
    pub fn enable_host_verification(&mut self) {
        self.verifies_by_host = true;
    }

    /// Whether a certificate is valid for node `id`, which connects from `remote_ip`. An
    /// unencrypted connection has no certificate and passes this check. The handshake later checks
    /// the secret, if the cluster has one.
    pub(super) fn is_certificate_valid_for(
        &self,
        identity: Option<&Identity>,
        id: NodeId,
        remote_ip: Option<IpAddr>,
    ) -> bool {
        let Some(identity) = identity else { return true };
        if !self.verifies_by_host {
            return identity.nodes.contains(&id);
        }
        match self.links.get(&id) {
            Some(link) => identity.matches_host(link.host()),
            // The peer is not in this node's configuration yet, so its certificate must name the IP
            // address that it connects from.
            None => remote_ip.is_some_and(|ip| identity.matches_host(&ip.to_string())),
        }
    }

    /// Removes the link to node `id`. If the link has a connection, closes it and notifies the
    /// order stage.
    pub(super) fn remove_link(&mut self, id: NodeId, net: &mut impl Net) {
        if let Some(conn) = self.links.remove(&id).and_then(|link| link.state.conn()) {
            net.close(conn);
            self.notify_order(PeerOut::Down { id, refused: false });
        }
    }

    /// Adds and removes links so that they match `members`.
    pub(super) fn update_links(
        &mut self,
        now: Nanos,
        members: Vec<(NodeId, String)>,
        net: &mut impl Net,
    ) {
        let address_of =
            |id: &NodeId| members.iter().find(|member| member.0 == *id).map(|member| &member.1);
        let mut removed_ids = Vec::new();
        for (id, link) in &mut self.links {
            match address_of(id) {
                Some(address) if *address == link.address => link.is_non_member = false,
                None if link.is_non_member => {}
                // A peer that is missing from the local configuration may have a newer log. Keep
                // the link while that peer is connected.
                None if has_inbound_from(&self.inbounds, *id) => {
                    let inbound = self
                        .inbounds
                        .values()
                        .find(|inbound| inbound.sender.is_some_and(|sender| sender.id == *id));
                    link.is_non_member = true;
                    link.recipient = inbound.and_then(|inbound| inbound.key);
                }
                _ => removed_ids.push(*id),
            }
        }
        // Redial the links that were opened before this node knew its own address. The new hello
        // carries that address, so the other node can respond even if its configuration does not
        // list this node.
        let has_local_address = self.address.is_some();
        let mut redialled_ids = Vec::new();
        for (id, link) in
            self.links.iter_mut().filter(|(_, link)| has_local_address && !link.has_sent_address)
        {
            if let Some(conn) = link.state.conn() {
                net.close(conn);
                let Link { is_non_member, recipient, .. } = *link;
                *link = Link {
                    is_non_member,
                    recipient,
                    ..Link::new(std::mem::take(&mut link.address), now)
                };
                redialled_ids.push(*id);
            }
        }
        redialled_ids
            .into_iter()
            .for_each(|id| self.notify_order(PeerOut::Down { id, refused: false }));
        removed_ids.into_iter().for_each(|id| self.remove_link(id, net));
        for (id, address) in members {
            self.links.entry(id).or_insert_with(|| Link::new(address, now));
        }
    }
}

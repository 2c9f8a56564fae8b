//! Checks other nodes against the configuration.

use std::net::IpAddr;

use quorate_base::{Fingerprint, Identity, MemberId, NodeId, host_of};

use super::member_list::MemberList;

/// The members and their keys, as the order stage has last announced them.
#[derive(Debug, Default)]
pub struct Members {
    list: MemberList,
    /// The key that each member must authenticate with.
    keys: Vec<(MemberId, Fingerprint)>,
    /// Whether certificates identify members by host instead of by node id.
    verifies_by_host: bool,
}

impl Members {
    pub fn update(&mut self, list: MemberList, keys: Vec<(MemberId, Fingerprint)>) {
        self.list = list;
        self.keys = keys;
    }

    pub fn enable_host_verification(&mut self) {
        self.verifies_by_host = true;
    }

    pub fn list(&self) -> &MemberList {
        &self.list
    }

    pub fn is_joining(&self) -> bool {
        self.list.config().members().is_empty()
    }

    /// Whether the configuration does not record this incarnation.
    pub fn is_non_member(&self, node: MemberId) -> bool {
        let member = self.list.config().member(node.id);
        member.is_none_or(|member| member.incarnation != node.incarnation)
    }

    // Keys.

    /// Whether the configuration records keys yet.
    pub fn has_keys(&self) -> bool {
        self.list.config().has_keys()
    }

    pub fn node_with_key(&self, key: Fingerprint) -> Option<NodeId> {
        self.list.config().member_by_key(key).map(|member| member.id)
    }

    /// Whether a key other than `key` is recorded for this member.
    pub fn has_wrong_key(&self, from: MemberId, key: Option<Fingerprint>) -> bool {
        self.keys.iter().any(|(member, recorded_key)| *member == from && Some(*recorded_key) != key)
    }

    /// Whether a query for `page` must be signed by a member. A joining node knows no member's key,
    /// so it serves only its status page, `node`.
    pub fn requires_key(&self, page: &str) -> bool {
        self.has_keys() || self.is_joining() && page != "node"
    }

    // Certificates.

    /// Whether a certificate is valid for node `id`. `link_host` is the host at which this
    /// node dials that node. An unencrypted connection has no certificate and passes this check.
    /// The handshake later checks the secret, if the cluster has one.
    pub fn is_certificate_valid(
        &self,
        identity: Option<&Identity>,
        id: NodeId,
        link_host: Option<&str>,
        remote_ip: Option<IpAddr>,
    ) -> bool {
        let Some(identity) = identity else { return true };
        if !self.verifies_by_host {
            return identity.nodes.contains(&id);
        }

        match link_host {
            Some(host) => identity.matches_host(host),
            // The peer is not in this node's configuration yet, so its certificate must name the IP
            // address that it connects from.
            None => remote_ip.is_some_and(|ip| identity.matches_host(&ip.to_string())),
        }
    }

    /// Whether a certificate is valid for the node that was dialled at `address`. `id` is `None` if
    /// any node may respond there.
    pub fn is_valid_responder(
        &self,
        identity: &Identity,
        id: Option<NodeId>,
        address: &str,
    ) -> bool {
        match id {
            _ if self.verifies_by_host => identity.matches_host(host_of(address)),
            Some(id) => identity.nodes.contains(&id),
            None => !identity.nodes.is_empty(),
        }
    }

    /// Whether the holder of this certificate may send queries, which are reserved for nodes.
    pub fn may_query(&self, identity: Option<&Identity>) -> bool {
        self.verifies_by_host || identity.is_none_or(|identity| !identity.nodes.is_empty())
    }
}

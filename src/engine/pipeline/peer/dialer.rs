//! Resolves addresses, and issues the tokens that identify dials.

use std::net::SocketAddr;

use quorate_base::NodeId;
use quorate_base::ports::NameResolver;

/// The low byte of a token is the id of the dialled node, or zero for a key lookup. The higher bits
/// make tokens increase with each dial.
#[derive(Debug, Default)]
pub struct Dialer {
    /// Resolves members' host names.
    resolver: Option<Box<dyn NameResolver>>,
    dial_count: u64,
}

impl Dialer {
    pub fn set_resolver(&mut self, resolver: Box<dyn NameResolver>) {
        self.resolver = Some(resolver);
    }

    /// Resolves a member's address. Returns `None` for a host name that is not resolved yet.
    pub fn resolve(&self, address: &str) -> Option<SocketAddr> {
        address.parse().ok().or_else(|| self.resolver.as_ref()?.resolve(address))
    }

    pub fn link_token(&mut self, id: NodeId) -> u64 {
        self.lookup_token() | u64::from(id.0)
    }

    pub fn lookup_token(&mut self) -> u64 {
        self.dial_count += 1;
        self.dial_count << 8
    }

    /// The node for which `link_token` has issued this token.
    pub fn node_of(token: u64) -> NodeId {
        NodeId(token as u8)
    }
}

//! The interface of the clients that send recorded requests.

use quorate_codecs::DecodeError;

use crate::bindings::Bindings;
use crate::record::{Protocol, Request};
use crate::{consul, etcd, zk};

/// A server's reply, without the framing of its protocol.
#[derive(Clone, Debug, Default)]
pub struct Reply {
    /// See `Outcome::code`.
    pub code: i32,
    /// ZooKeeper's zxid, or Consul's index.
    pub(crate) index: u64,
    /// It is empty if the reply was too large to keep.
    pub(crate) body: Vec<u8>,
    pub(crate) is_gzip: bool,
    pub(crate) size_bytes: usize,
}

#[derive(Debug)]
pub enum Received {
    /// The reply to the request with this tag.
    Reply(u64, Reply),
    /// A number of watch events.
    Events(u32),
}

/// The credentials of a replay. A trace has none.
#[derive(Clone, Default)]
pub struct Login {
    /// A name and a password, for ZooKeeper and etcd.
    pub user: Option<(String, String)>,
    /// For Consul.
    pub token: Option<String>,
}

/// The protocol state of one client. It outlives its connection, so that a session can continue at
/// another server.
pub trait Client {
    /// Begins a connection, and forgets the requests of the previous one.
    fn connect(&mut self, out: &mut Vec<u8>);

    /// Whether the connection has room for the request. It may first write a handshake.
    fn prepare(&mut self, request: &Request, out: &mut Vec<u8>) -> bool;

    /// `prepare` must have returned true. The request must be in the client's protocol.
    fn send(&mut self, tag: u64, request: &Request, bindings: &Bindings, out: &mut Vec<u8>);

    /// Takes complete messages off the front of `input`.
    fn receive(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        received: &mut Vec<Received>,
    ) -> Result<(), DecodeError>;
}

impl Protocol {
    pub fn new_client(self, login: &Login) -> Box<dyn Client> {
        match self {
            Protocol::Zk => Box::new(zk::ZkClient::new(login)),
            Protocol::Etcd => Box::new(etcd::EtcdClient::new(login)),
            Protocol::Consul => Box::new(consul::ConsulClient::new(login)),
        }
    }
}

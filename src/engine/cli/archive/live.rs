//! What a plug-in supplies for the commands on a prefix.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use quorate_api::keyspace::{Content, Entry, Keyspace};
use quorate_base::host_of;
use quorate_tls::{self as tls, Socket};

use crate::nodes::TlsFiles;

/// The timeout for connecting, and for each read.
pub const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// A protocol whose keys the commands on an archive can show and restore.
#[derive(Clone, Copy)]
pub struct KeyProtocol {
    /// The value of `--protocol`.
    pub name: &'static str,
    /// The key of its address in the `cluster.json` of `quorate dev`.
    pub listener: &'static str,
    pub default_server: &'static str,
    pub keyspace: &'static dyn Keyspace,
    pub connect: fn(&Server<'_>) -> Result<Box<dyn LiveKeys>>,
}

/// A client port of the running cluster, and the credentials for it.
#[derive(Clone, Copy)]
pub struct Server<'a> {
    pub address: &'a str,
    pub tls: Option<TlsFiles<'a>>,
    /// A name and a password.
    pub user: Option<(&'a str, &'a str)>,
}

impl Server<'_> {
    pub fn tls_config(&self) -> Result<Option<Arc<rustls::ClientConfig>>> {
        Ok(self.tls.map(|(ca, client_cert)| tls::client_config(ca, client_cert)).transpose()?)
    }
}

/// Connects to `address`, which is `HOST:PORT`.
pub fn open_socket(address: &str, tls: Option<&Arc<rustls::ClientConfig>>) -> Result<Socket> {
    let open = || {
        let resolved = address.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
        let stream =
            TcpStream::connect_timeout(&resolved.ok_or(io::ErrorKind::NotFound)?, IO_TIMEOUT)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Socket::new(stream, host_of(address), tls)
    };
    open()
        .map_err(|error| anyhow!("{address}: {error}; check the address, and whether it needs TLS"))
}

/// A key as the running cluster has it.
#[derive(Clone, Debug, Default)]
pub struct LiveKey {
    pub content: Content,
    /// What a conditional write compares.
    pub version: [u64; 2],
    /// Why the key must not be overwritten, such as `it has a lease`.
    pub protection: Option<&'static str>,
}

pub enum PutOutcome {
    Written,
    /// The key has changed since it was read.
    Conflict,
    /// The server refuses this key, but may accept others.
    Refused(String),
}

/// A connection to the running cluster. It makes only the requests of an ordinary client.
pub trait LiveKeys {
    fn get(&mut self, key: &[u8]) -> Result<Option<LiveKey>>;

    /// Writes the entry if its key is still as `expected`. `None` means that it does not exist.
    fn put(&mut self, entry: &Entry, expected: Option<&LiveKey>) -> Result<PutOutcome>;
}

impl PutOutcome {
    pub fn from_condition(has_held: bool) -> PutOutcome {
        if has_held { PutOutcome::Written } else { PutOutcome::Conflict }
    }
}

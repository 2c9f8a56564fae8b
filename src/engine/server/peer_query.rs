//! Sends a one-off query to another node's peer port, outside the regular links between members.
//! See `pipeline::peer::PeerQuery`.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use quorate_base::NodeId;
use quorate_pipeline::peer::{CHALLENGE_PREFIX, DirKey, PeerQuery, Secrets, decode_response};
use quorate_tls::Socket;
use rustls::ClientConfig;

/// The maximum size of a response, in bytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The node to query, and the credentials to present to it.
pub struct QueryTarget<'a> {
    pub address: SocketAddr,
    /// The host name that the node's certificate must contain, if `tls` verifies names.
    pub host: &'a str,
    pub tls: Option<&'a Arc<ClientConfig>>,
    pub secrets: Option<&'a Secrets>,
    /// The id of the queried member. Only `PeerQuery::Page` uses this field and `key`, which is the
    /// key of the local data directory.
    pub node: NodeId,
    pub key: Option<&'a DirKey>,
}

/// Sends `query` and returns the response. `timeout` applies separately to establishing the
/// connection and to each read and write.
pub fn query_peer(
    target: &QueryTarget<'_>,
    query: &PeerQuery,
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    let mut socket = target.connect(timeout)?;
    socket.write_all(&query.encode())?;

    let mut input = Vec::new();
    let mut buf = [0; 4096];
    loop {
        let count = socket.read(&mut buf)?;
        let is_closed = count == 0;
        input.extend_from_slice(&buf[..count]);

        if !is_closed && let Some(challenge) = input.strip_prefix(CHALLENGE_PREFIX) {
            let Some(challenge) = challenge.first_chunk() else { continue };
            target.check_has_secret(query)?;

            let proof =
                query.challenge_response(target.node, challenge, target.secrets, target.key);
            socket.write_all(&proof)?;
            input.clear();
        } else if let Some(response) = decode_response(&input).map_err(io::Error::other)? {
            return Ok(response.to_vec());
        } else if is_closed {
            let message = "it closed the connection; check the certificates, or the secret";
            return Err(io::Error::other(message));
        } else if input.len() > RESPONSE_BYTES_MAX {
            return Err(io::Error::other("its response is too long"));
        }
    }
}

impl QueryTarget<'_> {
    fn connect(&self, timeout: Duration) -> io::Result<Socket> {
        let stream = TcpStream::connect_timeout(&self.address, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Socket::new(stream, self.host, self.tls)
    }

    /// Fails if only the cluster's secret can answer a challenge to `query`, and it is missing.
    fn check_has_secret(&self, query: &PeerQuery) -> io::Result<()> {
        if self.secrets.is_none() && *query == PeerQuery::Members {
            let message = "it requires the cluster's secret: name its file as peer-secret";
            return Err(io::Error::other(message));
        }
        Ok(())
    }
}

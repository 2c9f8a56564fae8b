//! Sends admin queries to other members. The queries go to the peer ports, because admin ports
//! usually listen only on loopback.

use std::io::{self, ErrorKind};
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::Member;
use quorate_pipeline::peer::{DirKey, PeerQuery, Secrets};
use quorate_runtime::clock;
use quorate_runtime::key_ring::KeyRing;
use serde_json::Value;
use tokio::sync::oneshot;

use crate::peer_query::{QueryTarget, query_peer};

/// The timeout for each network operation of a status query. It is short because open dashboards
/// repeat the query anyway. A member that takes longer is shown as unreachable.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a member has no usable response to a query. The texts follow a mention of the
/// member, so they refer to it as "it".
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("its process does not run")]
    NotRunning,
    #[error("it closed the connection: its process may have ended")]
    Closed,
    #[error("it does not respond in time")]
    TimedOut,
    #[error("it runs with a new data directory")]
    NewDirectory,
    #[error("it runs with an old copy of its data directory")]
    OldCopy,
    #[error(transparent)]
    Other(io::Error),
}

impl PeerError {
    /// Whether the member has refused the query, because it does not know this node's data
    /// directory.
    pub fn is_refusal(&self) -> bool {
        let PeerError::Other(error) = self else { return false };
        error.to_string().starts_with("it responds only to members")
    }
}

impl From<io::Error> for PeerError {
    fn from(error: io::Error) -> PeerError {
        match error.kind() {
            ErrorKind::ConnectionRefused => PeerError::NotRunning,
            ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof => PeerError::Closed,
            ErrorKind::WouldBlock | ErrorKind::TimedOut => PeerError::TimedOut,
            _ => PeerError::Other(error),
        }
    }
}

#[derive(Clone, Default)]
pub struct PeerClient {
    /// The TLS keys, or `None` if peer connections do not use TLS.
    pub keys: Option<Arc<KeyRing>>,
    pub secrets: Option<Secrets>,
    /// The private key that is stored in this node's data directory. The node uses it to
    /// authenticate itself to other members.
    pub key: Option<Arc<DirKey>>,
}

impl PeerClient {
    /// Queries all members concurrently, so that a hung member does not delay the others. Returns
    /// the responses in the order of `members`.
    pub async fn query_all(
        &self,
        members: &[Member],
        page: &str,
        timeout: Duration,
    ) -> Vec<Result<Value, PeerError>> {
        let queries: Vec<_> =
            members.iter().map(|member| self.query_one(member, page.to_owned(), timeout)).collect();

        let mut results = Vec::new();
        for query in queries {
            results.push(query.await);
        }
        results
    }

    /// Starts a query immediately, on another thread. The returned future waits for the response.
    pub fn query_one(
        &self,
        member: &Member,
        page: String,
        timeout: Duration,
    ) -> impl Future<Output = Result<Value, PeerError>> {
        let member = member.clone();
        let client = self.clone();

        // Unlike `spawn_blocking`, this does not panic if the process may start no more threads.
        let (sender, receiver) = oneshot::channel();
        let thread = quorate_runtime::thread_quota::PEER_QUERIES.acquire().and_then(|permit| {
            quorate_runtime::threads::spawn("peer-query", move || {
                let _permit = permit;
                let result = client.query_blocking(&member, &PeerQuery::Page(page), timeout);
                let _ = sender.send(result);
            })
        });

        async move {
            thread?;
            Ok(receiver.await.map_err(io::Error::other)??)
        }
    }

    fn query_blocking(
        &self,
        member: &Member,
        query: &PeerQuery,
        timeout: Duration,
    ) -> io::Result<Value> {
        let mut addresses = member.address.to_socket_addrs()?;
        let address =
            addresses.next().ok_or_else(|| io::Error::other("its host name does not resolve"))?;

        let keys = self.keys.as_ref().map(|keys| keys.current());
        let target = QueryTarget {
            address,
            // This is a placeholder. The host name is not checked, because the certificate and the
            // response identify the node.
            host: "0.0.0.0",
            tls: keys.as_ref().and_then(|keys| keys.outbound.as_ref()),
            secrets: self.secrets.as_ref(),
            node: member.id,
            key: self.key.as_deref(),
        };

        let sent_ms = clock::wall_ms();
        let mut response: Value = serde_json::from_slice(&query_peer(&target, query, timeout)?)?;
        if let Some(remote_ms) = response["clock_ms"].as_u64() {
            response["ahead_ms"] = clock_skew_ms(remote_ms, sent_ms, clock::wall_ms()).into();
        }

        check_response(member, &response)?;
        Ok(response)
    }
}

/// Fails if the response reports an error, or comes from another node than `member`.
fn check_response(member: &Member, response: &Value) -> io::Result<()> {
    if let Some(error) = response["error"].as_str() {
        return Err(io::Error::other(error));
    }

    if let Some(id) = response["status"]["node"].as_u64()
        && id != u64::from(member.id.0)
    {
        let message = format!("node {id} responds at its address, {}", member.address);
        return Err(io::Error::other(message));
    }
    Ok(())
}

/// Returns the smallest clock offset that is consistent with `remote_ms` having been read between
/// `sent_ms` and `received_ms`. The offset is positive if the remote clock is ahead.
fn clock_skew_ms(remote_ms: u64, sent_ms: u64, received_ms: u64) -> i64 {
    remote_ms as i64 - remote_ms.clamp(sent_ms, received_ms.max(sent_ms)) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_excludes_the_network_delay() {
        let skews_ms =
            [990, 1000, 1015, 1020, 5000].map(|remote_ms| clock_skew_ms(remote_ms, 1000, 1020));
        assert_eq!(skews_ms, [-10, 0, 0, 0, 3980]);
        assert_eq!(clock_skew_ms(700, 1000, 900), -300, "this clock was set back meanwhile");
    }
}

//! The configuration of a client: servers, time limits, session and TLS.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_tls::{self as tls, BadTls};

/// The addresses of the servers, and the time limits.
#[derive(Clone, Debug)]
pub struct Config {
    /// `host:port` of every server's native door. The client tries them in turn.
    pub servers: Vec<String>,
    /// The time limit for one server to accept a connection and to answer the greeting.
    pub connect_timeout: Duration,
    /// The time limit of a request, including all reconnections.
    pub timeout: Duration,
    /// The exactly-once session for writes, if any.
    pub session: Option<Session>,
    /// For doors with TLS; `None`: without TLS.
    pub tls: Option<Tls>,
    /// The maximum number of pending requests. Further requests wait.
    pub outstanding: usize,
}

/// The trusted authorities, and the client's certificate.
#[derive(Clone, Debug)]
pub struct Tls(pub(super) Arc<rustls::ClientConfig>);

impl Tls {
    /// Reads PEM files: the servers' authorities, and the client's certificate and key. Servers require these by default.
    pub fn load(ca: &Path, own: Option<(&Path, &Path)>) -> Result<Tls, BadTls> {
        tls::client(ca, own).map(Tls)
    }
}

/// The wanted properties of the exactly-once session. The server may grant less.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// The maximum number of pending writes.
    pub window: u16,
    /// How long the session survives without a connection.
    pub ttl: Duration,
}

impl Default for Session {
    fn default() -> Session {
        Session { window: 256, ttl: Duration::from_secs(30) }
    }
}

impl Config {
    pub fn new<S: Into<String>>(servers: impl IntoIterator<Item = S>) -> Config {
        Config {
            servers: servers.into_iter().map(Into::into).collect(),
            connect_timeout: Duration::from_secs(2),
            timeout: Duration::from_secs(10),
            session: None,
            tls: None,
            outstanding: 1024,
        }
    }

    /// Writes take effect exactly once, even if connections or leaders change, as long as the session lives.
    pub fn exactly_once(mut self, session: Session) -> Config {
        self.session = Some(session);
        self
    }

    /// Uses TLS: each server's certificate must be valid for its host name in `servers`.
    pub fn tls(mut self, tls: Tls) -> Config {
        self.tls = Some(tls);
        self
    }

    pub fn timeout(mut self, timeout: Duration) -> Config {
        self.timeout = timeout;
        self
    }
}

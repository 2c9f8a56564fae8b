//! The configuration of a client: servers, timeouts, session and TLS.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_tls::{self as tls, TlsError};

/// The server addresses and connection settings of a client.
#[derive(Clone, Debug)]
pub struct Config {
    /// The `host:port` address of each server's native door. The client tries them in turn.
    pub servers: Vec<String>,
    /// The timeout for connecting to one server, including the handshake.
    pub connect_timeout: Duration,
    /// The timeout of a request, including all reconnections.
    pub timeout: Duration,
    /// The exactly-once session for writes, if any.
    pub session: Option<Session>,
    /// The TLS settings, or `None` for plaintext.
    pub tls: Option<Tls>,
    /// The maximum number of pending requests. Further requests wait.
    pub outstanding_max: usize,
}

/// The trusted CA certificates and the optional client certificate.
#[derive(Clone, Debug)]
pub struct Tls(pub(super) Arc<rustls::ClientConfig>);

impl Tls {
    /// Loads the CA certificates and the client's certificate and key from PEM files. By default, servers require a client
    /// certificate.
    pub fn load(ca: &Path, client_cert: Option<(&Path, &Path)>) -> Result<Tls, TlsError> {
        tls::client_config(ca, client_cert).map(Tls)
    }
}

/// The requested parameters of an exactly-once session. The server may grant smaller values.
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
            outstanding_max: 1024,
        }
    }

    /// Enables a session in which writes take effect exactly once, even if connections or leaders change, as long as the session
    /// lives.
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

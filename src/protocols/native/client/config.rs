//! The configuration of a client: servers, timeouts, session and TLS.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_tls::{self as tls, TlsError};

const FAILOVER_TIMEOUT_MIN: Duration = Duration::from_millis(20);
const FOREVER: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The server addresses and connection settings of a client.
#[derive(Clone, Debug)]
pub struct Config {
    /// The `host:port` address of each server's native door. The client prefers the first, and
    /// tries the others in turn.
    pub servers: Vec<String>,
    /// The timeout for connecting to one server, including the handshake.
    pub connect_timeout: Duration,
    /// The timeout of a request, including all reconnections.
    pub timeout: Duration,
    /// How soon the client leaves a server that has vanished or has lost its peers. The client
    /// pings after half of this time, and asks the other servers after the other half. It leaves
    /// only if one of them responds. Requests that are safe to repeat move to another server
    /// sooner, once their server has been silent for a tenth of this time.
    pub failover_timeout: Duration,
    /// If set, writes use an exactly-once session with these parameters.
    pub session: Option<Session>,
    /// The TLS settings, or `None` for plaintext.
    pub tls: Option<Tls>,
    /// The maximum number of requests that may await a response. Starting a further request blocks
    /// until one completes.
    pub outstanding_max: usize,
    /// How long the client spins for a response before it sleeps. This saves a wake-up, and needs
    /// an idle CPU.
    pub busy_poll: Duration,
}

/// The trusted CA certificates and the optional client certificate.
#[derive(Clone, Debug)]
pub struct Tls(pub(super) Arc<rustls::ClientConfig>);

impl Tls {
    /// Loads the trusted CA certificates from the PEM file `ca`. `client_cert` holds the paths of
    /// the client's certificate and key, which servers require by default.
    pub fn load(ca: &Path, client_cert: Option<(&Path, &Path)>) -> Result<Tls, TlsError> {
        tls::client_config(ca, client_cert).map(Tls)
    }
}

/// The requested parameters of an exactly-once session. The server may grant smaller values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// The maximum number of writes that may await a response at the same time.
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
            failover_timeout: Duration::from_secs(1),
            session: None,
            tls: None,
            outstanding_max: 1024,
            busy_poll: Duration::ZERO,
        }
    }

    /// Enables an exactly-once session. As long as the session has not expired, each write takes
    /// effect exactly once, even across reconnections and changes of leader.
    pub fn exactly_once(mut self, session: Session) -> Config {
        self.session = Some(session);
        self
    }

    /// Enables TLS. Each server's certificate must be valid for its host name in `servers`.
    pub fn tls(mut self, tls: Tls) -> Config {
        self.tls = Some(tls);
        self
    }

    pub fn busy_poll(mut self, time: Duration) -> Config {
        self.busy_poll = time;
        self
    }

    pub fn timeout(mut self, timeout: Duration) -> Config {
        self.timeout = timeout;
        self
    }

    pub fn failover_timeout(mut self, timeout: Duration) -> Config {
        self.failover_timeout = timeout;
        self
    }

    /// A fraction of `failover_timeout`.
    pub(crate) fn failover_part(&self, divisor: u32) -> Duration {
        self.failover_timeout.clamp(FAILOVER_TIMEOUT_MIN, FOREVER) / divisor
    }
}

/// The time at which `timeout` ends. Unlike an addition, this accepts `Duration::MAX`.
pub(crate) fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(FOREVER)
}

//! The certificates and keys that a node's connections use at present.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate_api::Protocols;
use quorate_api::door::{ListenerSpec, TlsMode};
use quorate_base::ports::Listener;
use quorate_tls::{CertInfo, TrustStore};
use rustls::{ClientConfig, ServerConfig};

/// The rustls configuration for each kind of connection. A kind whose configuration is `None` does
/// not use TLS.
#[derive(Default)]
pub struct TlsConfigs {
    pub doors: Option<Arc<ServerConfig>>,
    /// Like `doors`, for listeners that also serve HTTP/2.
    pub http2: Option<Arc<ServerConfig>>,
    /// The configuration of the admin port, which also accepts clients without a certificate and
    /// limits their permissions. With `HostTls`, this field equals `doors`.
    pub admin: Option<Arc<ServerConfig>>,
    pub peers: Option<Arc<ServerConfig>>,
    pub outbound: Option<Arc<ClientConfig>>,
    /// Verifies the certificates of peers. `None` if peers do not authenticate with certificates.
    pub trust: Option<Arc<TrustStore>>,
    pub cert_info: Vec<CertInfo>,
}

impl TlsConfigs {
    /// `spec` is `None` for the peer port.
    fn for_listener(&self, spec: Option<&ListenerSpec>) -> Option<&Arc<ServerConfig>> {
        match spec {
            None => self.peers.as_ref(),
            Some(spec) if spec.tls == TlsMode::Off => None,
            Some(spec) if spec.http2 => self.http2.as_ref(),
            Some(_) => self.doors.as_ref(),
        }
    }
}

/// The current TLS configuration, shared by all event loops and the admin server.
pub struct KeyRing {
    current: Mutex<Arc<TlsConfigs>>,
    /// The number of successful reloads.
    version: AtomicU64,
    protocols: Protocols,
}

impl KeyRing {
    pub fn new(configs: TlsConfigs, protocols: Protocols) -> KeyRing {
        KeyRing { current: Mutex::new(Arc::new(configs)), version: AtomicU64::new(0), protocols }
    }

    pub fn current(&self) -> Arc<TlsConfigs> {
        self.current.lock().expect("the mutex is not poisoned").clone()
    }

    /// The configuration for connections to `listener`, or `None` if they do not use TLS.
    pub fn server_config(&self, listener: Listener) -> Option<Arc<ServerConfig>> {
        self.current().for_listener(self.protocols.listener(listener)).cloned()
    }

    pub fn listener_name(&self, listener: Listener) -> &'static str {
        listener_name(&self.protocols, listener)
    }

    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Makes new connections use `configs`.
    pub fn replace(&self, configs: TlsConfigs) {
        *self.current.lock().expect("the mutex is not poisoned") = Arc::new(configs);
        self.version.fetch_add(1, Ordering::Release);
    }
}

/// The name of a door's listener, or `peer`.
pub fn listener_name(protocols: &Protocols, listener: Listener) -> &'static str {
    protocols.listener(listener).map_or("peer", |spec| spec.name)
}

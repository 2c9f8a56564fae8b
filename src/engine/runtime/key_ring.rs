//! Certificates and keys for a node's connections. They are loaded at startup and reloaded when the
//! files change. A reload keeps existing connections open, except those of peers whose certificates
//! have been revoked.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate_api::Protocols;
use quorate_api::door::{ListenerSpec, TlsMode};
use quorate_base::ports::Listener;
use quorate_tls::{self as tls, AllowedNames, CertInfo, Credentials, TlsError, TrustStore};
use rustls::{ClientConfig, ServerConfig};

use crate::config::{self, ClientAuth, Config, HostTls};
use crate::reload::Reloader;

/// The rustls configuration for each kind of connection. A kind whose configuration is `None` does
/// not use TLS.
#[derive(Default)]
pub struct TlsConfigs {
    doors: Option<Arc<ServerConfig>>,
    /// Like `doors`, for listeners that also serve HTTP/2.
    http2: Option<Arc<ServerConfig>>,
    /// The configuration of the admin port, which also accepts clients without a certificate and
    /// limits their permissions. With `HostTls`, this field equals `doors`.
    pub admin: Option<Arc<ServerConfig>>,
    peers: Option<Arc<ServerConfig>>,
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

    /// Reads the certificate and key files. Checks that they match each other, and that the
    /// certificate is issued to this node. Returns `None` if TLS is not configured.
    fn read(config: &Config) -> Result<Option<TlsConfigs>, TlsError> {
        if let Some(host_tls) = &config.host_tls {
            return TlsConfigs::from_host_tls(host_tls).map(Some);
        }
        let Some((options, client_auth)) = &config.tls else { return Ok(None) };

        let credentials = Credentials::load(options)?;
        credentials.check()?;
        if config.members.len() > 1 && !credentials.node_ids().contains(&config.node) {
            let reason = format!(
                "peers will not accept it for node {}: it lacks the name {}; issue a certificate \
                 with exactly this subject alternative name (DNS): a wildcard names no node",
                config.node,
                tls::node_name(config.node)
            );
            return Err(TlsError { file: options.cert.clone(), reason });
        }

        let require_cert = *client_auth == ClientAuth::Required;
        Ok(Some(TlsConfigs {
            doors: Some(credentials.server_config(require_cert, false)?),
            http2: Some(credentials.server_config(require_cert, true)?),
            admin: Some(credentials.server_config(false, false)?),
            peers: Some(credentials.server_config(true, false)?),
            outbound: Some(credentials.client_config(&AllowedNames::Node)?),
            trust: credentials.trust(),
            cert_info: credentials.describe(),
        }))
    }

    fn from_host_tls(
        HostTls { clients, client_auth, peers }: &HostTls,
    ) -> Result<TlsConfigs, TlsError> {
        let mut configs = TlsConfigs::default();
        if let Some(options) = clients {
            let credentials = Credentials::load(options)?;
            let require_cert = *client_auth == ClientAuth::Required;
            configs.doors = Some(credentials.server_config(require_cert, false)?);
            configs.http2 = Some(credentials.server_config(require_cert, true)?);
            configs.admin = configs.doors.clone();
            configs.cert_info = credentials.describe();
        }

        if let Some(options) = peers {
            let credentials = Credentials::load(options)?;
            configs.peers = Some(credentials.server_config(true, false)?);
            configs.outbound = Some(credentials.client_config(&options.allowed_names)?);
            configs.trust = credentials.trust();

            let mut cert_info = credentials.describe();
            cert_info.retain(|info| !configs.cert_info.contains(info));
            configs.cert_info.extend(cert_info);
        }
        Ok(configs)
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
    pub fn current(&self) -> Arc<TlsConfigs> {
        self.current.lock().expect("the mutex is not poisoned").clone()
    }

    /// The configuration for connections to `listener`, or `None` if they do not use TLS.
    pub fn server_config(&self, listener: Listener) -> Option<Arc<ServerConfig>> {
        self.current().for_listener(self.protocols.listener(listener)).cloned()
    }

    pub fn listener_name(&self, listener: Listener) -> &'static str {
        config::listener_name(&self.protocols, listener)
    }

    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Loads the certificates and keys. Returns `None` if TLS is not configured.
    pub fn open(config: &Config) -> Result<Option<Arc<KeyRing>>, TlsError> {
        let Some(configs) = TlsConfigs::read(config)? else { return Ok(None) };
        let current = Mutex::new(Arc::new(configs));
        let protocols = config.registry.protocols.clone();
        Ok(Some(Arc::new(KeyRing { current, version: AtomicU64::new(0), protocols })))
    }

    /// Returns a `Reloader` that reloads the keys when their files change.
    pub fn reloader(self: &Arc<KeyRing>, config: &Config) -> Reloader {
        let host_tls = config
            .host_tls
            .iter()
            .flat_map(|host_tls| [&host_tls.clients, &host_tls.peers])
            .flatten();
        let options = host_tls.chain(config.tls.iter().map(|(options, _)| options));
        let files = options.flat_map(|options| options.files().map(Path::to_owned)).collect();

        let key_ring = self.clone();
        let config = config.clone();
        Reloader::new(files, move || key_ring.reload(&config))
    }

    fn reload(&self, config: &Config) -> Result<(), TlsError> {
        let configs = TlsConfigs::read(config)?.expect("TLS was configured at startup");
        for CertInfo { kind, file, name, expires_at } in &configs.cert_info {
            tracing::info!("reloaded: {}, {kind} of {name:?}, until {expires_at}", file.display());
        }

        *self.current.lock().expect("the mutex is not poisoned") = Arc::new(configs);
        self.version.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

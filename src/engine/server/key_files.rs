//! Loads a node's certificates and keys at startup, and again when the files change. A reload keeps
//! existing connections open, except those of peers whose certificates have been revoked.

use std::path::Path;
use std::sync::Arc;

use quorate_runtime::key_ring::{KeyRing, TlsConfigs};
use quorate_tls::{self as tls, AllowedNames, CertInfo, Credentials, TlsError};

use crate::config::{ClientAuth, Config, HostTls};
use crate::reload::Reloader;

/// Loads the certificates and keys. Returns `None` if TLS is not configured.
pub fn open(config: &Config) -> Result<Option<Arc<KeyRing>>, TlsError> {
    let Some(configs) = read(config)? else { return Ok(None) };
    let protocols = config.registry.protocols.clone();
    Ok(Some(Arc::new(KeyRing::new(configs, protocols))))
}

/// Returns a `Reloader` that reloads the keys when their files change.
pub fn reloader(key_ring: &Arc<KeyRing>, config: &Config) -> Reloader {
    let host_tls =
        config.host_tls.iter().flat_map(|host_tls| [&host_tls.clients, &host_tls.peers]).flatten();
    let options = host_tls.chain(config.tls.iter().map(|(options, _)| options));
    let files = options.flat_map(|options| options.files().map(Path::to_owned)).collect();

    let key_ring = key_ring.clone();
    let config = config.clone();
    Reloader::new(files, move || reload(&key_ring, &config))
}

fn reload(key_ring: &KeyRing, config: &Config) -> Result<(), TlsError> {
    let configs = read(config)?.expect("TLS was configured at startup");
    for CertInfo { kind, file, name, expires_at } in &configs.cert_info {
        tracing::info!("reloaded: {}, {kind} of {name:?}, until {expires_at}", file.display());
    }

    key_ring.replace(configs);
    Ok(())
}

/// Reads the certificate and key files. Checks that they match each other, and that the
/// certificate is issued to this node. Returns `None` if TLS is not configured.
fn read(config: &Config) -> Result<Option<TlsConfigs>, TlsError> {
    if let Some(host_tls) = &config.host_tls {
        return from_host_tls(host_tls).map(Some);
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

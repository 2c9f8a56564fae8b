//! The TLS configuration: this node's certificates and its requirements for clients.

use quorate_base::keys::{ConfigError, config_error};
use quorate_tls as tls;

use crate::config::Args;

/// Whether clients of TLS doors must present a certificate. Peers must always present a
/// certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientAuth {
    #[default]
    Required,
    /// Clients may connect without a certificate, but a presented certificate must be valid.
    Optional,
}

/// etcd-style TLS, with separate settings for clients and peers. If `clients` or `peers` is `None`,
/// those connections use no TLS.
#[derive(Clone, Debug, Default)]
pub struct HostTls {
    pub clients: Option<tls::TlsOptions>,
    /// Whether clients must present a certificate. This setting applies only if `clients` has a CA
    /// file.
    pub client_auth: ClientAuth,
    pub peers: Option<tls::TlsOptions>,
}

impl Args {
    /// Validates the `tls-*` settings. The certificate, key and CA files must be given together or
    /// not at all.
    pub(super) fn tls(&self) -> Result<Option<(tls::TlsOptions, ClientAuth)>, ConfigError> {
        match (self.tls_cert.clone(), self.tls_key.clone(), self.tls_ca.clone()) {
            (Some(cert), Some(key), Some(ca)) => {
                let ca = Some(ca);
                let crl = self.tls_crl.clone();
                let options = tls::TlsOptions { cert, key, ca, crl, ..tls::TlsOptions::default() };
                Ok(Some((options, self.tls_client_auth.unwrap_or_default())))
            }
            (None, None, None) if self.tls_crl.is_some() => {
                Err(config_error("tls-crl", "needs --tls-cert, --tls-key and --tls-ca"))
            }
            (None, None, None) => Ok(None),
            (None, ..) => {
                Err(config_error("tls-cert", "is missing; TLS needs a certificate, a key and a CA"))
            }
            (_, None, _) => {
                Err(config_error("tls-key", "is missing; TLS needs a certificate, a key and a CA"))
            }
            (.., None) => {
                Err(config_error("tls-ca", "is missing; TLS needs a certificate, a key and a CA"))
            }
        }
    }
}

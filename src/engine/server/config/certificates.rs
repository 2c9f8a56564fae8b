//! The TLS configuration: this node's certificates and its requirements for clients.

use quorate_tls as tls;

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

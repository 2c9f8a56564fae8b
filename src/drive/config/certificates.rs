//! The certificates of this node, and what it requires of others.

use quorate_base::keys::{BadConfig, bad};
use quorate_tls as tls;

use crate::config::Args;

/// Whether clients of doors with TLS must show certificates. Peers always must.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Clients {
    #[default]
    Required,
    /// Clients may come without a certificate, but one that is shown must be valid.
    Optional,
}

/// Certificates as etcd uses them. `None`: without TLS.
#[derive(Clone, Debug, Default)]
pub struct ByHost {
    pub clients: Option<tls::Paths>,
    /// Applies if `clients` names authorities.
    pub demands: Clients,
    pub peers: Option<tls::Paths>,
}

impl Args {
    /// Either all three files must be given, or none.
    pub(super) fn tls(&self) -> Result<Option<(tls::Paths, Clients)>, BadConfig> {
        let (cert, key, ca) = (&self.tls_cert, &self.tls_key, &self.tls_ca);
        match (cert.clone(), key.clone(), ca.clone()) {
            (Some(cert), Some(key), Some(ca)) => {
                let (ca, crl) = (Some(ca), self.tls_crl.clone());
                let paths = tls::Paths { cert, key, ca, crl, ..tls::Paths::default() };
                Ok(Some((paths, self.tls_clients.unwrap_or_default())))
            }
            (None, None, None) if self.tls_crl.is_some() => {
                Err(bad("tls-crl", "needs --tls-cert, --tls-key and --tls-ca"))
            }
            (None, None, None) => Ok(None),
            (None, ..) => Err(bad("tls-cert", "is missing; TLS needs certificate, key and authorities")),
            (_, None, _) => Err(bad("tls-key", "is missing; TLS needs certificate, key and authorities")),
            (.., None) => Err(bad("tls-ca", "is missing; TLS needs certificate, key and authorities")),
        }
    }
}

//! Reads certificates from files, checks them, and makes configurations of rustls for doors, peers, clients and tools.
//!
//! Start with [`Papers`]: it loads the files that [`Paths`] names, and creates a node's server and client configurations.
//! [`client`] creates the configuration for a tool, and [`identity`] reads the identity from the other side's certificate.
//!
//! A node uses one certificate for all its connections. A name in it, such as `node-3.quorate`, proves the node's id to its
//! peers. So a client's certificate of the same authority cannot pass for a node's. A certificate for several nodes has the name
//! of each. `*.quorate` names no node, since a wildcard covers no name directly below the top.

mod authorities;
#[cfg(feature = "server")]
mod name;
#[cfg(feature = "server")]
mod node;
#[cfg(feature = "server")]
mod shown;
mod socket;
#[cfg(all(test, feature = "server"))]
mod tests;
#[cfg(feature = "server")]
mod trust;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, Error, RootCertStore};

use self::authorities::Verifiers;
pub use self::socket::Socket;
#[cfg(feature = "server")]
pub use self::{
    node::{Papers, Paths, client_of_anybody, identity, node_name},
    shown::Shown,
    trust::{Dialled, Names, Trust},
};

/// A file that cannot be used, the reason, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {why}", file = .file.display())]
pub struct BadTls {
    pub file: PathBuf,
    pub why: String,
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn bad(file: &Path, why: impl Into<String>) -> BadTls {
    BadTls { file: file.to_owned(), why: why.into() }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, BadTls> {
    let found = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match found {
        Ok(found) if found.is_empty() => Err(bad(file, "it holds no certificate in PEM form")),
        Ok(found) => Ok(found),
        Err(why) => Err(bad(file, format!("no certificates can be read: {why}"))),
    }
}

/// The configuration for clients of doors. `ca` has the servers' authorities, `own` the client's certificate and key.
pub fn client(ca: &Path, own: Option<(&Path, &Path)>) -> Result<Arc<ClientConfig>, BadTls> {
    let verifier = Verifiers::new(ca, &certificates(ca)?, |roots| {
        WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|e| bad(ca, e.to_string()))
    })?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| bad(ca, e.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let Some((cert, key)) = own else { return Ok(Arc::new(config.with_no_client_auth())) };
    let read = PrivateKeyDer::from_pem_file(key);
    let secret = read.map_err(|why| bad(key, format!("no private key can be read: {why}")))?;
    let config = config.with_client_auth_cert(certificates(cert)?, secret);
    Ok(Arc::new(config.map_err(|e| bad(key, format!("not the key of {}: {e}", cert.display())))?))
}

/// Describes an error of rustls in words that operators know.
pub fn words(why: &Error) -> String {
    use rustls::CertificateError as Certificate;
    match why {
        Error::InvalidCertificate(Certificate::Expired | Certificate::ExpiredContext { .. }) => {
            "the certificate has expired".into()
        }
        Error::InvalidCertificate(Certificate::UnknownIssuer) => "another authority has issued it".into(),
        Error::InvalidCertificate(Certificate::Revoked) => "the certificate has been revoked".into(),
        Error::General(why) => why.clone(),
        Error::NoCertificatesPresented => "no certificate was presented".into(),
        Error::InvalidMessage(_) => format!("the received data is not TLS ({why})"),
        why => why.to_string(),
    }
}

fn roots(ca: &Path, authorities: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, BadTls> {
    let mut roots = RootCertStore::empty();
    for certificate in authorities {
        let added = roots.add(certificate.clone());
        added.map_err(|e| bad(ca, format!("not a valid CA certificate: {e}")))?;
    }
    Ok(Arc::new(roots))
}

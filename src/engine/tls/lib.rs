//! Loads and validates certificates, and builds the rustls configurations for doors, peers, clients
//! and tools.
//!
//! Start with [`Credentials`], which loads the files in [`TlsOptions`] and creates a node's server
//! and client configurations. [`client_config`] creates the configuration for a tool, and
//! [`identity`] reads the identity from the remote side's certificate.
//!
//! A node uses one certificate for all its connections. A DNS name such as `node-3.quorate` in the
//! certificate proves the node's id to its peers, so a client certificate from the same CA cannot
//! impersonate a node. A certificate for several nodes lists each name. `*.quorate` matches no
//! node, because a wildcard directly below a top-level domain is not valid.

mod authorities;
#[cfg(feature = "server")]
mod cert_info;
#[cfg(feature = "server")]
mod name;
#[cfg(feature = "server")]
mod node;
mod socket;
#[cfg(all(test, feature = "server"))]
mod tests;
#[cfg(feature = "server")]
mod trust;
mod x509;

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
    cert_info::CertInfo,
    node::{Credentials, TlsOptions, identity, insecure_client_config, node_name},
    trust::{AllowedNames, ServerVerifier, TrustStore},
};

/// An unusable TLS file. `reason` describes the problem and, where possible, the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {reason}", file = .file.display())]
pub struct TlsError {
    pub file: PathBuf,
    pub reason: String,
}

/// Returns the cryptographic algorithms of all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange; see src/decisions.md")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Finds the file with the CA certificates that this system trusts.
pub fn system_ca_file() -> Option<&'static Path> {
    let paths = [
        "/etc/ssl/certs/ca-certificates.crt",
        "/etc/pki/tls/certs/ca-bundle.crt",
        "/etc/ssl/cert.pem",
    ];
    paths.map(Path::new).into_iter().find(|path| path.exists())
}

fn tls_error(file: &Path, reason: impl Into<String>) -> TlsError {
    TlsError { file: file.to_owned(), reason: reason.into() }
}

fn load_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certs =
        CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match certs {
        Ok(certs) if certs.is_empty() => {
            Err(tls_error(file, "it contains no certificate in PEM format"))
        }
        Ok(certs) => Ok(certs),
        Err(error) => Err(tls_error(file, format!("no certificates can be read: {error}"))),
    }
}

fn load_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_file(file)
        .map_err(|error| tls_error(file, format!("no private key can be read: {error}")))
}

/// Builds the TLS configuration for a client of a door. The file `ca` holds the CA certificates
/// against which servers are verified. `client_cert` holds the paths of the client's certificate
/// and private key.
pub fn client_config(
    ca: &Path,
    client_cert: Option<(&Path, &Path)>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let verifier = Verifiers::new(ca, &load_certificates(ca)?, |roots| {
        WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|e| tls_error(ca, e.to_string()))
    })?;

    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| tls_error(ca, e.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    let Some((cert, key)) = client_cert else { return Ok(Arc::new(config.with_no_client_auth())) };
    let config = config.with_client_auth_cert(load_certificates(cert)?, load_private_key(key)?);
    let config =
        config.map_err(|e| tls_error(key, format!("not the key of {}: {e}", cert.display())))?;
    Ok(Arc::new(config))
}

/// Describes a rustls error in terms that operators know.
pub fn describe_error(error: &Error) -> String {
    use rustls::CertificateError as Certificate;
    match error {
        Error::InvalidCertificate(Certificate::Expired | Certificate::ExpiredContext { .. }) => {
            "the certificate has expired".into()
        }
        Error::InvalidCertificate(Certificate::UnknownIssuer) => {
            "the certificate was issued by an unknown CA".into()
        }
        Error::InvalidCertificate(Certificate::Revoked) => {
            "the certificate has been revoked".into()
        }
        Error::General(error) => error.clone(),
        Error::NoCertificatesPresented => "no certificate was presented".into(),
        Error::InvalidMessage(_) => format!("the received data is not TLS ({error})"),
        error => error.to_string(),
    }
}

fn root_store(
    ca: &Path,
    authorities: &[CertificateDer<'static>],
) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in authorities {
        let result = roots.add(certificate.clone());
        result.map_err(|e| tls_error(ca, format!("not a valid CA certificate: {e}")))?;
    }
    Ok(Arc::new(roots))
}

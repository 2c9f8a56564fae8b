//! Verifies certificates against a CA file. Besides CAs, the file may list self-signed certificates
//! of individual clients or servers. Such a certificate is valid itself, but must not issue other
//! certificates. rustls lets every trust anchor issue certificates, so this module keeps two
//! verifiers.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use yasna::models::TaggedDerValue;

use super::x509::{self, Certificate, Extension};
use super::{TlsError, root_store};

const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1D, 0x13];
const KEY_USAGE: &[u8] = &[0x55, 0x1D, 0x0F];
/// The `keyCertSign` bit in the first byte of the key usage extension.
const KEY_CERT_SIGN: u8 = 0x04;

#[derive(Debug)]
pub struct Verifiers<V: ?Sized> {
    listed_certs: Vec<CertificateDer<'static>>,
    /// Trusts every certificate in the CA file as an anchor. Use it only to verify certificates
    /// that are themselves in that file.
    pub listed_verifier: Arc<V>,
    /// Verifies all other certificates against the listed CAs. `None` if the file contains no CA.
    issued_verifier: Option<Arc<V>>,
}

impl<V: ?Sized> Verifiers<V> {
    /// Creates both verifiers with `build`. `listed_certs` holds the certificates from the file
    /// `ca`.
    pub fn new(
        ca: &Path,
        listed_certs: &[CertificateDer<'static>],
        build: impl Fn(Arc<RootCertStore>) -> Result<Arc<V>, TlsError>,
    ) -> Result<Arc<Verifiers<V>>, TlsError> {
        let issuers: Vec<_> =
            listed_certs.iter().filter(|cert| can_issue(cert).unwrap_or(false)).cloned().collect();
        let listed_verifier = build(root_store(ca, listed_certs)?)?;
        let issued_verifier =
            if issuers.is_empty() { None } else { Some(build(root_store(ca, &issuers)?)?) };

        Ok(Arc::new(Verifiers {
            listed_certs: listed_certs.to_vec(),
            listed_verifier,
            issued_verifier,
        }))
    }

    pub fn is_listed(&self, certificate: &CertificateDer<'_>) -> bool {
        self.listed_certs.iter().any(|listed_cert| listed_cert == certificate)
    }

    /// Selects the verifier for the remote side's end-entity certificate.
    pub fn verifier_for(&self, certificate: &CertificateDer<'_>) -> Result<&V, Error> {
        if self.is_listed(certificate) {
            return Ok(&self.listed_verifier);
        }
        self.issued_verifier.as_deref().ok_or(CertificateError::UnknownIssuer.into())
    }
}

/// Whether a certificate may issue other certificates. The rules are those of Go's `crypto/x509`:
/// an issuer needs `CA:TRUE`, and also `keyCertSign` if it has a key usage extension. A version 1
/// certificate has no extensions, and may issue.
fn can_issue(certificate: &[u8]) -> Option<bool> {
    let certificate = Certificate::parse(certificate)?;
    let extensions = certificate.extensions()?;
    if extensions.is_empty() {
        return Some(certificate.is_version_1());
    }

    let mut is_authority = false;
    let mut can_sign = true;
    for Extension { id, value } in extensions {
        match &id[..] {
            BASIC_CONSTRAINTS => {
                let is_true = |flag: &TaggedDerValue| {
                    flag.tag() == yasna::tags::TAG_BOOLEAN && flag.value() == [0xFF]
                };
                is_authority = x509::elements(&value)?.first().is_some_and(is_true);
            }
            KEY_USAGE => {
                let (bits, _) =
                    yasna::parse_ber(&value, |reader| reader.read_bitvec_bytes()).ok()?;
                can_sign = bits.first().is_some_and(|bits| bits & KEY_CERT_SIGN != 0);
            }
            _ => {}
        }
    }
    Some(is_authority && can_sign)
}

impl ServerCertVerifier for Verifiers<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verifier_for(end_entity)?.verify_server_cert(
            end_entity,
            intermediates,
            name,
            ocsp,
            now,
        )
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.listed_verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.listed_verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.listed_verifier.supported_verify_schemes()
    }
}

//! The certificates of an authority file. The file may also list the self-signed certificates of single clients or servers. Those
//! are valid themselves, but must not issue others. rustls lets every trust anchor issue certificates, so there are two verifiers.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use yasna::models::TaggedDerValue;
use yasna::{ASN1Result, Tag};

use super::{BadTls, roots};

const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1D, 0x13];
const KEY_USAGE: &[u8] = &[0x55, 0x1D, 0x0F];
/// A bit in the first byte of the key usage.
const KEY_CERT_SIGN: u8 = 0x04;

#[derive(Debug)]
pub struct Verifiers<V: ?Sized> {
    listed: Vec<CertificateDer<'static>>,
    /// Has all listed certificates as its anchors, so it must verify only those.
    pub of_listed: Arc<V>,
    /// `None` if no listed certificate may issue others.
    of_issued: Option<Arc<V>>,
}

impl<V: ?Sized> Verifiers<V> {
    /// `listed` is the content of the file `ca`.
    pub fn new(
        ca: &Path,
        listed: &[CertificateDer<'static>],
        build: impl Fn(Arc<RootCertStore>) -> Result<Arc<V>, BadTls>,
    ) -> Result<Arc<Verifiers<V>>, BadTls> {
        let issuers: Vec<_> = listed.iter().filter(|one| may_issue(one).unwrap_or(false)).cloned().collect();
        let of_listed = build(roots(ca, listed)?)?;
        let of_issued = if issuers.is_empty() { None } else { Some(build(roots(ca, &issuers)?)?) };
        Ok(Arc::new(Verifiers { listed: listed.to_vec(), of_listed, of_issued }))
    }

    pub fn is_listed(&self, certificate: &CertificateDer<'_>) -> bool {
        self.listed.iter().any(|listed| listed == certificate)
    }

    /// The verifier for the certificate that the other side presents as its own.
    pub fn of(&self, certificate: &CertificateDer<'_>) -> Result<&V, Error> {
        if self.is_listed(certificate) {
            return Ok(&self.of_listed);
        }
        self.of_issued.as_deref().ok_or(CertificateError::UnknownIssuer.into())
    }
}

/// The elements of an encoded sequence.
fn elements(sequence: &[u8]) -> ASN1Result<Vec<TaggedDerValue>> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_tagged_der()))
}

/// The elements of a sequence within another one.
fn within(sequence: &TaggedDerValue) -> ASN1Result<Vec<TaggedDerValue>> {
    elements(&yasna::construct_der(|writer| writer.write_tagged_der(sequence)))
}

/// As in Go, an issuer needs `CA:TRUE`, and `keyCertSign` if it has a key usage. A certificate of version 1 can state neither, and
/// is accepted.
fn may_issue(certificate: &[u8]) -> ASN1Result<bool> {
    let Some(fields) = elements(certificate)?.first().map(within).transpose()? else { return Ok(false) };
    let [version, extensions] =
        [0, 3].map(|tag| fields.iter().find(|field| field.tag() == Tag::context(tag)));
    let Some(extensions) = extensions else { return Ok(version.is_none()) };
    let (mut is_authority, mut may_sign) = (false, true);
    for extension in elements(extensions.value())? {
        let [name, .., value] = &within(&extension)?[..] else { return Ok(false) };
        match name.value() {
            BASIC_CONSTRAINTS => {
                let is_true =
                    |flag: &TaggedDerValue| flag.tag() == yasna::tags::TAG_BOOLEAN && flag.value() == [0xFF];
                is_authority = elements(value.value())?.first().is_some_and(is_true);
            }
            KEY_USAGE => {
                let (bits, _) = yasna::parse_ber(value.value(), |reader| reader.read_bitvec_bytes())?;
                may_sign = bits.first().is_some_and(|bits| bits & KEY_CERT_SIGN != 0);
            }
            _ => {}
        }
    }
    Ok(is_authority && may_sign)
}

impl ServerCertVerifier for Verifiers<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.of(own)?.verify_server_cert(own, between, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.of_listed.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.of_listed.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.of_listed.supported_verify_schemes()
    }
}

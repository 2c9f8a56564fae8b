//! The trusted authorities, the revoked certificates, and the names that a certificate must have.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

use super::shown::{self, Shown};
use super::{BadTls, Verifiers, bad, certificates, identity, provider};

/// The names that a valid certificate must have, too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Names {
    #[default]
    Any,
    /// The name of a node, such as `node-1.quorate`.
    Node,
    /// One of these as the common name of its subject.
    Common(Vec<String>),
    /// The name of one of these hosts.
    Hosts(Vec<String>),
}

impl Names {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let by = || identity(Some(std::slice::from_ref(certificate))).expect("one was shown");
        let (is_allowed, why) = match self {
            Names::Any => return Ok(()),
            Names::Node => (!by().nodes.is_empty(), "the certificate names no node, such as node-1.quorate"),
            Names::Common(names) => (
                by().common_name().is_some_and(|name| names.contains(&name)),
                "the certificate's common name is not allowed",
            ),
            Names::Hosts(hosts) => (
                hosts.iter().any(|host| by().is_of(host)),
                "the certificate names none of the hosts that are allowed",
            ),
        };
        if is_allowed { Ok(()) } else { Err(Error::General(why.into())) }
    }
}

/// The content of the files with authorities and revocation lists.
pub struct Trust {
    ca: PathBuf,
    authorities: Vec<CertificateDer<'static>>,
    roots: Arc<Verifiers<RootCertStore>>,
    /// The lists, with their file.
    revoked: Option<(PathBuf, Vec<CertificateRevocationListDer<'static>>)>,
    /// Verify the certificates of both sides of a connection: the same peers may dial and be dialled.
    dialled: Arc<Verifiers<WebPkiServerVerifier>>,
    callers: Arc<Verifiers<dyn ClientCertVerifier>>,
}

impl Trust {
    pub fn load(ca: &Path, crl: Option<&Path>) -> Result<Trust, BadTls> {
        let authorities = certificates(ca)?;
        let roots = super::roots(ca, &authorities)?;
        let revoked = crl.map(|file| lists(file, ca, &roots).map(|lists| (file.to_owned(), lists)));
        let revoked = revoked.transpose()?;
        let crls = || revoked.iter().flat_map(|(_, lists)| lists).cloned();
        let useless = |why: VerifierBuilderError| bad(crl.unwrap_or(ca), why.to_string());
        // A certificate of an authority without a list is accepted.
        let dialled = Verifiers::new(ca, &authorities, |roots| {
            let builder = WebPkiServerVerifier::builder_with_provider(roots, provider());
            builder.with_crls(crls()).allow_unknown_revocation_status().build().map_err(useless)
        })?;
        let callers = Verifiers::new(ca, &authorities, |roots| {
            let builder = WebPkiClientVerifier::builder_with_provider(roots, provider());
            builder.with_crls(crls()).allow_unknown_revocation_status().build().map_err(useless)
        })?;
        let roots = Verifiers::new(ca, &authorities, Ok)?;
        Ok(Trust { ca: ca.to_owned(), dialled, callers, authorities, roots, revoked })
    }

    /// The anchors against which this certificate is verified.
    pub fn roots_for(&self, certificate: &CertificateDer<'_>) -> Result<&RootCertStore, Error> {
        self.roots.of(certificate)
    }

    /// Verifies clients of a door. `required`: clients without a certificate are refused.
    pub fn callers(&self, required: bool, names: Names) -> Arc<dyn ClientCertVerifier> {
        Arc::new(Callers { judge: self.callers.clone(), required, names })
    }

    /// Verifies dialled peers: the certificate must be valid. The peer stage checks which node it belongs to.
    pub fn dialled(&self, names: Names) -> Dialled {
        Dialled { judge: Some(self.dialled.clone()), names }
    }

    /// Whether a certificate that a peer has shown has been revoked since.
    pub fn has_revoked(&self, shown: &[CertificateDer<'_>]) -> bool {
        let Some((own, between)) = shown.split_first().filter(|_| self.revoked.is_some()) else {
            return false;
        };
        let said = [
            self.callers
                .of(own)
                .and_then(|judge| judge.verify_client_cert(own, between, UnixTime::now()))
                .err(),
            self.dialled.verify_server_cert(own, between, &nobody(), &[], UnixTime::now()).err(),
        ];
        said.contains(&Some(CertificateError::Revoked.into()))
    }

    pub fn shown(&self) -> Vec<Shown> {
        let authorities = self.authorities.iter();
        let authorities = authorities.map(|one| shown::certificate("authority", &self.ca, one));
        let lists =
            self.revoked.iter().flat_map(|(file, lists)| lists.iter().map(|list| shown::list(file, list)));
        authorities.chain(lists).collect()
    }
}

/// Reads revocation lists in PEM or DER. Refuses lists of unknown authorities: they would silently revoke nothing.
fn lists(
    file: &Path,
    ca: &Path,
    roots: &RootCertStore,
) -> Result<Vec<CertificateRevocationListDer<'static>>, BadTls> {
    use rustls::pki_types::pem::PemObject;
    let bytes =
        std::fs::read(file).map_err(|why| bad(file, format!("no revocation list can be read: {why}")))?;
    let lists = match bytes.first() {
        Some(0x30) => vec![CertificateRevocationListDer::from(bytes)],
        _ => CertificateRevocationListDer::pem_slice_iter(&bytes)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|why| bad(file, format!("no revocation list can be read: {why}")))?,
    };
    if lists.is_empty() {
        return Err(bad(file, "it holds no revocation list, neither in PEM form nor in DER"));
    }
    for list in &lists {
        let issuer = shown::issuer(list).ok_or_else(|| {
            bad(file, "it holds no revocation list of version 2, which openssl makes with `crl_extensions` and a `crlnumber`")
        })?;
        if !roots.roots.iter().any(|root| *root.subject == *issuer) {
            let (issuer, ca) = (super::name::rfc2253(issuer).unwrap_or_default(), ca.display());
            return Err(bad(
                file,
                format!("a list of {issuer:?}, whose certificate is not in {ca}; add it there"),
            ));
        }
    }
    Ok(lists)
}

/// Whether a certificate was refused only because it is an authority's own, as `openssl req -x509` makes them. Go accepts those.
/// That grants nothing new: the owner of the key could issue any certificate. An expired one fails with another error.
fn is_authority_itself<V: ?Sized>(verifiers: &Verifiers<V>, own: &CertificateDer<'_>, why: &Error) -> bool {
    matches!(why, Error::InvalidCertificate(CertificateError::Other(_))) && verifiers.is_listed(own)
}

/// A placeholder: this name is not checked.
fn nobody() -> ServerName<'static> {
    ServerName::from(std::net::IpAddr::from([0; 4]))
}

/// Verifies the clients and peers that dial this node.
#[derive(Debug)]
struct Callers {
    judge: Arc<Verifiers<dyn ClientCertVerifier>>,
    required: bool,
    names: Names,
}

impl ClientCertVerifier for Callers {
    fn client_auth_mandatory(&self) -> bool {
        self.required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.judge.of_listed.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.judge.of(own)?.verify_client_cert(own, between, now) {
            Err(why) if !is_authority_itself(&self.judge, own, &why) => Err(why),
            _ => self.names.check(own).map(|()| ClientCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.judge.of_listed.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.judge.of_listed.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.judge.of_listed.supported_verify_schemes()
    }
}

/// Verifies the peers that this node dials.
#[derive(Debug)]
pub struct Dialled {
    /// `None`: every certificate is accepted.
    judge: Option<Arc<Verifiers<WebPkiServerVerifier>>>,
    names: Names,
}

impl Dialled {
    pub fn anybody() -> Dialled {
        Dialled { judge: None, names: Names::Any }
    }
}

impl ServerCertVerifier for Dialled {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // The name is checked last, so an error about the name means that all else is valid.
        let judged =
            self.judge.as_ref().map(|judge| judge.verify_server_cert(own, between, &nobody(), ocsp, now));
        match judged.transpose() {
            Ok(_) => {}
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => {}
            Err(why) if self.judge.as_ref().is_some_and(|judge| is_authority_itself(judge, own, &why)) => {}
            Err(why) => return Err(why),
        }
        self.names.check(own).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

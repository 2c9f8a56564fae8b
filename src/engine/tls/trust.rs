//! The trusted authorities, the revoked certificates, and the names that a certificate must have.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use super::cert_info::{self, CertInfo};
use super::{TlsError, Verifiers, identity, load_certificates, provider, tls_error};

/// A name constraint that a certificate must satisfy in addition to being valid.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedNames {
    #[default]
    Any,
    /// The certificate must have a node name, such as `node-1.quorate`.
    Node,
    /// The subject's common name must be in this list.
    CommonNames(Vec<String>),
    /// The certificate must be valid for one of these hosts.
    Hosts(Vec<String>),
}

impl AllowedNames {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let peer_identity = || {
            identity(Some(std::slice::from_ref(certificate))).expect("the chain has a certificate")
        };

        let (is_allowed, reason) = match self {
            AllowedNames::Any => return Ok(()),
            AllowedNames::Node => (
                !peer_identity().nodes.is_empty(),
                "the certificate names no node, such as node-1.quorate",
            ),
            AllowedNames::CommonNames(names) => (
                peer_identity().common_name().is_some_and(|name| names.contains(&name)),
                "the certificate's common name is not allowed",
            ),
            AllowedNames::Hosts(hosts) => (
                hosts.iter().any(|host| peer_identity().matches_host(host)),
                "the certificate names none of the hosts that are allowed",
            ),
        };

        if is_allowed { Ok(()) } else { Err(Error::General(reason.into())) }
    }
}

/// The loaded CA certificates and revocation lists.
pub struct TrustStore {
    ca: PathBuf,
    authorities: Vec<CertificateDer<'static>>,
    roots: Arc<Verifiers<RootCertStore>>,
    /// The CRL file and the revocation lists that it contains.
    revocations: Option<(PathBuf, Vec<CertificateRevocationListDer<'static>>)>,
    /// The verifiers for outbound and inbound connections. Both use the same CAs, because each node
    /// acts as both client and server.
    server_verifier: Arc<Verifiers<WebPkiServerVerifier>>,
    client_verifier: Arc<Verifiers<dyn ClientCertVerifier>>,
}

impl TrustStore {
    pub fn load(ca: &Path, crl: Option<&Path>) -> Result<TrustStore, TlsError> {
        let authorities = load_certificates(ca)?;
        let revocations =
            crl.map(|file| load_crls(file, ca, &authorities).map(|lists| (file.to_owned(), lists)));
        let revocations = revocations.transpose()?;
        let crls = || revocations.iter().flat_map(|(_, lists)| lists).cloned();
        let build_error =
            |error: VerifierBuilderError| tls_error(crl.unwrap_or(ca), error.to_string());

        // A certificate whose CA has no revocation list is accepted.
        let server_verifier = Verifiers::new(ca, &authorities, |roots| {
            let builder = WebPkiServerVerifier::builder_with_provider(roots, provider());
            builder.with_crls(crls()).allow_unknown_revocation_status().build().map_err(build_error)
        })?;
        let client_verifier = Verifiers::new(ca, &authorities, |roots| {
            let builder = WebPkiClientVerifier::builder_with_provider(roots, provider());
            builder.with_crls(crls()).allow_unknown_revocation_status().build().map_err(build_error)
        })?;

        let roots = Verifiers::new(ca, &authorities, Ok)?;
        Ok(TrustStore {
            ca: ca.to_owned(),
            server_verifier,
            client_verifier,
            authorities,
            roots,
            revocations,
        })
    }

    /// Returns the trust anchors against which `certificate` must be verified.
    pub fn roots_for(&self, certificate: &CertificateDer<'_>) -> Result<&RootCertStore, Error> {
        self.roots.verifier_for(certificate)
    }

    /// Returns the verifier for a door's clients. `require_cert` rejects clients without a
    /// certificate.
    pub fn client_verifier(
        &self,
        require_cert: bool,
        names: AllowedNames,
    ) -> Arc<dyn ClientCertVerifier> {
        Arc::new(ClientVerifier { verifier: self.client_verifier.clone(), require_cert, names })
    }

    /// Returns the verifier for the peers that this node connects to. It does not check node ids,
    /// which the `peer` stage does later.
    pub fn server_verifier(&self, names: AllowedNames) -> ServerVerifier {
        ServerVerifier { verifier: Some(self.server_verifier.clone()), names }
    }

    /// Whether a certificate chain that a peer presented earlier is now revoked.
    pub fn is_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((end_entity, intermediates)) =
            chain.split_first().filter(|_| self.revocations.is_some())
        else {
            return false;
        };

        let now = UnixTime::now();
        let verifier = self.client_verifier.verifier_for(end_entity);
        let client_result = verifier
            .and_then(|verifier| verifier.verify_client_cert(end_entity, intermediates, now));
        let name = placeholder_name();
        let server_result =
            self.server_verifier.verify_server_cert(end_entity, intermediates, &name, &[], now);

        [client_result.err(), server_result.err()].contains(&Some(CertificateError::Revoked.into()))
    }

    pub fn describe(&self) -> Vec<CertInfo> {
        let describe_ca = |cert| cert_info::describe_cert("authority", &self.ca, cert);
        let mut descriptions: Vec<CertInfo> = self.authorities.iter().map(describe_ca).collect();
        if let Some((file, lists)) = &self.revocations {
            descriptions
                .extend(lists.iter().filter_map(|list| cert_info::describe_crl(file, list)));
        }
        descriptions
    }
}

/// Reads revocation lists in PEM or DER. Rejects a list from an unknown CA, because such a list
/// would silently revoke nothing.
fn load_crls(
    file: &Path,
    ca: &Path,
    authorities: &[CertificateDer<'_>],
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let bytes = std::fs::read(file)
        .map_err(|error| tls_error(file, format!("no revocation list can be read: {error}")))?;

    let lists = match bytes.first() {
        Some(0x30) => vec![CertificateRevocationListDer::from(bytes)],
        _ => CertificateRevocationListDer::pem_slice_iter(&bytes)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| tls_error(file, format!("no revocation list can be read: {error}")))?,
    };
    if lists.is_empty() {
        return Err(tls_error(file, "it contains no revocation list in PEM or DER format"));
    }

    for list in &lists {
        let Some(issuer) = cert_info::crl_issuer(list) else {
            let reason = "it contains no revocation list of version 2, which openssl creates with \
                `crl_extensions` and a `crlnumber`";
            return Err(tls_error(file, reason));
        };

        let mut subjects = authorities.iter().filter_map(|authority| cert_info::subject(authority));
        if !subjects.any(|subject| subject == issuer) {
            let issuer = super::name::format_rfc2253(&issuer).unwrap_or_default();
            let ca = ca.display();
            return Err(tls_error(
                file,
                format!("its issuer {issuer:?} is not in {ca}; add that certificate there"),
            ));
        }
    }
    Ok(lists)
}

/// Whether a certificate from the CA file was rejected only because it is a CA certificate, which
/// `openssl req -x509` creates by default. Go accepts such a certificate from a client or server.
/// That is safe, because the owner of its key could issue any certificate anyway. An expired
/// certificate fails with a different error.
fn is_listed_ca<V: ?Sized>(
    verifiers: &Verifiers<V>,
    end_entity: &CertificateDer<'_>,
    error: &Error,
) -> bool {
    matches!(error, Error::InvalidCertificate(CertificateError::Other(_)))
        && verifiers.is_listed(end_entity)
}

/// A dummy server name, for verifications that ignore name mismatches.
fn placeholder_name() -> ServerName<'static> {
    ServerName::from(std::net::IpAddr::from([0; 4]))
}

/// Verifies the clients and peers that dial this node.
#[derive(Debug)]
struct ClientVerifier {
    verifier: Arc<Verifiers<dyn ClientCertVerifier>>,
    require_cert: bool,
    names: AllowedNames,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.require_cert
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.listed_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verifier = self.verifier.verifier_for(end_entity)?;
        match verifier.verify_client_cert(end_entity, intermediates, now) {
            Err(error) if !is_listed_ca(&self.verifier, end_entity, &error) => Err(error),
            _ => self.names.check(end_entity).map(|()| ClientCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.listed_verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.listed_verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.listed_verifier.supported_verify_schemes()
    }
}

/// Verifies the peers that this node dials.
#[derive(Debug)]
pub struct ServerVerifier {
    /// If `None`, every certificate is accepted.
    verifier: Option<Arc<Verifiers<WebPkiServerVerifier>>>,
    names: AllowedNames,
}

impl ServerVerifier {
    pub fn accept_any() -> ServerVerifier {
        ServerVerifier { verifier: None, names: AllowedNames::Any }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let name = placeholder_name();
        if let Some(verifier) = &self.verifier
            && let Err(error) =
                verifier.verify_server_cert(end_entity, intermediates, &name, ocsp, now)
        {
            use CertificateError::{NotValidForName, NotValidForNameContext};
            // rustls checks the server name last, so a name mismatch means that all other checks
            // have passed.
            let is_name_mismatch = matches!(
                error,
                Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })
            );
            if !is_name_mismatch && !is_listed_ca(verifier, end_entity, &error) {
                return Err(error);
            }
        }

        self.names.check(end_entity).map(|()| ServerCertVerified::assertion())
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

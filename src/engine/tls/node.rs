//! A node's own certificate, and the identities of its peers and clients.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_base::{Identity, NodeId};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig, SupportedProtocolVersion};

use crate::{
    AllowedNames, CertInfo, ServerVerifier, TlsError, TrustStore, cert_info, describe_error,
    load_certificates, load_private_key, provider, tls_error,
};

/// The TLS settings of a node. `cert` holds the node's certificate, followed by any intermediates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The file of trusted CA certificates. Without this file, clients need no certificate.
    pub ca: Option<PathBuf>,
    /// The file of certificate revocation lists (CRLs).
    pub crl: Option<PathBuf>,
    /// Whether only TLS 1.3 is accepted.
    pub tls13_only: bool,
    /// The names that remote certificates must have.
    pub allowed_names: AllowedNames,
}

/// The certificate chain, private key and trust store loaded from the files in [`TlsOptions`].
pub struct Credentials {
    options: TlsOptions,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    trust: Option<Arc<TrustStore>>,
}

/// Returns the DNS name that a node's certificate must contain to prove the node id `id`.
pub fn node_name(id: NodeId) -> String {
    format!("node-{id}.quorate")
}

const TLS13_ONLY: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

impl TlsOptions {
    pub fn files(&self) -> impl Iterator<Item = &Path> {
        [&self.cert, &self.key].into_iter().chain(&self.ca).chain(&self.crl).map(PathBuf::as_path)
    }

    fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        if self.tls13_only { TLS13_ONLY } else { rustls::DEFAULT_VERSIONS }
    }
}

impl Credentials {
    /// Reads the files, and checks that the key belongs to the certificate.
    pub fn load(options: &TlsOptions) -> Result<Credentials, TlsError> {
        let key = load_private_key(&options.key)?;
        let chain = load_certificates(&options.cert)?;
        let trust = options
            .ca
            .as_ref()
            .map(|ca| TrustStore::load(ca, options.crl.as_deref()).map(Arc::new));
        let credentials =
            Credentials { options: options.clone(), chain, key, trust: trust.transpose()? };
        credentials.server_config(true, false)?;
        Ok(credentials)
    }

    /// Checks that this node's certificate is currently valid according to its own CA file.
    pub fn check(&self) -> Result<(), TlsError> {
        let Some(trust) = &self.trust else { return Ok(()) };
        let roots = trust.roots_for(&self.chain[0]);
        let result = roots
            .and_then(|roots| verify(&self.chain[0], &self.chain[1..], roots, UnixTime::now()));
        let Err(error) = result else { return Ok(()) };

        let ca = self.options.ca.as_deref().unwrap_or(Path::new("")).display();
        let error = describe_error(&error);
        let reason = format!(
            "verification against the CA in {ca} failed: {error}; have that CA issue a new \
             certificate"
        );
        Err(tls_error(&self.options.cert, reason))
    }

    /// Returns the node ids that this certificate proves (see `node_name`).
    pub fn node_ids(&self) -> Vec<NodeId> {
        node_ids(&self.chain[0])
    }

    pub fn trust(&self) -> Option<Arc<TrustStore>> {
        self.trust.clone()
    }

    /// Describes the certificates and revocation lists in use.
    pub fn describe(&self) -> Vec<CertInfo> {
        let cert_info = cert_info::describe_cert("certificate", &self.options.cert, &self.chain[0]);
        let trust_info = self.trust.as_ref().map(|trust| trust.describe()).unwrap_or_default();
        [vec![cert_info], trust_info].concat()
    }

    /// Builds the server configuration for a door. If `require_cert` is set, clients without a
    /// certificate are rejected. If `offers_http2` is set, HTTP/2 is the preferred ALPN protocol.
    pub fn server_config(
        &self,
        require_cert: bool,
        offers_http2: bool,
    ) -> Result<Arc<ServerConfig>, TlsError> {
        let verifier = match &self.trust {
            Some(trust) => trust.client_verifier(require_cert, self.options.allowed_names.clone()),
            None => WebPkiClientVerifier::no_client_auth(),
        };

        let config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(self.options.versions());
        let config = config.and_then(|config| {
            config
                .with_client_cert_verifier(verifier)
                .with_single_cert(self.chain.clone(), self.key.clone_key())
        });
        let mut config = config.map_err(|e| self.key_mismatch(&e))?;

        // Send no TLS 1.3 session tickets, which would keep state for closed connections.
        config.send_tls13_tickets = 0;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        if offers_http2 {
            config.alpn_protocols.insert(0, b"h2".to_vec());
        }
        Ok(Arc::new(config))
    }

    /// Builds the configuration for connecting to peers, with this node's certificate as the client
    /// certificate. The handshake does not check the remote node's id. The `peer` stage does that
    /// afterwards.
    pub fn client_config(
        &self,
        allowed_names: &AllowedNames,
    ) -> Result<Arc<ClientConfig>, TlsError> {
        let verifier = match &self.trust {
            Some(trust) => trust.server_verifier(allowed_names.clone()),
            None => ServerVerifier::accept_any(),
        };

        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(self.options.versions());
        let config = config.and_then(|config| {
            let builder = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
            builder.with_client_auth_cert(self.chain.clone(), self.key.clone_key())
        });
        let mut config = config.map_err(|e| self.key_mismatch(&e))?;

        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Ok(Arc::new(config))
    }

    fn key_mismatch(&self, error: &Error) -> TlsError {
        let cert = self.options.cert.display();
        tls_error(&self.options.key, format!("not the key of the certificate in {cert}: {error}"))
    }
}

/// Builds a client configuration that encrypts the connection but does not authenticate the server.
pub fn insecure_client_config() -> Arc<ClientConfig> {
    let config =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = config.expect("ring supports the default versions").dangerous();
    let config = config.with_custom_certificate_verifier(Arc::new(ServerVerifier::accept_any()));
    Arc::new(config.with_no_client_auth())
}

/// Returns the identity in a certificate chain that the handshake has verified.
pub fn identity(chain: Option<&[CertificateDer<'_>]>) -> Option<Arc<Identity>> {
    let end_entity = chain?.first()?;

    // A certificate that cannot be parsed has no subject and no hosts, so no ACL matches it.
    Some(Arc::new(Identity {
        subject: cert_info::subject_name(end_entity).unwrap_or_default(),
        nodes: node_ids(end_entity),
        hosts: cert_info::hosts(end_entity).unwrap_or_default(),
    }))
}

fn node_ids(certificate: &CertificateDer<'_>) -> Vec<NodeId> {
    let Ok(parsed_cert) = ParsedCertificate::try_from(certificate) else { return Vec::new() };
    let is_valid_for = |id: &NodeId| {
        let name =
            ServerName::try_from(node_name(*id)).expect("a name of letters, digits and dots");
        rustls::client::verify_server_name(&parsed_cert, &name).is_ok()
    };
    (1..=u8::MAX).map(NodeId).filter(is_valid_for).collect()
}

fn verify(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    now: UnixTime,
) -> Result<(), Error> {
    let parsed_cert = ParsedCertificate::try_from(certificate)?;
    let algorithms = provider().signature_verification_algorithms.all;
    rustls::client::verify_server_cert_signed_by_trust_anchor(
        &parsed_cert,
        roots,
        intermediates,
        now,
        algorithms,
    )
}

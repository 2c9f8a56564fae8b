//! A node's own certificate, and the identities of its peers and clients.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_base::{Identity, NodeId};
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig, SupportedProtocolVersion};

use crate::{BadTls, Dialled, Names, Shown, Trust, bad, certificates, name, provider, shown, words};

/// The files of this node's certificate (followed by intermediates), its key, and the trusted authorities.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Paths {
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The authorities whose certificates are trusted. Without them clients need no certificate.
    pub ca: Option<PathBuf>,
    /// Revocation lists.
    pub crl: Option<PathBuf>,
    /// Accepts only TLS 1.3.
    pub is_strict: bool,
    /// The names that others' certificates must have.
    pub names: Names,
}

/// The content of the files.
pub struct Papers {
    paths: Paths,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    trust: Option<Arc<Trust>>,
}

/// The name in a node's certificate that proves its id.
pub fn node_name(id: NodeId) -> String {
    format!("node-{id}.quorate")
}

const STRICT: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

impl Paths {
    pub fn files(&self) -> impl Iterator<Item = &Path> {
        [Some(&self.cert), Some(&self.key), self.ca.as_ref(), self.crl.as_ref()]
            .into_iter()
            .flatten()
            .map(|file| &**file)
    }

    fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        if self.is_strict { STRICT } else { rustls::DEFAULT_VERSIONS }
    }
}

impl Papers {
    /// Reads the files, and checks that the key belongs to the certificate.
    pub fn load(paths: &Paths) -> Result<Papers, BadTls> {
        let key = PrivateKeyDer::from_pem_file(&paths.key)
            .map_err(|why| bad(&paths.key, format!("no private key can be read: {why}")))?;
        let chain = certificates(&paths.cert)?;
        let trust = paths.ca.as_ref().map(|ca| Trust::load(ca, paths.crl.as_deref()).map(Arc::new));
        let papers = Papers { paths: paths.clone(), chain, key, trust: trust.transpose()? };
        papers.server(true, false)?;
        Ok(papers)
    }

    /// Checks that this node's certificate is valid today for those who trust the same authorities.
    pub fn check(&self) -> Result<(), BadTls> {
        let Some(trust) = &self.trust else { return Ok(()) };
        let roots = trust.roots_for(&self.chain[0]);
        roots.and_then(|roots| verify(&self.chain[0], &self.chain[1..], roots, UnixTime::now())).map_err(
            |why| {
                let ca = self.paths.ca.as_deref().unwrap_or(Path::new("")).display();
                let why = words(&why);
                bad(
                    &self.paths.cert,
                    format!(
                        "verification against the authority in {ca} failed: {why}; have that authority issue \
                a new certificate"
                    ),
                )
            },
        )
    }

    /// The nodes whose ids this certificate proves.
    pub fn nodes(&self) -> Vec<NodeId> {
        nodes(&self.chain[0])
    }

    pub fn trust(&self) -> Option<Arc<Trust>> {
        self.trust.clone()
    }

    /// Describes the certificates and lists in use.
    pub fn shown(&self) -> Vec<Shown> {
        let own = shown::certificate("certificate", &self.paths.cert, &self.chain[0]);
        let trusted = self.trust.as_ref().map(|trust| trust.shown()).unwrap_or_default();
        [vec![own], trusted].concat()
    }

    /// The configuration for a door with this certificate. `required`: clients without a certificate are refused. `http2`: the
    /// door also offers HTTP/2, which clients prefer.
    pub fn server(&self, required: bool, http2: bool) -> Result<Arc<ServerConfig>, BadTls> {
        let verifier = match &self.trust {
            Some(trust) => trust.callers(required, self.paths.names.clone()),
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let config =
            ServerConfig::builder_with_provider(provider()).with_protocol_versions(self.paths.versions());
        let config = config.and_then(|config| {
            config
                .with_client_cert_verifier(verifier)
                .with_single_cert(self.chain.clone(), self.key.clone_key())
        });
        let mut config = config.map_err(|e| self.mismatch(&e))?;
        // No state is kept for connections that have ended, and no tickets are sent that a client did not ask for.
        config.send_tls13_tickets = 0;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        if http2 {
            config.alpn_protocols.insert(0, b"h2".to_vec());
        }
        Ok(Arc::new(config))
    }

    /// The configuration for dialling peers. They see this certificate. The peer stage checks which node answers.
    pub fn client(&self, names: &Names) -> Result<Arc<ClientConfig>, BadTls> {
        let verifier = match &self.trust {
            Some(trust) => trust.dialled(names.clone()),
            None => Dialled::anybody(),
        };
        let config =
            ClientConfig::builder_with_provider(provider()).with_protocol_versions(self.paths.versions());
        let config = config.and_then(|config| {
            let verified = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
            verified.with_client_auth_cert(self.chain.clone(), self.key.clone_key())
        });
        let mut config = config.map_err(|e| self.mismatch(&e))?;
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Ok(Arc::new(config))
    }

    fn mismatch(&self, why: &Error) -> BadTls {
        let cert = self.paths.cert.display();
        bad(&self.paths.key, format!("not the key of the certificate in {cert}: {why}"))
    }
}

/// The configuration for a server that cannot prove its identity: the connection is encrypted, and that is all.
pub fn client_of_anybody() -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = config.expect("ring knows them all").dangerous();
    Arc::new(config.with_custom_certificate_verifier(Arc::new(Dialled::anybody())).with_no_client_auth())
}

/// The identity in the certificate that the other side has proven to own.
pub fn identity(shown: Option<&[CertificateDer<'_>]>) -> Option<Arc<Identity>> {
    let own = shown?.first()?;
    let mut subject = RootCertStore::empty();
    let _ = subject.add(own.clone()); // Only parses the subject; this store verifies nothing.
    let subject = subject.roots.first().and_then(|read| name::rfc2253(&read.subject)).unwrap_or_default();
    Some(Arc::new(Identity { subject, nodes: nodes(own), hosts: shown::hosts(own) }))
}

fn nodes(certificate: &CertificateDer<'_>) -> Vec<NodeId> {
    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return Vec::new() };
    let speaks = |id: &NodeId| {
        let name = ServerName::try_from(node_name(*id)).expect("a name of letters, digits and dots");
        rustls::client::verify_server_name(&parsed, &name).is_ok()
    };
    (1..=u8::MAX).map(NodeId).filter(speaks).collect()
}

fn verify(
    certificate: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    roots: &RootCertStore,
    now: UnixTime,
) -> Result<(), Error> {
    let parsed = ParsedCertificate::try_from(certificate)?;
    let known = provider().signature_verification_algorithms.all;
    rustls::client::verify_server_cert_signed_by_trust_anchor(&parsed, roots, between, now, known)
}

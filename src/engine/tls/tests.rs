//! Tests with generated certificates.

use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::{ClientConnection, ServerConfig, ServerConnection};

use super::*;

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Returns whether the certificate is accepted, in this order, by a door as a client certificate,
/// by a node that connects to a peer, and by a client as a server certificate.
fn accepted_by(ca: &Path, certificate: &CertificateDer<'static>, key: &KeyPair) -> [bool; 3] {
    let trust = TrustStore::load(ca, None).unwrap();
    let now = UnixTime::now();
    let name = ServerName::try_from("localhost").unwrap();
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let config =
        config.with_no_client_auth().with_single_cert(vec![certificate.clone()], key).unwrap();
    let mut server = ServerConnection::new(config.into()).unwrap();
    let mut client = ClientConnection::new(client_config(ca, None).unwrap(), name.clone()).unwrap();
    let mut hello = Vec::new();
    let mut response = Vec::new();
    client.write_tls(&mut hello).unwrap();
    server.read_tls(&mut &hello[..]).unwrap();
    server.process_new_packets().unwrap();
    server.write_tls(&mut response).unwrap();
    client.read_tls(&mut &response[..]).unwrap();
    [
        trust
            .client_verifier(true, AllowedNames::Any)
            .verify_client_cert(certificate, &[], now)
            .is_ok(),
        trust
            .server_verifier(AllowedNames::Any)
            .verify_server_cert(certificate, &[], &name, &[], now)
            .is_ok(),
        client.process_new_packets().is_ok() && !client.is_handshaking(),
    ]
}

#[test]
fn only_an_authority_issues_certificates() {
    let authority = || IsCa::Ca(BasicConstraints::Unconstrained);
    let mut other_ca = params("another authority");
    other_ca.is_ca = authority();
    let other_ca = other_ca.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
    for (is_ca, usages, can_issue) in [
        (authority(), vec![], true),
        (authority(), vec![KeyUsagePurpose::KeyCertSign], true),
        (IsCa::ExplicitNoCa, vec![], false),
        (IsCa::NoCa, vec![], false),
        (authority(), vec![KeyUsagePurpose::DigitalSignature], false),
    ] {
        let case = format!("{is_ca:?} with {usages:?}");
        let key = KeyPair::generate().unwrap();
        let mut issuer_params = params("listed");
        issuer_params.is_ca = is_ca;
        issuer_params.key_usages = usages;
        let issuer_cert = issuer_params.self_signed(&key).unwrap();
        let issued_cert =
            params("root").signed_by(&key, &Issuer::from_params(&issuer_params, &key)).unwrap();
        for extra_pem in ["", &other_ca] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, issuer_cert.pem() + extra_pem).unwrap();
            assert_eq!(accepted_by(file.path(), issued_cert.der(), &key), [can_issue; 3], "{case}");
            let is_leaf = issuer_params.is_ca != authority();
            assert_eq!(
                accepted_by(file.path(), issuer_cert.der(), &key),
                [true, true, is_leaf],
                "{case}, itself"
            );
        }
    }
}

#[test]
fn the_subject_hosts_and_expiry_are_read() {
    let mut params =
        CertificateParams::new(["node-2.quorate", "10.0.0.2", "::1"].map(String::from)).unwrap();
    params.distinguished_name.push(DnType::CommonName, "ann");
    params.distinguished_name.push(DnType::OrganizationName, "a,b");
    for (year, expires_at) in
        [1999, 2027, 2049, 2050, 9999].map(|year| (year, format!("{year}-12-31T00:00:00Z")))
    {
        params.not_after = rcgen::date_time_ymd(year, 12, 31);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone();
        let info = cert_info::describe_cert("certificate", Path::new(""), &certificate);
        assert_eq!((&*info.name, &*info.expires_at), ("O=a\\,b,CN=ann", &*expires_at));
        let identity = identity(Some(&[certificate])).unwrap();
        assert_eq!(identity.subject, info.name);
        assert_eq!(identity.hosts, ["node-2.quorate", "10.0.0.2", "::1"]);
        assert_eq!(identity.nodes, [quorate_base::NodeId(2)]);
    }
}

#[test]
fn a_damaged_certificate_causes_no_panic() {
    let params = CertificateParams::new(["ann", "10.0.0.2"].map(String::from)).unwrap();
    let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();

    for position in 0..certificate.der().len() {
        for byte in [0, 0x30, 0x80, 0xC3, 0xFF] {
            let mut damaged = certificate.der().to_vec();
            damaged[position] = byte;

            cert_info::hosts(&damaged);
            cert_info::describe_crl(Path::new(""), &damaged);
            cert_info::describe_cert("certificate", Path::new(""), &damaged.into());
        }
    }
}

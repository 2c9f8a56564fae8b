//! A certificate authority that writes PEM files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams,
    SerialNumber, date_time_ymd,
};

use crate::TlsConfig;

const DAY: Duration = Duration::from_secs(24 * 3600);

pub struct Authority {
    /// The path of the authority's own certificate.
    pub ca: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    /// The paths of the revoked certificates.
    revoked_files: Mutex<Vec<PathBuf>>,
}

/// The files of a certificate and its key.
#[derive(Clone)]
pub struct Credentials {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Credentials {
    pub fn paths(&self) -> (&Path, &Path) {
        (&self.cert, &self.key)
    }
}

impl Authority {
    /// Creates an authority with its files in the new directory `name` below `dir`.
    pub fn new(dir: &Path, name: &str) -> Authority {
        let ca = dir.join(name).join("ca.pem");
        let key = new_key();
        let mut params = params(&format!("/CN={name}"), &[], 30);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::create_dir_all(dir.join(name)).unwrap();
        fs::write(&ca, params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(ca.with_extension("key"), key.serialize_pem()).unwrap();
        Authority { ca, issuer: Issuer::new(params, key), revoked_files: Mutex::default() }
    }

    /// The authority's own, self-signed certificate.
    pub fn credentials(&self) -> Credentials {
        Credentials { cert: self.ca.clone(), key: self.ca.with_extension("key") }
    }

    /// Issues a certificate for a subject such as `/O=acme/CN=ann`, valid for the host names or IP
    /// addresses in `names`, and writes it to `{file}.pem`. The certificate expires after `days`
    /// days. If `days` is -1, it expired yesterday.
    pub fn issue(&self, file: &str, subject: &str, names: &[&str], days: i32) -> Credentials {
        let cert = self.ca.with_file_name(format!("{file}.pem"));
        let key = new_key();
        let mut params = params(subject, names, days);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.serial_number = Some(serial_number(&cert));
        fs::write(&cert, params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        fs::write(cert.with_extension("key"), key.serialize_pem()).unwrap();
        Credentials { key: cert.with_extension("key"), cert }
    }

    /// Issues a certificate for the member `id`. It is also valid for `localhost` and the loopback
    /// address.
    pub fn issue_node(&self, file: &str, id: u64) -> Credentials {
        self.issue(
            file,
            &format!("/CN={file}"),
            &["127.0.0.1", "localhost", &format!("node-{id}.quorate")],
            10,
        )
    }

    /// Adds the certificate in `credentials`, if given, to the revocation list. Writes the list to
    /// a file, and returns the file's path.
    pub fn revoke(&self, credentials: Option<&Credentials>) -> PathBuf {
        let mut revoked_files = self.revoked_files.lock().unwrap();
        revoked_files.extend(credentials.map(|credentials| credentials.cert.clone()));
        let now = date_time_ymd(1970, 1, 1) + since_epoch();
        let to_revocation = |cert: &PathBuf| RevokedCertParams {
            serial_number: serial_number(cert),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        };
        let crl_params = CertificateRevocationListParams {
            this_update: now,
            next_update: now + 30 * DAY,
            crl_number: (revoked_files.len() as u64 + 1).into(),
            issuing_distribution_point: None,
            revoked_certs: revoked_files.iter().map(to_revocation).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let file = self.ca.with_file_name("crl.pem");
        fs::write(&file, crl_params.signed_by(&self.issuer).unwrap().pem().unwrap()).unwrap();
        file
    }

    /// The TLS configuration of a client that trusts this authority, and presents `identity` if
    /// given.
    pub fn client_config(&self, identity: Option<&Credentials>) -> TlsConfig {
        quorate_tls::client_config(&self.ca, identity.map(Credentials::paths)).unwrap()
    }
}

fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap()
}

/// Derives the serial number from the certificate's path, so that `revoke` need not parse the file.
fn serial_number(cert: &Path) -> SerialNumber {
    (quorate_base::checksum::hash128(cert.as_os_str().as_encoded_bytes()) as u64).into()
}

fn params(subject: &str, names: &[&str], days: i32) -> CertificateParams {
    let mut params =
        CertificateParams::new(Vec::from_iter(names.iter().map(|name| name.to_string()))).unwrap();
    params.distinguished_name = DistinguishedName::new();
    for part in subject.split('/').skip(1) {
        match part.split_once('=') {
            Some(("O", value)) => params.distinguished_name.push(DnType::OrganizationName, value),
            Some(("CN", value)) => params.distinguished_name.push(DnType::CommonName, value),
            _ => panic!("{part} is neither O= nor CN="),
        }
    }
    params.not_before = date_time_ymd(1970, 1, 1) + since_epoch() - 2 * DAY;
    params.not_after = params.not_before + u32::try_from(days + 2).unwrap() * DAY;
    params
}

//! Generates self-signed certificates for servers that have none. They encrypt connections, but do
//! not authenticate the server.

use std::fs::{File, create_dir_all};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd,
};

use quorate_cli::private_file;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Writes a certificate for `hosts` to the file `cert`, and its private key to the file `key`. Does
/// nothing if both files exist.
pub fn generate(cert: &Path, key: &Path, hosts: Vec<String>, years: u32) -> Result<()> {
    if cert.exists() && key.exists() {
        return Ok(());
    }
    let error_context = || format!("cannot create the certificate {}", cert.display());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut params = CertificateParams::new(hosts).with_context(error_context)?;
    params.not_before = date_time_ymd(1970, 1, 1) + now;
    params.not_after = params.not_before + YEAR * years;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "quorate");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key_pair = KeyPair::generate().with_context(error_context)?;
    let certificate = params.self_signed(&key_pair).with_context(error_context)?;
    let write_files = || -> io::Result<()> {
        create_dir_all(cert.parent().unwrap_or(Path::new(".")))?;
        let mut key_file = private_file::create(key)?;
        key_file.write_all(key_pair.serialize_pem().as_bytes())?;
        File::create(cert)?.write_all(certificate.pem().as_bytes())
    };
    write_files().with_context(error_context)
}

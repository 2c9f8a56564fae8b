//! Makes self-signed certificates for servers that have none. They encrypt connections, but do not authenticate the server.

use std::fs::{File, create_dir_all};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd};

use crate::tools::private_file;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Writes a certificate for these hosts, and its key, unless both files exist.
pub fn make(cert: &Path, key: &Path, hosts: Vec<String>, years: u32) -> Result<(), String> {
    if cert.exists() && key.exists() {
        return Ok(());
    }
    let cannot =
        |why: &dyn std::fmt::Display| format!("{}: cannot create the certificate: {why}", cert.display());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut wanted = CertificateParams::new(hosts).map_err(|why| cannot(&why))?;
    wanted.not_before = date_time_ymd(1970, 1, 1) + now;
    wanted.not_after = wanted.not_before + YEAR * years;
    wanted.distinguished_name = DistinguishedName::new();
    wanted.distinguished_name.push(DnType::OrganizationName, "quorate");
    wanted.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let secret = KeyPair::generate().map_err(|why| cannot(&why))?;
    let made = wanted.self_signed(&secret).map_err(|why| cannot(&why))?;
    let write = || -> io::Result<()> {
        create_dir_all(cert.parent().unwrap_or(Path::new(".")))?;
        let mut private = private_file::create(key)?;
        private.write_all(secret.serialize_pem().as_bytes())?;
        File::create(cert)?.write_all(made.pem().as_bytes())
    };
    write().map_err(|why| cannot(&why))
}

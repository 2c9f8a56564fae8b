//! The certificates of a cluster of processes.

use std::fs;
use std::path::Path;

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair};

/// Writes `ca.pem`, and `NAME.pem` and `NAME.key` for each name. The subject is `CN=NAME`.
pub fn write(dir: &Path, names: impl Iterator<Item = String>) -> Result<()> {
    let (mut authority, key) = (params("authority")?, KeyPair::generate()?);
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    fs::write(dir.join("ca.pem"), authority.self_signed(&key)?.pem())?;
    let issuer = Issuer::new(authority, key);
    for name in names {
        let key = KeyPair::generate()?;
        fs::write(dir.join(format!("{name}.pem")), params(&name)?.signed_by(&key, &issuer)?.pem())?;
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem())?;
    }
    Ok(())
}

fn params(name: &str) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new([format!("{name}.quorate"), "localhost".into(), "127.0.0.1".into()])?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

//! Extracts the subject, expiry and host names of certificates and revocation lists, for display to
//! operators.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{
    ASN1Time, GeneralName, X509Certificate, parse_x509_certificate, parse_x509_crl,
};

use super::name::format_rfc2253;

/// A description of a certificate or revocation list in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertInfo {
    /// `certificate`, `authority` or `revocation list`.
    pub kind: &'static str,
    pub file: PathBuf,
    /// The subject of a certificate, or the issuer of a revocation list.
    pub name: String,
    /// The expiry time, such as `2026-12-31T23:59:59Z`. An expired revocation list should be
    /// replaced, but is still enforced.
    pub expires_at: String,
}

pub fn describe_cert(
    kind: &'static str,
    file: &Path,
    certificate: &CertificateDer<'_>,
) -> CertInfo {
    let fields = parse_x509_certificate(certificate).map(|(_, certificate)| {
        (
            format_rfc2253(certificate.subject().as_raw()),
            format_time(certificate.validity().not_after),
        )
    });
    let (name, expires_at) = fields.unwrap_or_default();
    CertInfo { kind, file: file.to_owned(), name: name.unwrap_or_default(), expires_at }
}

pub fn describe_crl(file: &Path, crl: &[u8]) -> Option<CertInfo> {
    let (_, crl) = parse_x509_crl(crl).ok()?;
    let name = format_rfc2253(crl.issuer().as_raw())?;
    let expires_at = crl.next_update().map(format_time).unwrap_or_default();
    Some(CertInfo { kind: "revocation list", file: file.to_owned(), name, expires_at })
}

/// Returns the encoded subject of a certificate.
pub fn subject(certificate: &[u8]) -> Option<&[u8]> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    Some(certificate.tbs_certificate.subject.as_raw())
}

/// Returns the encoded issuer of a revocation list, or `None` if the list is malformed or not of
/// version 2.
pub fn crl_issuer(crl: &[u8]) -> Option<&[u8]> {
    let (_, crl) = parse_x509_crl(crl).ok()?;
    let list = crl.tbs_cert_list;
    list.version.and(Some(list.issuer.as_raw()))
}

fn format_time(time: ASN1Time) -> String {
    let time = time.to_datetime();
    format!("{}T{:02}:{:02}:{:02}Z", time.date(), time.hour(), time.minute(), time.second())
}

/// Returns the DNS names and IP addresses among a certificate's subject alternative names.
pub fn hosts(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
                .ok()
                .map(|address| address.to_string())
        }
        _ => None,
    };
    extension.value.general_names.iter().filter_map(host).collect()
}

//! Extracts the subject, expiry and host names of certificates and revocation lists, for display to
//! operators.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use yasna::Tag;
use yasna::models::TaggedDerValue;
use yasna::tags::{TAG_GENERALIZEDTIME, TAG_UTCTIME};

use super::name::format_rfc2253;
use super::x509::{self, Certificate, RevocationList};

const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1D, 0x11];
/// The tags of two kinds of alternative names.
const DNS_NAME: u64 = 2;
const IP_ADDRESS: u64 = 7;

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
    let not_after = Certificate::parse(certificate).and_then(|parsed| parsed.not_after());
    CertInfo {
        kind,
        file: file.to_owned(),
        name: subject_name(certificate).unwrap_or_default(),
        expires_at: not_after.and_then(format_time).unwrap_or_default(),
    }
}

pub fn describe_crl(file: &Path, crl: &[u8]) -> Option<CertInfo> {
    let crl = RevocationList::parse(crl)?;
    let name = format_rfc2253(&crl.issuer)?;
    let expires_at = crl.next_update.and_then(format_time).unwrap_or_default();
    Some(CertInfo { kind: "revocation list", file: file.to_owned(), name, expires_at })
}

/// Returns the encoded subject of a certificate.
pub fn subject(certificate: &[u8]) -> Option<Vec<u8>> {
    Certificate::parse(certificate)?.subject()
}

/// Returns the subject of a certificate as ACLs name it.
pub fn subject_name(certificate: &[u8]) -> Option<String> {
    format_rfc2253(&subject(certificate)?)
}

/// Returns the encoded issuer of a revocation list, or `None` if the list is malformed or not of
/// version 2.
pub fn crl_issuer(crl: &[u8]) -> Option<Vec<u8>> {
    let crl = RevocationList::parse(crl)?;
    crl.is_version_2.then_some(crl.issuer)
}

/// Converts `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ`, the only forms that RFC 5280 allows.
fn format_time(time: TaggedDerValue) -> Option<String> {
    let digits = std::str::from_utf8(time.value()).ok()?.strip_suffix('Z')?;
    let century = match time.tag() {
        TAG_UTCTIME if digits < "50" => "20",
        TAG_UTCTIME => "19",
        TAG_GENERALIZEDTIME => "",
        _ => return None,
    };

    let digits = format!("{century}{digits}");
    if digits.len() != 14 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let year = &digits[..4];
    let [month, day, hour, minute, second] = [4, 6, 8, 10, 12].map(|at| &digits[at..at + 2]);
    Some(format!("{year}-{month}-{day}T{hour}:{minute}:{second}Z"))
}

/// Returns the DNS names and IP addresses among a certificate's subject alternative names.
pub fn hosts(certificate: &[u8]) -> Option<Vec<String>> {
    let extensions = Certificate::parse(certificate)?.extensions()?;
    let names = extensions.iter().find(|extension| extension.id == SUBJECT_ALT_NAME)?;
    Some(x509::elements(&names.value)?.iter().filter_map(host).collect())
}

fn host(name: &TaggedDerValue) -> Option<String> {
    let bytes = name.value();
    if name.tag() == Tag::context(DNS_NAME) {
        return String::from_utf8(bytes.to_vec()).ok();
    }
    if name.tag() != Tag::context(IP_ADDRESS) {
        return None;
    }

    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let address = ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
    address.ok().map(|address| address.to_string())
}

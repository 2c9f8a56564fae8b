//! Extracts the subject, expiry and host names of certificates and revocation lists, for display to operators.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use quorate_base::der::take_element;
use rustls::pki_types::CertificateDer;

use super::name::format_rfc2253;

/// A description of a certificate or revocation list in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertInfo {
    /// `certificate`, `authority` or `revocation list`.
    pub kind: &'static str,
    pub file: PathBuf,
    /// The subject of a certificate, or the issuer of a revocation list.
    pub name: String,
    /// The expiry time, such as `2026-12-31T23:59:59Z`. A revocation list should be replaced by then, but stays in force.
    pub expires_at: String,
}

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xA0;
const EXTENSIONS: u8 = 0xA3;
const DNS: u8 = 0x82;
const IP: u8 = 0x87;
/// The OID of the `subjectAltName` extension.
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1D, 0x11];

pub fn describe_cert(kind: &'static str, file: &Path, certificate: &CertificateDer<'_>) -> CertInfo {
    let (name, expires_at) = subject_and_expiry(certificate).unwrap_or_default();
    CertInfo { kind, file: file.to_owned(), name, expires_at }
}

pub fn describe_crl(file: &Path, crl: &[u8]) -> CertInfo {
    let name = issuer(crl).and_then(format_rfc2253).unwrap_or_default();
    let expires_at = next_update(crl).unwrap_or_default();
    CertInfo { kind: "revocation list", file: file.to_owned(), name, expires_at }
}

/// Returns the signed fields of a certificate or revocation list.
fn signed_fields(mut der: &[u8]) -> Option<&[u8]> {
    let (SEQUENCE, mut der) = take_element(&mut der)? else { return None };
    let (SEQUENCE, fields) = take_element(&mut der)? else { return None };
    Some(fields)
}

fn subject_and_expiry(certificate: &[u8]) -> Option<(String, String)> {
    let mut fields = signed_fields(certificate)?;
    if fields.first() == Some(&VERSION) {
        take_element(&mut fields)?;
    }
    let [_serial, _algorithm, _issuer, mut validity, subject] = take_fields(&mut fields)?;
    let [_not_before] = take_fields(&mut validity)?;
    Some((format_rfc2253(subject)?, take_time(&mut validity)?))
}

fn take_fields<'a, const N: usize>(fields: &mut &'a [u8]) -> Option<[&'a [u8]; N]> {
    let mut values = [&[][..]; N];
    for value in &mut values {
        *value = take_element(fields)?.1;
    }
    Some(values)
}

/// Returns the DER name of a revocation list's issuer, or `None` if the list is not of version 2.
pub fn issuer(crl: &[u8]) -> Option<&[u8]> {
    let mut fields = signed_fields(crl)?;
    let (INTEGER, _version) = take_element(&mut fields)? else { return None };
    let [_algorithm, issuer] = take_fields(&mut fields)?;
    Some(issuer)
}

fn next_update(crl: &[u8]) -> Option<String> {
    let mut fields = signed_fields(crl)?;
    let [_version, _algorithm, _issuer, _this_update] = take_fields(&mut fields)?;
    take_time(&mut fields)
}

/// Converts `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ` to `YYYY-MM-DDThh:mm:ssZ`.
fn take_time(fields: &mut &[u8]) -> Option<String> {
    let (kind, digits) = take_element(fields)?;
    let digits = std::str::from_utf8(digits).ok()?;
    let digits = match kind {
        UTC_TIME if digits < "50" => format!("20{digits}"),
        UTC_TIME => format!("19{digits}"),
        GENERALIZED_TIME => digits.to_owned(),
        _ => return None,
    };
    let part = |from: usize, to: usize| digits.get(from..to);
    let (date, clock) = ([part(0, 4)?, part(4, 6)?, part(6, 8)?], [part(8, 10)?, part(10, 12)?, part(12, 14)?]);
    Some(format!("{}T{}Z", date.join("-"), clock.join(":")))
}

/// The DNS names and IP addresses among a certificate's alternative names.
pub fn hosts(certificate: &CertificateDer<'_>) -> Vec<String> {
    let mut hosts = Vec::new();
    let Some(mut names) = alt_names(certificate) else { return hosts };
    while let Some((kind, value)) = take_element(&mut names) {
        match (kind, value.len()) {
            (DNS, _) => hosts.extend(std::str::from_utf8(value).ok().map(str::to_owned)),
            (IP, 4) => hosts.extend(<[u8; 4]>::try_from(value).map(|ip| Ipv4Addr::from(ip).to_string())),
            (IP, 16) => hosts.extend(<[u8; 16]>::try_from(value).map(|ip| Ipv6Addr::from(ip).to_string())),
            _ => {}
        }
    }
    hosts
}

fn alt_names<'a>(certificate: &'a CertificateDer<'_>) -> Option<&'a [u8]> {
    let mut fields = signed_fields(certificate)?;
    let mut extensions = loop {
        if let (EXTENSIONS, mut outer) = take_element(&mut fields)? {
            break take_element(&mut outer)?.1;
        }
    };
    loop {
        let (SEQUENCE, mut extension) = take_element(&mut extensions)? else { return None };
        let is_alt_name = take_element(&mut extension)?.1 == SUBJECT_ALT_NAME;
        // The optional `critical` flag may come between the OID and the value.
        while let Some((kind, mut value)) = take_element(&mut extension) {
            if is_alt_name && kind == OCTET_STRING {
                return take_element(&mut value).map(|(_, names)| names);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_the_usual_format() {
        let parse = |kind: u8, text: &[u8]| take_time(&mut &[&[kind, text.len() as u8][..], text].concat()[..]);
        assert_eq!(parse(UTC_TIME, b"270102030405Z").as_deref(), Some("2027-01-02T03:04:05Z"));
        assert_eq!(parse(UTC_TIME, b"990102030405Z").as_deref(), Some("1999-01-02T03:04:05Z"));
        assert_eq!(parse(GENERALIZED_TIME, b"20510102030405Z").as_deref(), Some("2051-01-02T03:04:05Z"));
        assert_eq!((parse(UTC_TIME, b"27"), parse(INTEGER, b"270102030405Z")), (None, None));
    }
}

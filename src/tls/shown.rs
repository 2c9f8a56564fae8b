//! Describes certificates and revocation lists for operators: subject, expiry, and the hosts that they name.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use quorate_base::der::take;
use rustls::pki_types::CertificateDer;

use super::name::rfc2253;

/// A certificate or a list in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shown {
    /// `certificate`, `authority` or `revocation list`.
    pub what: &'static str,
    pub file: PathBuf,
    /// The subject of a certificate, or the issuer of a list.
    pub name: String,
    /// For example `2026-12-31T23:59:59Z`. A list should be replaced by then, but stays in force.
    pub until: String,
}

const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
const UTC_TIME: u8 = 0x17;
const LONG_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xA0;
const EXTENSIONS: u8 = 0xA3;
const DNS: u8 = 0x82;
const IP: u8 = 0x87;
/// `subjectAltName`
const ALTERNATIVE: &[u8] = &[0x55, 0x1D, 0x11];

pub fn certificate(what: &'static str, file: &Path, certificate: &CertificateDer<'_>) -> Shown {
    let (name, until) = subject(certificate).unwrap_or_default();
    Shown { what, file: file.to_owned(), name, until }
}

pub fn list(file: &Path, list: &[u8]) -> Shown {
    let name = issuer(list).and_then(rfc2253).unwrap_or_default();
    let until = next_update(list).unwrap_or_default();
    Shown { what: "revocation list", file: file.to_owned(), name, until }
}

/// The signed part of a certificate or a list.
fn signed(mut all: &[u8]) -> Option<&[u8]> {
    let (SEQUENCE, mut all) = take(&mut all)? else { return None };
    let (SEQUENCE, fields) = take(&mut all)? else { return None };
    Some(fields)
}

/// The subject of a certificate, and when it expires.
fn subject(certificate: &[u8]) -> Option<(String, String)> {
    let mut fields = signed(certificate)?;
    if fields.first() == Some(&VERSION) {
        take(&mut fields)?;
    }
    let [_serial, _algorithm, _issuer, mut validity, subject] = next(&mut fields)?;
    let [_begin] = next(&mut validity)?;
    Some((rfc2253(subject)?, time(&mut validity)?))
}

fn next<'a, const N: usize>(fields: &mut &'a [u8]) -> Option<[&'a [u8]; N]> {
    let mut all = [&[][..]; N];
    for one in &mut all {
        *one = take(fields)?.1;
    }
    Some(all)
}

/// The name of a revocation list's issuer. `None`: it is not a list of version 2.
pub fn issuer(list: &[u8]) -> Option<&[u8]> {
    let mut fields = signed(list)?;
    let (INTEGER, _version) = take(&mut fields)? else { return None };
    let [_algorithm, issuer] = next(&mut fields)?;
    Some(issuer)
}

fn next_update(list: &[u8]) -> Option<String> {
    let mut fields = signed(list)?;
    let [_version, _algorithm, _issuer, _this_update] = next(&mut fields)?;
    time(&mut fields)
}

/// Converts `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ` to `YYYY-MM-DDThh:mm:ssZ`.
fn time(fields: &mut &[u8]) -> Option<String> {
    let (kind, digits) = take(fields)?;
    let digits = std::str::from_utf8(digits).ok()?;
    let digits = match kind {
        UTC_TIME if digits < "50" => format!("20{digits}"),
        UTC_TIME => format!("19{digits}"),
        LONG_TIME => digits.to_owned(),
        _ => return None,
    };
    let part = |from: usize, to: usize| digits.get(from..to);
    let (date, clock) =
        ([part(0, 4)?, part(4, 6)?, part(6, 8)?], [part(8, 10)?, part(10, 12)?, part(12, 14)?]);
    Some(format!("{}T{}Z", date.join("-"), clock.join(":")))
}

/// The DNS names and IP addresses among a certificate's alternative names.
pub fn hosts(certificate: &CertificateDer<'_>) -> Vec<String> {
    let mut hosts = Vec::new();
    let Some(mut names) = alternative(certificate) else { return hosts };
    while let Some((kind, value)) = take(&mut names) {
        match (kind, value.len()) {
            (DNS, _) => hosts.extend(std::str::from_utf8(value).ok().map(str::to_owned)),
            (IP, 4) => hosts.extend(<[u8; 4]>::try_from(value).map(|ip| Ipv4Addr::from(ip).to_string())),
            (IP, 16) => hosts.extend(<[u8; 16]>::try_from(value).map(|ip| Ipv6Addr::from(ip).to_string())),
            _ => {}
        }
    }
    hosts
}

fn alternative<'a>(certificate: &'a CertificateDer<'_>) -> Option<&'a [u8]> {
    let mut fields = signed(certificate)?;
    let mut extensions = loop {
        if let (EXTENSIONS, mut outer) = take(&mut fields)? {
            break take(&mut outer)?.1;
        }
    };
    loop {
        let (SEQUENCE, mut extension) = take(&mut extensions)? else { return None };
        let is_wanted = take(&mut extension)?.1 == ALTERNATIVE;
        // There may be a flag between the name and the value: whether the extension is critical.
        while let Some((kind, mut value)) = take(&mut extension) {
            if is_wanted && kind == OCTETS {
                return take(&mut value).map(|(_, names)| names);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_the_usual_format() {
        let told = |kind: u8, text: &[u8]| time(&mut &[&[kind, text.len() as u8][..], text].concat()[..]);
        assert_eq!(told(UTC_TIME, b"270102030405Z").as_deref(), Some("2027-01-02T03:04:05Z"));
        assert_eq!(told(UTC_TIME, b"990102030405Z").as_deref(), Some("1999-01-02T03:04:05Z"));
        assert_eq!(told(LONG_TIME, b"20510102030405Z").as_deref(), Some("2051-01-02T03:04:05Z"));
        assert_eq!((told(UTC_TIME, b"27"), told(INTEGER, b"270102030405Z")), (None, None));
    }
}

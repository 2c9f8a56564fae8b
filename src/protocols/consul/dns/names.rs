//! Parses names such as `TAG.NAME.service.DC.consul`, `_NAME._TAG.service.consul` and
//! `NAME.node.consul`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use domain::base::Name;
use domain::base::iana::{Rcode, Rtype};
use domain::base::name::ToLabelIter;

use super::types::{Config, Lookup};

/// The labels that select a kind of lookup.
pub const KINDS: [&str; 7] = ["service", "node", "query", "addr", "connect", "virtual", "ingress"];

pub fn parse(name: &Name<Vec<u8>>, rtype: Rtype, config: &Config) -> Lookup {
    let labels: Vec<String> = name
        .iter_labels()
        .map(|label| String::from_utf8_lossy(label.as_slice()).to_ascii_lowercase())
        .collect();
    let labels = &labels[..labels.len() - 1]; // Drop the root label.
    if let Some(address) = parse_reverse(labels) {
        return Lookup::Reverse(address);
    }
    let subdomain = config.domain.rsplit('.').try_fold(labels, |labels, expected| {
        let (last, rest) = labels.split_last()?;
        last.eq_ignore_ascii_case(expected).then_some(rest)
    });
    let Some(labels) = subdomain else { return Lookup::External };
    match rtype {
        Rtype::SOA | Rtype::NS => Lookup::Servers,
        Rtype::AXFR | Rtype::IXFR => Lookup::Rejected(Rcode::NOTIMP),
        _ => parse_subdomain(labels, rtype, config).unwrap_or(Lookup::NonExistent),
    }
}

/// Parses the labels before the domain. Returns `None` if they have no supported form.
fn parse_subdomain(labels: &[String], rtype: Rtype, config: &Config) -> Option<Lookup> {
    let is_srv_label = |label: &str| rtype == Rtype::SRV && label.starts_with('_');
    let kind_index =
        labels.iter().rposition(|label| KINDS.contains(&&**label) || is_srv_label(label))?;
    // SRV queries may omit `.service` after `_NAME._TAG`.
    let (prefix, kind) = if is_srv_label(&labels[kind_index]) {
        (&labels[..=kind_index], "service")
    } else {
        (&labels[..kind_index], &*labels[kind_index])
    };

    let suffix = &labels[kind_index + 1..];
    let datacenter = match suffix {
        [] => &config.datacenter,
        [name] => name,
        [name, word] if word == "dc" => name,
        _ => return None,
    };

    let is_local = datacenter.eq_ignore_ascii_case(&config.datacenter);
    (is_local || config.datacenters.remote_names().any(|other| other == datacenter))
        .then_some(())?;
    let last_label = prefix.last()?;

    // Recognize `_NAME._PROTOCOL`, the form of RFC 2782. The protocol is treated as a tag, except
    // that `_tcp` means no tag.
    let srv_labels = match prefix {
        [name, second] => name.strip_prefix('_').zip(second.strip_prefix('_')),
        _ => None,
    };
    let lookup = match (kind, srv_labels) {
        ("service", Some((name, tag))) => {
            Lookup::Service { name: name.into(), tag: Some(tag.into()).filter(|tag| tag != "tcp") }
        }
        ("service", None) => {
            let tag = &prefix[..prefix.len() - 1];
            Lookup::Service {
                name: last_label.clone(),
                tag: (!tag.is_empty()).then(|| tag.join(".")),
            }
        }
        ("query", Some((name, "tcp"))) => Lookup::PreparedQuery(name.into()),
        ("query", _) => Lookup::PreparedQuery(prefix.join(".")),
        ("node", _) => Lookup::Node(prefix.join(".")),
        ("addr", _) => return Some(Lookup::Address(parse_hex_address(prefix)?)),
        _ => return None,
    };
    Some(if is_local { lookup } else { Lookup::Remote(datacenter.clone(), lookup.into()) })
}

/// Parses the labels before `.addr`, which hold an IP address in hexadecimal. Such names are the
/// SRV targets of instances that have their own address.
fn parse_hex_address(labels: &[String]) -> Option<IpAddr> {
    let [digits] = labels else { return None };
    match digits.len() {
        8 => u32::from_str_radix(digits, 16).ok().map(|bits| Ipv4Addr::from_bits(bits).into()),
        32 => u128::from_str_radix(digits, 16).ok().map(|bits| Ipv6Addr::from_bits(bits).into()),
        _ => None,
    }
}

/// Parses a reverse lookup: `7.0.0.10.in-addr.arpa`, or its equivalent under `ip6.arpa`.
fn parse_reverse(labels: &[String]) -> Option<IpAddr> {
    let (digits, suffix) = labels.split_last_chunk::<2>()?;
    let reversed_digits = || Vec::from_iter(digits.iter().rev().map(String::as_str));
    match (&*suffix[0], &*suffix[1], digits.len()) {
        ("in-addr", "arpa", 4) => reversed_digits().join(".").parse().ok().map(IpAddr::V4),
        ("ip6", "arpa", 32) if digits.iter().all(|digit| digit.len() == 1) => {
            parse_hex_address(&[reversed_digits().concat()])
        }
        _ => None,
    }
}

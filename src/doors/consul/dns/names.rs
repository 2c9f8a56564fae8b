//! Parses names such as `TAG.NAME.service.DC.consul`, `_NAME._TAG.service.consul` and `NAME.node.consul`.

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
    if let Some(address) = reversed(labels) {
        return Lookup::Owner(address);
    }
    let domain = config.domain.split('.');
    let Some(labels) = domain.clone().rev().try_fold(labels, |labels, of| match labels.split_last() {
        Some((last, rest)) if last.eq_ignore_ascii_case(of) => Some(rest),
        _ => None,
    }) else {
        return Lookup::Foreign;
    };
    match rtype {
        Rtype::SOA | Rtype::NS => Lookup::Servers,
        Rtype::AXFR | Rtype::IXFR => Lookup::Refused(Rcode::NOTIMP),
        _ => within(labels, rtype, config).unwrap_or(Lookup::Nothing),
    }
}

/// Parses the labels before the domain. Returns `None` if they have no supported form.
fn within(labels: &[String], rtype: Rtype, config: &Config) -> Option<Lookup> {
    let is_bare = |label: &str| rtype == Rtype::SRV && label.starts_with('_');
    let at = labels.iter().rposition(|label| KINDS.contains(&&**label) || is_bare(label))?;
    // SRV queries may omit `.service` after `_NAME._TAG`.
    let (before, kind) =
        if is_bare(&labels[at]) { (&labels[..=at], "service") } else { (&labels[..at], &*labels[at]) };
    let after = &labels[at + 1..];
    let datacenter = match after {
        [] => &config.datacenter,
        [name] => name,
        [name, word] if word == "dc" => name,
        _ => return None,
    };
    let is_own = datacenter.eq_ignore_ascii_case(&config.datacenter);
    (is_own || config.datacenters.others().any(|other| other == datacenter)).then_some(())?;
    let last = before.last()?;
    // The form of RFC 2782. The protocol is treated as a tag, except for `_tcp`.
    let underscored = match before {
        [name, second] => name.strip_prefix('_').zip(second.strip_prefix('_')),
        _ => None,
    };
    let lookup = match (kind, underscored) {
        ("service", Some((name, tag))) => {
            Lookup::Service { name: name.into(), tag: Some(tag.into()).filter(|tag| tag != "tcp") }
        }
        ("service", None) => {
            let tag = &before[..before.len() - 1];
            Lookup::Service { name: last.clone(), tag: (!tag.is_empty()).then(|| tag.join(".")) }
        }
        ("query", Some((name, "tcp"))) => Lookup::Prepared(name.into()),
        ("query", _) => Lookup::Prepared(before.join(".")),
        ("node", _) => Lookup::Node(before.join(".")),
        ("addr", _) => return Some(Lookup::Address(address(before)?)),
        _ => return None,
    };
    Some(if is_own { lookup } else { Lookup::Remote(datacenter.clone(), lookup.into()) })
}

/// Parses `HEX.addr`, the SRV target of an instance that has its own address.
fn address(labels: &[String]) -> Option<IpAddr> {
    let [digits] = labels else { return None };
    match digits.len() {
        8 => u32::from_str_radix(digits, 16).ok().map(|bits| Ipv4Addr::from_bits(bits).into()),
        32 => u128::from_str_radix(digits, 16).ok().map(|bits| Ipv6Addr::from_bits(bits).into()),
        _ => None,
    }
}

/// Parses a reverse lookup: `7.0.0.10.in-addr.arpa`, or its equivalent under `ip6.arpa`.
fn reversed(labels: &[String]) -> Option<IpAddr> {
    let (digits, kind) = labels.split_last_chunk::<2>()?;
    match (&*kind[0], &*kind[1], digits.len()) {
        ("in-addr", "arpa", 4) => digits
            .iter()
            .rev()
            .map(|digit| &**digit)
            .collect::<Vec<_>>()
            .join(".")
            .parse::<Ipv4Addr>()
            .ok()
            .map(IpAddr::V4),
        ("ip6", "arpa", 32) if digits.iter().all(|digit| digit.len() == 1) => {
            u128::from_str_radix(&digits.iter().rev().map(|digit| &**digit).collect::<String>(), 16)
                .ok()
                .map(|bits| Ipv6Addr::from_bits(bits).into())
        }
        _ => None,
    }
}

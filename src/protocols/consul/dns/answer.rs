//! Chooses the records of a response. The choice follows Consul even where Consul departs from the
//! DNS standards. For example, a TXT query for a service returns addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, Name};
use domain::rdata::AllRecordData;

use super::message::Section::{self, Additional, Answer, Authority};
use super::message::{Owner, ResponseBuilder, put_name};
use super::question::Question;
use super::types::{Config, Host, Instance, Lookup, LookupResult};

/// The maximum number of servers that a response to an NS or SOA query lists.
const SERVERS_MAX: usize = 3;
/// The maximum length of one string in a TXT record.
const TXT_STRING_MAX: usize = 255;

/// Builds the response. `serial` is the zone's serial number, the Unix time in seconds.
pub fn build_response(
    question: &Question,
    result: &LookupResult<'_>,
    config: &Config,
    serial: u32,
) -> Vec<u8> {
    build_counted_response(question, result, config, serial).0
}

/// Like `build_response`, but also returns the size of the records that were encoded in vain.
pub(super) fn build_counted_response(
    question: &Question,
    result: &LookupResult<'_>,
    config: &Config,
    serial: u32,
) -> (Vec<u8>, usize) {
    let mut response = ResponseBuilder::new(question);
    let (code, is_authoritative) = match (&question.lookup, result) {
        (Lookup::Rejected(code), _) => (*code, false),
        (Lookup::External, _) => (Rcode::REFUSED, false),
        (Lookup::Reverse(_), LookupResult::NotFound) => (Rcode::SERVFAIL, false),
        _ => (put_records(&mut response, question, result, config, serial), true),
    };

    let discarded_bytes = response.discarded_bytes();
    (response.finish(code, is_authoritative, config), discarded_bytes)
}

/// Builds an empty response with the truncation flag, which makes the client retry over TCP. It is
/// never longer than the query.
pub fn truncated_response(question: &Question) -> Vec<u8> {
    let config = Config { enable_truncate: true, ..Config::default() };
    let mut response = ResponseBuilder::new(question);
    response.set_truncated();
    response.finish(Rcode::NOERROR, true, &config)
}

/// A host name that is returned as a CNAME in place of an address.
#[derive(Clone, Debug)]
pub struct Alias {
    pub name: Name<Vec<u8>>,
    pub ttl: u32,
}

/// Returns the CNAME target if the result has a host name but no suitable address.
pub fn cname_target(
    question: &Question,
    result: &LookupResult<'_>,
    config: &Config,
) -> Option<Alias> {
    let rtype = question.rtype;
    match result {
        LookupResult::Instances { instances, ttl } if rtype != Rtype::SRV => {
            let alias = instances.iter().find(|instance| instance.ip.is_none())?;
            let has_addresses = instances
                .iter()
                .any(|instance| instance.ip.is_some_and(|ip| is_included(ip, rtype)));
            let name = alias.effective_address().parse().ok().filter(|_| !has_addresses)?;
            Some(Alias { name, ttl: *ttl })
        }
        LookupResult::Node(host)
            if wants_addresses(rtype) && host.address.parse::<IpAddr>().is_err() =>
        {
            Some(Alias { name: host.address.parse().ok()?, ttl: config.node_ttl })
        }
        _ => None,
    }
}

/// Builds a response from the CNAME and any records that a recursor returned for its target.
pub fn with_cname_target(
    question: &Question,
    alias: &Alias,
    upstream_response: &[u8],
    config: &Config,
) -> Vec<u8> {
    let mut response = ResponseBuilder::new(question);
    put_alias(&mut response, alias);
    let message = Message::from_octets(upstream_response).ok();
    let records = message.as_ref().and_then(|message| message.answer().ok());
    for record in records.into_iter().flatten().flatten() {
        let Ok(Some(record)) = record.to_record::<AllRecordData<_, _>>() else { continue };
        let owner = record.owner().to_string();
        let owner = Owner::Name(&owner);
        response.add(|response| match record.data() {
            AllRecordData::A(a) => response.put_address(Answer, owner, alias.ttl, a.addr().into()),
            AllRecordData::Aaaa(a) => {
                response.put_address(Answer, owner, alias.ttl, a.addr().into())
            }
            AllRecordData::Cname(cname) => {
                let write_data = |out: &mut Vec<u8>| put_name(out, &cname.cname().to_string());
                response.put(Answer, owner, Rtype::CNAME, alias.ttl, write_data).map(drop)
            }
            _ => None,
        });
    }
    response.finish(Rcode::NOERROR, true, config)
}

fn put_records(
    response: &mut ResponseBuilder<'_>,
    question: &Question,
    result: &LookupResult<'_>,
    config: &Config,
    serial: u32,
) -> Rcode {
    let Config { domain, datacenter, node_ttl, .. } = config;
    let rtype = question.rtype;

    match (&question.lookup, result) {
        (Lookup::Address(ip), _) => {
            let section =
                if matches_family(*ip, rtype) || rtype == Rtype::ANY { Answer } else { Additional };
            response.add(|response| response.put_address(section, Owner::Question, *node_ttl, *ip));
        }
        (_, LookupResult::Instances { instances, ttl }) if !instances.is_empty() => {
            if rtype == Rtype::SRV {
                put_srv_records(response, instances, *ttl, config);
            } else {
                put_addresses(response, rtype, instances, *ttl);
            }
            if let Some(alias) = cname_target(question, result, config) {
                put_alias(response, &alias);
            }
            if !response.has_answers() {
                put_soa(response, Authority, config, serial);
            }
        }
        (_, LookupResult::Node(host)) => {
            if let Some(alias) = cname_target(question, result, config) {
                put_alias(response, &alias);
            }
            put_node(response, rtype, host, *node_ttl);
        }
        (_, LookupResult::ReverseNode(name) | LookupResult::ReverseService(name)) => {
            let kind =
                if matches!(result, LookupResult::ReverseNode(_)) { "node" } else { "service" };
            let target = format!("{name}.{kind}.{datacenter}.{domain}");
            put_pointer(response, &target);
            if rtype == Rtype::SOA {
                put_soa(response, Authority, config, serial);
            }
        }
        (_, LookupResult::Servers(hosts)) => {
            let section = if rtype == Rtype::SOA { Authority } else { Answer };
            if rtype == Rtype::SOA {
                put_soa(response, Answer, config, serial);
            }
            for host in hosts.iter().take(SERVERS_MAX) {
                put_server(response, section, host, config);
            }
        }
        (_, LookupResult::Instances { .. } | LookupResult::NotFound) => {
            put_soa(response, Authority, config, serial);
            return Rcode::NXDOMAIN;
        }
    }
    Rcode::NOERROR
}

fn put_pointer(response: &mut ResponseBuilder<'_>, target: &str) {
    response.add(|response| {
        response.put(Answer, Owner::Question, Rtype::PTR, 0, |out| put_name(out, target)).map(drop)
    });
}

/// Adds a server's NS record and its address.
fn put_server(response: &mut ResponseBuilder<'_>, section: Section, host: &Host, config: &Config) {
    let Config { domain, datacenter, node_ttl, .. } = config;
    let server = format!("{}.node.{datacenter}.{domain}", host.node);
    response.add(|response| {
        response.put(section, Owner::Name(domain), Rtype::NS, *node_ttl, |out| {
            put_name(out, &server)
        })?;
        match host.address.parse() {
            Ok(ip) => response.put_address(Additional, Owner::Name(&server), *node_ttl, ip),
            Err(_) => Some(()),
        }
    });
}

fn put_soa(response: &mut ResponseBuilder<'_>, section: Section, config: &Config, serial: u32) {
    let domain = &config.domain;
    response.add(|response| {
        let write_data = |out: &mut Vec<u8>| {
            put_name(out, &format!("ns.{domain}"))?;
            put_name(out, &format!("hostmaster.{domain}"))?;
            // The fields are the serial number, the refresh, retry and expiry intervals, and the
            // TTL of negative answers.
            let soa_fields = [serial, 3600, 600, 86400, 0];
            soa_fields.iter().for_each(|number| out.extend_from_slice(&number.to_be_bytes()));
            Some(())
        };
        response.put(section, Owner::Name(domain), Rtype::SOA, 0, write_data).map(drop)
    });
}

fn put_alias(response: &mut ResponseBuilder<'_>, alias: &Alias) {
    response.add(|response| {
        response.put_raw(Answer, Owner::Question, Rtype::CNAME, alias.ttl, alias.name.as_slice())
    });
}

/// Adds the distinct addresses of the instances.
fn put_addresses(
    response: &mut ResponseBuilder<'_>,
    rtype: Rtype,
    instances: &[&Instance],
    ttl: u32,
) {
    let mut added_ips = BTreeSet::new();
    for ip in
        instances.iter().filter_map(|instance| instance.ip).filter(|ip| is_included(*ip, rtype))
    {
        if added_ips.insert(ip)
            && !response.add(|response| response.put_address(Answer, Owner::Question, ttl, ip))
        {
            return;
        }
    }
}

/// Adds one SRV record for each distinct node, address and port, until the response is full.
fn put_srv_records(
    response: &mut ResponseBuilder<'_>,
    instances: &[&Instance],
    ttl: u32,
    config: &Config,
) {
    let mut added_records = BTreeSet::new();
    for instance in instances {
        let Instance { host, address, port, .. } = instance;
        if added_records.insert((&host.node, address, port))
            && !put_srv(response, instance, ttl, config)
        {
            break;
        }
    }
}

/// Adds an instance's SRV record and the additional records of its target. Returns false if the
/// response is full.
fn put_srv(
    response: &mut ResponseBuilder<'_>,
    instance: &Instance,
    ttl: u32,
    config: &Config,
) -> bool {
    let Instance { host, address, ip, port, weight, .. } = instance;
    let Config { domain, datacenter, .. } = config;
    let has_own_address = !address.is_empty();
    let target = match ip {
        Some(IpAddr::V4(ip)) if has_own_address => {
            format!("{:08x}.addr.{datacenter}.{domain}", ip.to_bits())
        }
        Some(IpAddr::V6(ip)) if has_own_address => {
            format!("{:032x}.addr.{datacenter}.{domain}", ip.to_bits())
        }
        Some(_) => format!("{}.node.{datacenter}.{domain}", host.node),
        None => instance.effective_address().into(),
    };

    response.add(|response| {
        let write_data = |out: &mut Vec<u8>| {
            [1, *weight, *port]
                .iter()
                .for_each(|number| out.extend_from_slice(&number.to_be_bytes()));
            put_name(out, &target)
        };
        let offset = response.put(Answer, Owner::Question, Rtype::SRV, ttl, write_data)?;
        // The target name follows the priority, weight and port, which take two bytes each.
        let target = Owner::Offset(offset + 6);
        let Some(ip) = ip else { return Some(()) };
        response.put_address(Additional, target, ttl, *ip)?;
        if has_own_address {
            Some(())
        } else {
            put_metadata(response, Additional, target, host, ttl)
        }
    })
}

fn put_node(response: &mut ResponseBuilder<'_>, rtype: Rtype, host: &Host, ttl: u32) {
    if let Some(ip) =
        host.address.parse().ok().filter(|ip| matches_family(*ip, rtype) || rtype == Rtype::ANY)
    {
        response.add(|response| response.put_address(Answer, Owner::Question, ttl, ip));
    }
    let section = if matches!(rtype, Rtype::ANY | Rtype::TXT) { Answer } else { Additional };
    if wants_addresses(rtype) || rtype == Rtype::TXT {
        response.add(|response| put_metadata(response, section, Owner::Question, host, ttl));
    }
}

/// Adds a node's metadata as `key=value` TXT records. For a key that starts with `rfc1035-`, the
/// record holds only the value.
fn put_metadata(
    response: &mut ResponseBuilder<'_>,
    section: Section,
    owner: Owner<'_>,
    host: &Host,
    ttl: u32,
) -> Option<()> {
    for (key, value) in host.meta.iter() {
        let is_value_only =
            key.get(..8).is_some_and(|prefix| prefix.eq_ignore_ascii_case("rfc1035-"));
        let key = if is_value_only { String::new() } else { format!("{key}=") };
        response.put(section, owner, Rtype::TXT, ttl, |out| {
            for part in [key.as_bytes(), value.as_bytes()].concat().chunks(TXT_STRING_MAX) {
                out.push(part.len() as u8);
                out.extend_from_slice(part);
            }
            Some(())
        })?;
    }
    Some(())
}

pub fn wants_addresses(rtype: Rtype) -> bool {
    matches!(rtype, Rtype::A | Rtype::AAAA | Rtype::ANY)
}

/// Whether a service's address belongs in the response to a query of this type.
fn is_included(address: IpAddr, rtype: Rtype) -> bool {
    matches_family(address, rtype) || matches!(rtype, Rtype::ANY | Rtype::TXT)
}

fn matches_family(address: IpAddr, rtype: Rtype) -> bool {
    rtype == if address.is_ipv4() { Rtype::A } else { Rtype::AAAA }
}

#[cfg(test)]
mod tests {
    use domain::base::MessageBuilder;

    use super::*;

    /// The bytes that are encoded in vain for an SRV query over UDP that finds this instance.
    fn discarded_bytes(instance: &Instance) -> usize {
        let name: Name<Vec<u8>> = "web.service.consul".parse().unwrap();
        let mut builder = MessageBuilder::new_vec().question();
        builder.push((name, Rtype::SRV)).unwrap();

        let config = Config::default();
        let question = Question::parse(&builder.finish(), true, &config).unwrap();
        let result = LookupResult::Instances { instances: vec![instance], ttl: 0 };
        build_counted_response(&question, &result, &config, 0).1
    }

    #[test]
    fn a_host_name_that_is_too_long_is_not_encoded() {
        let instance = Instance { address: "a.".repeat(30_000), ..Instance::default() };
        assert!(discarded_bytes(&instance) < 100);
    }

    #[test]
    fn metadata_is_encoded_only_until_the_response_is_full() {
        let meta = (0..10_000).map(|number| (format!("k{number}"), String::new())).collect();
        let host = Host { node: "n".into(), address: "10.0.0.1".into(), meta };
        let instance = Instance { host, ip: Some([10, 0, 0, 1].into()), ..Instance::default() };
        assert!((400..600).contains(&discarded_bytes(&instance)));
    }
}

//! Chooses the records of a response. This follows Consul even where it departs from the DNS standards: for example, a TXT query
//! for a service returns addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, Name};
use domain::rdata::AllRecordData;

use super::message::Section::{self, Additional, Answer, Authority};
use super::message::{Owner, Response, put_name};
use super::question::Question;
use super::types::{Config, Found, Host, Instance, Lookup};

const SERVERS_MAX: usize = 3;
/// The maximum length of one string in a TXT record.
const TEXT_MAX: usize = 255;

/// Builds the response. `serial` is the zone's serial number, the Unix time in seconds.
pub fn answer(question: &Question, found: &Found<'_>, config: &Config, serial: u32) -> Vec<u8> {
    let mut response = Response::begin(question);
    let (code, is_ours) = match (&question.lookup, found) {
        (Lookup::Refused(code), _) => (*code, false),
        (Lookup::Foreign, _) => (Rcode::REFUSED, false),
        (Lookup::Owner(_), Found::Nothing) => (Rcode::SERVFAIL, false),
        _ => (fill(&mut response, question, found, config, serial), true),
    };
    response.finish(code, is_ours, config)
}

/// An empty, truncated response that makes the client retry over TCP. It is no longer than the query.
pub fn by_tcp(question: &Question) -> Vec<u8> {
    let config = Config { sets_truncated: true, ..Config::default() };
    let mut response = Response::begin(question);
    response.cut();
    response.finish(Rcode::NOERROR, true, &config)
}

/// A host name that is returned as a CNAME in place of an address.
#[derive(Clone, Debug)]
pub struct Alias {
    pub name: Name<Vec<u8>>,
    pub ttl: u32,
}

/// Returns the CNAME target if the result has a host name but no suitable address.
pub fn alias(question: &Question, found: &Found<'_>, config: &Config) -> Option<Alias> {
    let rtype = question.rtype;
    match found {
        Found::Instances { all, ttl } if rtype != Rtype::SRV => {
            let alias = all.iter().find(|instance| instance.ip.is_none())?;
            let has_addresses =
                all.iter().any(|instance| instance.ip.is_some_and(|ip| is_included(ip, rtype)));
            let name = alias.place().parse().ok().filter(|_| !has_addresses)?;
            Some(Alias { name, ttl: *ttl })
        }
        Found::Node(host) if wants_addresses(rtype) && host.address.parse::<IpAddr>().is_err() => {
            Some(Alias { name: host.address.parse().ok()?, ttl: config.node_ttl })
        }
        _ => None,
    }
}

/// Builds a response from the CNAME and any records that a recursor returned for its target.
pub fn with_cname_target(question: &Question, alias: &Alias, upstream: &[u8], config: &Config) -> Vec<u8> {
    let mut response = Response::begin(question);
    put_alias(&mut response, alias);
    let message = Message::from_octets(upstream).ok();
    let rows = message.as_ref().and_then(|message| message.answer().ok());
    for row in rows.into_iter().flatten().flatten() {
        let Ok(Some(row)) = row.to_record::<AllRecordData<_, _>>() else { continue };
        let owner = row.owner().to_string();
        let owner = Owner::Name(&owner);
        response.add(|response| match row.data() {
            AllRecordData::A(a) => put_address(response, Answer, owner, alias.ttl, a.addr().into()),
            AllRecordData::Aaaa(a) => put_address(response, Answer, owner, alias.ttl, a.addr().into()),
            AllRecordData::Cname(to) => {
                let data = |out: &mut Vec<u8>| put_name(out, &to.cname().to_string());
                response.put(Answer, owner, Rtype::CNAME, alias.ttl, data).map(drop)
            }
            _ => None,
        });
    }
    response.finish(Rcode::NOERROR, true, config)
}

fn fill(
    response: &mut Response<'_>,
    question: &Question,
    found: &Found<'_>,
    config: &Config,
    serial: u32,
) -> Rcode {
    let Config { domain, datacenter, node_ttl, .. } = config;
    let rtype = question.rtype;
    match (&question.lookup, found) {
        (Lookup::Address(ip), _) => {
            let section = if fits(*ip, rtype) || rtype == Rtype::ANY { Answer } else { Additional };
            response.add(|response| put_address(response, section, Owner::Question, *node_ttl, *ip));
        }
        (_, Found::Instances { all, ttl }) if !all.is_empty() => {
            if rtype == Rtype::SRV {
                let mut seen = BTreeSet::new();
                for instance in all {
                    let Instance { host, address, port, .. } = instance;
                    if seen.insert((&host.node, address, port))
                        && !put_server(response, instance, *ttl, config)
                    {
                        break;
                    }
                }
            } else {
                put_addresses(response, rtype, all, *ttl);
            }
            if let Some(alias) = alias(question, found, config) {
                put_alias(response, &alias);
            }
            if !response.has_answers() {
                put_soa(response, Authority, config, serial);
            }
        }
        (_, Found::Node(host)) => {
            if let Some(alias) = alias(question, found, config) {
                put_alias(response, &alias);
            }
            put_node(response, rtype, host, *node_ttl);
        }
        (_, Found::OwnerNode(_) | Found::OwnerService(_)) => {
            let target = match found {
                Found::OwnerNode(node) => format!("{node}.node.{datacenter}.{domain}"),
                Found::OwnerService(service) => format!("{service}.service.{datacenter}.{domain}"),
                _ => unreachable!("one of the two"),
            };
            response.add(|response| {
                response.put(Answer, Owner::Question, Rtype::PTR, 0, |out| put_name(out, &target)).map(drop)
            });
            if rtype == Rtype::SOA {
                put_soa(response, Authority, config, serial);
            }
        }
        (_, Found::Servers(hosts)) => {
            let section = if rtype == Rtype::SOA { Authority } else { Answer };
            if rtype == Rtype::SOA {
                put_soa(response, Answer, config, serial);
            }
            for host in hosts.iter().take(SERVERS_MAX) {
                let server = format!("{}.node.{datacenter}.{domain}", host.node);
                response.add(|response| {
                    response.put(section, Owner::Name(domain), Rtype::NS, *node_ttl, |out| {
                        put_name(out, &server)
                    })?;
                    match host.address.parse() {
                        Ok(ip) => put_address(response, Additional, Owner::Name(&server), *node_ttl, ip),
                        Err(_) => Some(()),
                    }
                });
            }
        }
        (_, Found::Instances { .. } | Found::Nothing) => {
            put_soa(response, Authority, config, serial);
            return Rcode::NXDOMAIN;
        }
    }
    Rcode::NOERROR
}

fn put_soa(response: &mut Response<'_>, section: Section, config: &Config, serial: u32) {
    let domain = &config.domain;
    response.add(|response| {
        let data = |out: &mut Vec<u8>| {
            put_name(out, &format!("ns.{domain}"))?;
            put_name(out, &format!("hostmaster.{domain}"))?;
            // Serial, refresh, retry, expire, and the TTL of negative answers.
            let spans = [serial, 3600, 600, 86400, 0];
            spans.iter().for_each(|number| out.extend_from_slice(&number.to_be_bytes()));
            Some(())
        };
        response.put(section, Owner::Name(domain), Rtype::SOA, 0, data).map(drop)
    });
}

fn put_address(
    response: &mut Response<'_>,
    section: Section,
    owner: Owner<'_>,
    ttl: u32,
    ip: IpAddr,
) -> Option<()> {
    let data = |out: &mut Vec<u8>| {
        match ip {
            IpAddr::V4(ip) => out.extend_from_slice(&ip.octets()),
            IpAddr::V6(ip) => out.extend_from_slice(&ip.octets()),
        }
        Some(())
    };
    let rtype = if ip.is_ipv4() { Rtype::A } else { Rtype::AAAA };
    response.put(section, owner, rtype, ttl, data).map(drop)
}

fn put_alias(response: &mut Response<'_>, alias: &Alias) {
    response.add(|response| {
        let data = |out: &mut Vec<u8>| {
            out.extend_from_slice(alias.name.as_slice());
            Some(())
        };
        response.put(Answer, Owner::Question, Rtype::CNAME, alias.ttl, data).map(drop)
    });
}

/// Adds the distinct addresses of the instances.
fn put_addresses(response: &mut Response<'_>, rtype: Rtype, all: &[&Instance], ttl: u32) {
    let mut seen = BTreeSet::new();
    for ip in all.iter().filter_map(|instance| instance.ip).filter(|ip| is_included(*ip, rtype)) {
        if seen.insert(ip)
            && !response.add(|response| put_address(response, Answer, Owner::Question, ttl, ip))
        {
            return;
        }
    }
}

/// Adds an instance's SRV record and the additional records of its target. Returns false if the response is full.
fn put_server(response: &mut Response<'_>, instance: &Instance, ttl: u32, config: &Config) -> bool {
    let Instance { host, address, ip, port, weight, .. } = instance;
    let Config { domain, datacenter, .. } = config;
    let is_own = !address.is_empty();
    let target = match ip {
        Some(IpAddr::V4(ip)) if is_own => format!("{:08x}.addr.{datacenter}.{domain}", ip.to_bits()),
        Some(IpAddr::V6(ip)) if is_own => format!("{:032x}.addr.{datacenter}.{domain}", ip.to_bits()),
        Some(_) => format!("{}.node.{datacenter}.{domain}", host.node),
        None => instance.place().into(),
    };
    response.add(|response| {
        let data = |out: &mut Vec<u8>| {
            [1, *weight, *port].iter().for_each(|number| out.extend_from_slice(&number.to_be_bytes()));
            put_name(out, &target)
        };
        let place = response.put(Answer, Owner::Question, Rtype::SRV, ttl, data)?;
        let target = Owner::At(place + 6);
        let Some(ip) = ip else { return Some(()) };
        put_address(response, Additional, target, ttl, *ip)?;
        if is_own { Some(()) } else { put_texts(response, Additional, target, host, ttl) }
    })
}

fn put_node(response: &mut Response<'_>, rtype: Rtype, host: &Host, ttl: u32) {
    if let Some(ip) = host.address.parse().ok().filter(|ip| fits(*ip, rtype) || rtype == Rtype::ANY) {
        response.add(|response| put_address(response, Answer, Owner::Question, ttl, ip));
    }
    let section = if matches!(rtype, Rtype::ANY | Rtype::TXT) { Answer } else { Additional };
    if wants_addresses(rtype) || rtype == Rtype::TXT {
        response.add(|response| put_texts(response, section, Owner::Question, host, ttl));
    }
}

/// Adds a node's metadata as `key=value` TXT records. Keys that start with `rfc1035-` yield only the value.
fn put_texts(
    response: &mut Response<'_>,
    section: Section,
    owner: Owner<'_>,
    host: &Host,
    ttl: u32,
) -> Option<()> {
    for (key, value) in host.meta.iter() {
        let is_bare = key.get(..8).is_some_and(|begin| begin.eq_ignore_ascii_case("rfc1035-"));
        let key = if is_bare { String::new() } else { format!("{key}=") };
        response.put(section, owner, Rtype::TXT, ttl, |out| {
            for part in [key.as_bytes(), value.as_bytes()].concat().chunks(TEXT_MAX) {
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
    fits(address, rtype) || matches!(rtype, Rtype::ANY | Rtype::TXT)
}

fn fits(address: IpAddr, rtype: Rtype) -> bool {
    rtype == if address.is_ipv4() { Rtype::A } else { Rtype::AAAA }
}

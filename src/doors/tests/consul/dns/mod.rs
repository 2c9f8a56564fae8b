//! The expected records are those of a real Consul with the same catalog.

mod bad;
mod door;

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name};
use domain::rdata::AllRecordData;
pub use door::door;
use quorate_base::ports::Listener;
use quorate_doors::consul::dns::answer::answer;
use quorate_doors::consul::dns::*;

fn question(name: &str, rtype: Rtype, size: Option<u16>) -> Question {
    let mut builder = MessageBuilder::new_vec().question();
    builder.push((name.parse::<Name<Vec<u8>>>().unwrap(), rtype)).unwrap();
    let mut builder = builder.additional();
    if let Some(size) = size {
        builder
            .opt(|opt| {
                opt.set_udp_payload_size(size);
                Ok(())
            })
            .unwrap();
    }
    Question::read(&builder.finish(), true, &Config::default()).unwrap()
}

/// Returns the response's code and its records, section by section.
fn told(question: &Question, found: &Found<'_>) -> (Rcode, Vec<String>) {
    let bytes = answer(question, found, &Config::default(), 7);
    assert!(bytes.len() <= usize::from(question.datagram.unwrap()));
    let message = Message::from_octets(bytes).unwrap();
    let lines = message.iter().filter_map(|row| {
        let (row, section) = row.unwrap();
        let row = row.to_record::<AllRecordData<_, _>>().unwrap().unwrap();
        let section = ["", "answer", "authority", "additional"][section as usize + 1];
        (row.rtype() != Rtype::OPT).then(|| {
            let line =
                format!("{section} {} {} {} {}", row.owner(), row.ttl().as_secs(), row.rtype(), row.data());
            line.replace(". ", " ").trim_end_matches('.').into()
        })
    });
    (message.header().rcode(), lines.collect())
}

fn host(node: &str, address: &str) -> Host {
    Host { node: node.into(), address: address.into(), meta: [].into() }
}

fn instance(host: Host, address: &str) -> Instance {
    let mut instance = Instance { host, address: address.into(), ..Instance::default() };
    instance.ip = instance.place().parse().ok();
    instance
}

fn web() -> Vec<Instance> {
    let meta = vec![("os".into(), "linux".into()), ("rfc1035-x".into(), "v=spf1".into())];
    let instance = |host, address: &str, port, weight| Instance { port, weight, ..instance(host, address) };
    vec![
        instance(Host { meta: meta.into(), ..host("web1", "10.0.0.1") }, "", 80, 1),
        instance(host("web2", "10.0.0.2"), "10.1.1.2", 81, 2),
        instance(host("web3", "db.example.com"), "svc.example.com", 82, 1),
    ]
}

fn found(all: &[Instance], ttl: u32) -> Found<'_> {
    Found::Instances { all: all.iter().collect(), ttl }
}

#[test]
fn query_names_are_parsed_into_lookups() {
    let service =
        |name: &str, tag: Option<&str>| Lookup::Service { name: name.into(), tag: tag.map(Into::into) };
    for (name, asked) in [
        ("web.service.consul", service("web", None)),
        ("WEB.Service.CONSUL", service("web", None)),
        ("eu.web.service.consul", service("web", Some("eu"))),
        ("a.b.web.service.dc1.consul", service("web", Some("a.b"))),
        ("_web._eu.service.consul", service("web", Some("eu"))),
        ("_web._tcp.service.dc1.dc.consul", service("web", None)),
        ("web.service.dc2.consul", Lookup::Nothing),
        ("web.service.dc1.x.consul", Lookup::Nothing),
        ("service.consul", Lookup::Nothing),
        ("consul", Lookup::Nothing),
        ("web.connect.consul", Lookup::Nothing),
        ("a.b.node.consul", Lookup::Node("a.b".into())),
        ("pq.query.consul", Lookup::Prepared("pq".into())),
        ("_pq._tcp.query.consul", Lookup::Prepared("pq".into())),
        ("0a000001.addr.dc1.consul", Lookup::Address([10, 0, 0, 1].into())),
        ("1.0.0.10.in-addr.arpa", Lookup::Owner([10, 0, 0, 1].into())),
        (
            "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa",
            Lookup::Owner("fd00::1".parse().unwrap()),
        ),
        ("example.com", Lookup::Foreign),
    ] {
        assert_eq!(question(name, Rtype::A, None).lookup, asked, "{name}");
    }
    assert_eq!(question("x.consul", Rtype::SOA, None).lookup, Lookup::Servers);
    assert_eq!(question("x.consul", Rtype::AXFR, None).lookup, Lookup::Refused(Rcode::NOTIMP));
}

#[test]
fn answers_are_those_of_consul() {
    let soa = "consul 0 SOA ns.consul hostmaster.consul 7 3600 600 86400 0";
    let six = [instance(host("v6", "fd00::1"), "")];
    let (web, server) = (web(), host("n1", "127.0.0.1"));
    let (six, none, servers) = (found(&six, 9), found(&[], 0), Found::Servers(vec![&server]));
    let (web, ns, glue) =
        (found(&web, 0), "consul 0 NS n1.node.dc1.consul", "additional n1.node.dc1.consul 0 A 127.0.0.1");
    for (name, rtype, found, expected) in [
        (
            "web.service.consul",
            Rtype::A,
            &web,
            &["answer web.service.consul 0 A 10.0.0.1", "answer web.service.consul 0 A 10.1.1.2"][..],
        ),
        ("web.service.consul", Rtype::AAAA, &web, &["answer web.service.consul 0 CNAME svc.example.com"]),
        (
            "web.service.consul",
            Rtype::SRV,
            &web,
            &[
                "answer web.service.consul 0 SRV 1 1 80 web1.node.dc1.consul",
                "answer web.service.consul 0 SRV 1 2 81 0a010102.addr.dc1.consul",
                "answer web.service.consul 0 SRV 1 1 82 svc.example.com",
                "additional web1.node.dc1.consul 0 A 10.0.0.1",
                "additional web1.node.dc1.consul 0 TXT \"os=linux\"",
                "additional web1.node.dc1.consul 0 TXT \"v=spf1\"",
                "additional 0a010102.addr.dc1.consul 0 A 10.1.1.2",
            ],
        ),
        ("six.service.consul", Rtype::A, &six, &[&format!("authority {soa}")]),
        ("six.service.consul", Rtype::ANY, &six, &["answer six.service.consul 9 AAAA fd00::1"]),
        ("no.service.consul", Rtype::A, &none, &[&format!("authority {soa}")]),
        (
            "n1.node.consul",
            Rtype::A,
            &Found::Node(host("n1", "10.0.0.1")),
            &["answer n1.node.consul 0 A 10.0.0.1"],
        ),
        (
            "h.node.consul",
            Rtype::AAAA,
            &Found::Node(host("h", "real.example.com")),
            &["answer h.node.consul 0 CNAME real.example.com"],
        ),
        ("0a000001.addr.consul", Rtype::A, &none, &["answer 0a000001.addr.consul 0 A 10.0.0.1"]),
        (
            "1.0.0.10.in-addr.arpa",
            Rtype::PTR,
            &Found::OwnerNode("web1".into()),
            &["answer 1.0.0.10.in-addr.arpa 0 PTR web1.node.dc1.consul"],
        ),
        ("consul", Rtype::SOA, &servers, &[&format!("answer {soa}"), &format!("authority {ns}"), glue]),
        ("consul", Rtype::NS, &servers, &[&format!("answer {ns}"), glue]),
    ] {
        let (code, lines) = told(&question(name, rtype, Some(1232)), found);
        assert_eq!(lines, expected, "{name} {rtype}");
        assert_eq!(
            code,
            if name == "no.service.consul" { Rcode::NXDOMAIN } else { Rcode::NOERROR },
            "{name}"
        );
    }
    assert_eq!(told(&question("example.com", Rtype::A, None), &Found::Nothing), (Rcode::REFUSED, vec![]));
}

#[test]
fn an_answer_fits_the_size_limit_of_the_client() {
    let all = (1..=200).map(|n| instance(host(&format!("b{n}"), &format!("10.8.0.{n}")), ""));
    let all: Vec<Instance> = all.collect();
    let many = found(&all, 0);
    let count = |rtype, size| told(&question("big.service.consul", rtype, size), &many).1.len();
    assert_eq!(count(Rtype::A, None), 3);
    assert_eq!(count(Rtype::SRV, None), 6, "each with its address");
    assert_eq!(count(Rtype::A, Some(4096)), 200);
    let servers = count(Rtype::SRV, Some(1232));
    assert!(servers > 30 && servers % 2 == 0, "{servers}");
}

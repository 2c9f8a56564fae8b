//! Tests of DNS name parsing and responses. The expected records come from a real Consul with the
//! same catalog.

mod door;
mod malformed;

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name};
use domain::rdata::AllRecordData;
pub use door::door;
use quorate_base::ports::Listener;
use quorate_consul::dns::answer::build_response;
use quorate_consul::dns::*;

fn question(name: &str, rtype: Rtype, size: Option<u16>) -> Question {
    let mut builder = MessageBuilder::new_vec().question();
    builder.push((name.parse::<Name<Vec<u8>>>().unwrap(), rtype)).unwrap();
    let mut builder = builder.additional();
    if let Some(size) = size {
        let result = builder.opt(|opt| {
            opt.set_udp_payload_size(size);
            Ok(())
        });
        result.unwrap();
    }
    Question::parse(&builder.finish(), true, &Config::default()).unwrap()
}

/// Returns the response's code and its records, section by section.
fn response_records(question: &Question, result: &LookupResult<'_>) -> (Rcode, Vec<String>) {
    let bytes = build_response(question, result, &Config::default(), 7);
    assert!(bytes.len() <= usize::from(question.udp_size_max.unwrap()));
    let message = Message::from_octets(bytes).unwrap();
    let lines = message.iter().filter_map(|record| {
        let (record, section) = record.unwrap();
        let record = record.to_record::<AllRecordData<_, _>>().unwrap().unwrap();
        let section = ["", "answer", "authority", "additional"][section as usize + 1];
        (record.rtype() != Rtype::OPT).then(|| {
            let line = format!(
                "{section} {} {} {} {}",
                record.owner(),
                record.ttl().as_secs(),
                record.rtype(),
                record.data()
            );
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
    instance.ip = instance.effective_address().parse().ok();
    instance
}

fn web_instances() -> Vec<Instance> {
    let meta = vec![("os".into(), "linux".into()), ("rfc1035-x".into(), "v=spf1".into())];
    let weighted_instance =
        |host, address: &str, port, weight| Instance { port, weight, ..instance(host, address) };
    vec![
        weighted_instance(Host { meta: meta.into(), ..host("web1", "10.0.0.1") }, "", 80, 1),
        weighted_instance(host("web2", "10.0.0.2"), "10.1.1.2", 81, 2),
        weighted_instance(host("web3", "db.example.com"), "svc.example.com", 82, 1),
    ]
}

fn instances_result(instances: &[Instance], ttl: u32) -> LookupResult<'_> {
    LookupResult::Instances { instances: instances.iter().collect(), ttl }
}

#[test]
fn query_names_are_parsed_into_lookups() {
    let service_lookup = |name: &str, tag: Option<&str>| Lookup::Service {
        name: name.into(),
        tag: tag.map(Into::into),
    };
    let ipv6_name = "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa";
    for (name, expected) in [
        ("web.service.consul", service_lookup("web", None)),
        ("WEB.Service.CONSUL", service_lookup("web", None)),
        ("eu.web.service.consul", service_lookup("web", Some("eu"))),
        ("a.b.web.service.dc1.consul", service_lookup("web", Some("a.b"))),
        ("_web._eu.service.consul", service_lookup("web", Some("eu"))),
        ("_web._tcp.service.dc1.dc.consul", service_lookup("web", None)),
        ("web.service.dc2.consul", Lookup::NonExistent),
        ("web.service.dc1.x.consul", Lookup::NonExistent),
        ("service.consul", Lookup::NonExistent),
        ("consul", Lookup::NonExistent),
        ("web.connect.consul", Lookup::NonExistent),
        ("a.b.node.consul", Lookup::Node("a.b".into())),
        ("pq.query.consul", Lookup::PreparedQuery("pq".into())),
        ("_pq._tcp.query.consul", Lookup::PreparedQuery("pq".into())),
        ("0a000001.addr.dc1.consul", Lookup::Address([10, 0, 0, 1].into())),
        ("1.0.0.10.in-addr.arpa", Lookup::Reverse([10, 0, 0, 1].into())),
        (ipv6_name, Lookup::Reverse("fd00::1".parse().unwrap())),
        ("example.com", Lookup::External),
    ] {
        assert_eq!(question(name, Rtype::A, None).lookup, expected, "{name}");
    }
    assert_eq!(question("x.consul", Rtype::SOA, None).lookup, Lookup::Servers);
    assert_eq!(question("x.consul", Rtype::AXFR, None).lookup, Lookup::Rejected(Rcode::NOTIMP));
}

#[test]
fn answers_match_consul() {
    let soa = "consul 0 SOA ns.consul hostmaster.consul 7 3600 600 86400 0";
    let ns = "consul 0 NS n1.node.dc1.consul";
    let glue = "additional n1.node.dc1.consul 0 A 127.0.0.1";
    let check = |name: &str, rtype, result: &LookupResult<'_>, expected: &[&str]| {
        let (code, lines) = response_records(&question(name, rtype, Some(1232)), result);
        assert_eq!(lines, expected, "{name} {rtype}");
        assert_eq!(
            code,
            if name == "no.service.consul" { Rcode::NXDOMAIN } else { Rcode::NOERROR },
            "{name}"
        );
    };

    let instances = web_instances();
    let web_result = instances_result(&instances, 0);
    let addresses =
        ["answer web.service.consul 0 A 10.0.0.1", "answer web.service.consul 0 A 10.1.1.2"];
    check("web.service.consul", Rtype::A, &web_result, &addresses);
    check(
        "web.service.consul",
        Rtype::AAAA,
        &web_result,
        &["answer web.service.consul 0 CNAME svc.example.com"],
    );
    let srv_records = [
        "answer web.service.consul 0 SRV 1 1 80 web1.node.dc1.consul",
        "answer web.service.consul 0 SRV 1 2 81 0a010102.addr.dc1.consul",
        "answer web.service.consul 0 SRV 1 1 82 svc.example.com",
        "additional web1.node.dc1.consul 0 A 10.0.0.1",
        "additional web1.node.dc1.consul 0 TXT \"os=linux\"",
        "additional web1.node.dc1.consul 0 TXT \"v=spf1\"",
        "additional 0a010102.addr.dc1.consul 0 A 10.1.1.2",
    ];
    check("web.service.consul", Rtype::SRV, &web_result, &srv_records);

    let instances = [instance(host("v6", "fd00::1"), "")];
    let ipv6_result = instances_result(&instances, 9);
    let no_instances = instances_result(&[], 0);
    check("six.service.consul", Rtype::A, &ipv6_result, &[&format!("authority {soa}")]);
    check(
        "six.service.consul",
        Rtype::ANY,
        &ipv6_result,
        &["answer six.service.consul 9 AAAA fd00::1"],
    );
    check("no.service.consul", Rtype::A, &no_instances, &[&format!("authority {soa}")]);
    check(
        "0a000001.addr.consul",
        Rtype::A,
        &no_instances,
        &["answer 0a000001.addr.consul 0 A 10.0.0.1"],
    );

    let node = LookupResult::Node(host("n1", "10.0.0.1"));
    check("n1.node.consul", Rtype::A, &node, &["answer n1.node.consul 0 A 10.0.0.1"]);
    let node = LookupResult::Node(host("h", "real.example.com"));
    check("h.node.consul", Rtype::AAAA, &node, &["answer h.node.consul 0 CNAME real.example.com"]);
    let node = LookupResult::ReverseNode("web1".into());
    check(
        "1.0.0.10.in-addr.arpa",
        Rtype::PTR,
        &node,
        &["answer 1.0.0.10.in-addr.arpa 0 PTR web1.node.dc1.consul"],
    );

    let server = host("n1", "127.0.0.1");
    let servers = LookupResult::Servers(vec![&server]);
    check(
        "consul",
        Rtype::SOA,
        &servers,
        &[&format!("answer {soa}"), &format!("authority {ns}"), glue],
    );
    check("consul", Rtype::NS, &servers, &[&format!("answer {ns}"), glue]);

    let external_question = question("example.com", Rtype::A, None);
    assert_eq!(
        response_records(&external_question, &LookupResult::NotFound),
        (Rcode::REFUSED, vec![])
    );
}

#[test]
fn an_answer_fits_the_size_limit_of_the_client() {
    let instances = (1..=200).map(|n| instance(host(&format!("b{n}"), &format!("10.8.0.{n}")), ""));
    let instances: Vec<Instance> = instances.collect();
    let large_result = instances_result(&instances, 0);
    let count_records = |rtype, size| {
        response_records(&question("big.service.consul", rtype, size), &large_result).1.len()
    };
    assert_eq!(count_records(Rtype::A, None), 3);
    assert_eq!(count_records(Rtype::SRV, None), 6, "each record comes with its address");
    assert_eq!(count_records(Rtype::A, Some(4096)), 200);
    let record_count = count_records(Rtype::SRV, Some(1232));
    assert!(record_count > 30 && record_count % 2 == 0, "{record_count}");
}

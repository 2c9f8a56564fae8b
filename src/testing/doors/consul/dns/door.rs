//! Tests of the DNS door with a real edge stage and a real catalog.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::meter::Meter;
use quorate_base::ports::Datagrams;
use quorate_consul::door as consul;
use quorate_consul::realm::Catalog;

use super::*;
use crate::consul::{SECOND, call as http, expensive, setup, world};
use crate::world::World;

const RATE_LIMIT: usize = 200;

/// The DNS door that tests of the edge stage use.
pub fn door() -> Dns {
    let recursors = vec!["192.0.2.1:53".parse().unwrap(), "192.0.2.2:53".parse().unwrap()];
    let service_ttls = vec![("*".into(), 1), ("we*".into(), 2), ("web".into(), 3)];
    let config =
        Config { recursors, service_ttls, rate_limit: RATE_LIMIT as u32, ..Config::default() };
    Dns::new(Arc::new(config), 7, || 7000)
}

fn client(network: u8) -> SocketAddr {
    SocketAddr::from(([10, 9, network, 1], 4000))
}

fn query_bytes(name: &str, rtype: Rtype) -> Vec<u8> {
    question(name, rtype, None).bytes().to_vec()
}

fn send(
    world: &mut World,
    listener: Listener,
    queries: &[(SocketAddr, Vec<u8>)],
) -> Vec<(SocketAddr, Vec<u8>)> {
    let mut datagrams = Datagrams::default();
    queries
        .iter()
        .for_each(|(from, bytes)| datagrams.push(*from, |out| out.extend_from_slice(bytes)));
    world.send_datagrams(listener, &datagrams);
    world.run_until_idle();
    world.net.datagrams.drain(..).map(|(_, to, bytes)| (to, bytes)).collect()
}

fn code(bytes: &[u8]) -> Rcode {
    Message::from_octets(bytes).unwrap().header().rcode()
}

/// The TTL and data of each answer record, as text.
fn answers(bytes: &[u8]) -> Vec<String> {
    let message = Message::from_octets(bytes).unwrap();
    let rows = message.answer().unwrap().map(|row| row.unwrap().to_record::<AllRecordData<_, _>>());
    rows.map(|row| row.unwrap().unwrap())
        .map(|row| format!("{} {}", row.ttl().as_secs(), row.data()))
        .collect()
}

/// Returns a server with three instances of the service `web`. The health check of the third
/// instance is critical.
fn world_with_instances() -> World {
    let (mut world, conn) = setup();
    for (node, address, service) in [
        ("a", "10.0.0.1", r#"{"Service":"web","Tags":["eu"],"Port":80}"#),
        (
            "b",
            "10.0.0.2",
            concat!(
                r#"{"Service":"web","Address":"10.1.1.2","Port":81,"Weights":{"Passing":5,"#,
                r#""Warning":2}}"#,
            ),
        ),
        ("c", "10.0.0.3", r#"{"Service":"web","Port":82}"#),
    ] {
        let status = if node == "c" { "critical" } else { "warning" };
        let body = format!(
            r#"{{"Node":"{node}","Address":"{address}","Service":{service},
            "Check":{{"CheckID":"k","ServiceID":"web","Status":"{status}"}}}}"#
        );
        assert_eq!(http(&mut world, conn, "PUT /v1/catalog/register", &body).1, "true");
    }
    world
}

/// Lets the queries to both recursors time out, after two seconds each.
fn time_out_recursors(world: &mut World) {
    for _ in 0..2 {
        world.now.0 += 2 * SECOND;
        world.run_until_idle();
    }
}

#[test]
fn each_datagram_is_answered_to_its_sender() {
    let mut world = world_with_instances();
    let mut resolve = |name: &str, rtype| {
        let responses = send(&mut world, LISTENER, &[(client(1), query_bytes(name, rtype))]);
        let [(to, response)] = &responses[..] else { panic!("{responses:?}") };
        assert_eq!(*to, client(1));
        let mut rows = answers(response);
        rows.sort_unstable();
        rows
    };
    assert_eq!(resolve("web.service.consul", Rtype::A), ["3 10.0.0.1", "3 10.1.1.2"]);
    assert_eq!(resolve("EU.web.service.consul", Rtype::A), ["3 10.0.0.1"]);
    let expected = ["3 1 1 80 a.node.dc1.consul", "3 1 2 81 0a010102.addr.dc1.consul"];
    assert_eq!(resolve("_web._tcp.service.consul", Rtype::SRV), expected);
    assert_eq!(resolve("_web._tcp.consul", Rtype::SRV), expected);
    assert_eq!(resolve("b.node.consul", Rtype::A), ["0 10.0.0.2"]);
    assert_eq!(resolve("2.0.0.10.in-addr.arpa", Rtype::PTR), ["0 b.node.dc1.consul."]);
    assert_eq!(resolve("2.1.1.10.in-addr.arpa", Rtype::PTR), ["0 web.service.dc1.consul."]);
    assert_eq!(resolve("consul", Rtype::NS), ["0 node-1.node.dc1.consul."]);

    let batch: Vec<_> =
        (1..100).map(|n| (client(n), query_bytes("web.service.consul", Rtype::A))).collect();
    let responses = send(&mut world, LISTENER, &batch);
    assert!(responses.iter().map(|(to, _)| *to).eq((1..100).map(client)));
    let count_first = |address: &str| {
        responses.iter().filter(|(_, bytes)| answers(bytes)[0].ends_with(address)).count()
    };
    assert!(
        count_first("10.0.0.1") > 20 && count_first("10.1.1.2") > 20,
        "the answers are shuffled"
    );
}

#[test]
fn prepared_queries_are_executed_by_name() {
    let mut world = world_with_instances();
    let conn = world.connect_to(2, consul::LISTENER);
    for (node, position) in [("a", 9), ("b", 1), ("here", 0)] {
        http(
            &mut world,
            conn,
            "PUT /v1/catalog/register",
            &format!(r#"{{"Node":"{node}","Address":"10.0.0.4"}}"#),
        );
        let body = format!(r#"{{"Node":"{node}","Coord":{{"Vec":[{position},0,0,0,0,0,0,0]}}}}"#);
        assert_eq!(http(&mut world, conn, "PUT /v1/coordinate/update", &body).0, 200);
    }
    for body in [
        concat!(
            r#"{"Name":"all","Service":{"Service":"web","Near":"here","IgnoreCheckIDs":["k"]},"#,
            r#""DNS":{"TTL":"7s"}}"#,
        ),
        concat!(
            r#"{"Name":"eu","Template":{"Type":"name_prefix_match"},"#,
            r#""Service":{"Service":"${name.suffix}","Tags":["eu"]}}"#,
        ),
    ] {
        assert_eq!(http(&mut world, conn, "POST /v1/query", body).0, 200);
    }
    let mut resolve = |name: &str, rtype| {
        let responses = send(&mut world, LISTENER, &[(client(1), query_bytes(name, rtype))]);
        (code(&responses[0].1), answers(&responses[0].1))
    };
    let expected = ["7 10.1.1.2", "7 10.0.0.4", "7 10.0.0.3"].map(String::from);
    assert_eq!(resolve("all.query.consul", Rtype::A), (Rcode::NOERROR, expected.to_vec()));
    let template_answer = (Rcode::NOERROR, vec!["3 1 1 80 a.node.dc1.consul".to_string()]);
    assert_eq!(resolve("_euweb._tcp.query.consul", Rtype::SRV), template_answer);
    assert_eq!(resolve("none.query.consul", Rtype::A), (Rcode::NXDOMAIN, vec![]));
}

#[test]
fn lookups_use_the_anonymous_token() {
    use quorate_consul::realm::permissions::{ANONYMOUS, Caller};
    let world = world_with_instances();
    let state = world.machine().realm::<Catalog>().view(&[quorate_consul::realm::QUERY_STATE]);
    let can_resolve = |caller, name: &str, rtype| {
        let config = Config { caller, ..Config::default() };
        let lookup = question(name, rtype, None).lookup;
        let mut rng = quorate_base::Rng::new(1);
        let meter = Meter::unlimited();
        let mut slot = Slot::default();
        match resolver::resolve(&lookup, state.read(&meter), &config, &mut slot, &mut rng).unwrap()
        {
            LookupResult::Instances { instances: items, .. } => !items.is_empty(),
            LookupResult::Servers(items) => !items.is_empty(),
            LookupResult::NotFound => false,
            _ => true,
        }
    };
    for (name, rtype) in [
        ("web.service.consul", Rtype::A),
        ("b.node.consul", Rtype::A),
        ("2.0.0.10.in-addr.arpa", Rtype::PTR),
        ("2.1.1.10.in-addr.arpa", Rtype::PTR),
        ("consul", Rtype::NS),
    ] {
        assert!(can_resolve(None, name, rtype), "{name}");
        assert!(
            can_resolve(Some(Caller { token: ANONYMOUS, default_allow: true }), name, rtype),
            "{name}"
        );
        assert!(
            !can_resolve(Some(Caller { token: ANONYMOUS, default_allow: false }), name, rtype),
            "{name}"
        );
    }
}

#[test]
fn cached_lookups_reflect_changes_soon() {
    let mut world = world_with_instances();
    let count_answers = |world: &mut World| {
        let responses =
            send(world, LISTENER, &[(client(1), query_bytes("web.service.consul", Rtype::A))]);
        answers(&responses[0].1).len()
    };
    assert_eq!(count_answers(&mut world), 2);
    let conn = world.connect_to(2, consul::LISTENER);
    http(&mut world, conn, "PUT /v1/catalog/deregister", r#"{"Node":"a"}"#);
    world.now.0 += 1_000_000;
    assert_eq!(count_answers(&mut world), 1);
}

#[test]
fn tcp_responses_are_ordered_and_idle_connections_are_closed() {
    let mut world = world_with_instances();
    let conn = world.connect_to(3, LISTENER);
    let add_length_prefix =
        |message: Vec<u8>| [&(message.len() as u16).to_be_bytes()[..], &message].concat();
    let queries = ["web.service.consul", "b.node.consul"]
        .map(|name| add_length_prefix(query_bytes(name, Rtype::A)))
        .concat();
    // Send the queries one byte at a time.
    queries.iter().for_each(|byte| world.send_bytes(conn, &[*byte]));
    world.run_until_idle();
    let responses = world.take_bytes(conn);
    let (length, rest) = responses.split_first_chunk::<2>().unwrap();
    let (first_response, second_response) = rest.split_at(u16::from_be_bytes(*length).into());
    assert_eq!(
        (answers(first_response).len(), answers(&second_response[2..])),
        (2, vec!["0 10.0.0.2".into()])
    );

    // Sending a byte every five seconds does not keep a connection open.
    let slow_conn = world.connect_to(4, LISTENER);
    for byte in &queries[..2] {
        assert!(!world.net.closed.contains(&slow_conn));
        world.send_bytes(slow_conn, &[*byte]);
        world.now.0 += 5 * SECOND;
        world.run_until_idle();
    }
    assert!(world.net.closed.contains(&slow_conn) && world.net.closed.contains(&conn));
    // An empty message closes the connection.
    let conn = world.connect_to(5, LISTENER);
    world.exchange(conn, &[0, 0]);
    assert!(world.net.closed.contains(&conn));
}

#[test]
fn recursive_lookups_are_limited_in_number_and_time() {
    let mut world = world();
    let external_query = query_bytes("example.com", Rtype::A);
    let upstream = Listener::outbound(LISTENER.door, "192.0.2.1".parse().unwrap());
    let datagrams = send(&mut world, LISTENER, &[(client(1), external_query.clone())]);
    let [(server, question)] = &datagrams[..] else { panic!("{datagrams:?}") };
    assert_eq!((server.to_string(), &question[2..]), ("192.0.2.1:53".into(), &external_query[2..]));

    // Responses from another address or to another question are ignored.
    let mut response = question.clone();
    response[2] |= 0x80;
    let mut wrong_response = query_bytes("example.org", Rtype::A);
    wrong_response[..3].copy_from_slice(&response[..3]);
    assert!(
        send(&mut world, upstream, &[(client(1), response.clone()), (*server, wrong_response)])
            .is_empty()
    );
    let mut servfail = response.clone();
    servfail[3] = 2;
    let retry_datagrams = send(&mut world, upstream, &[(*server, servfail)]);
    let [(server, question)] = &retry_datagrams[..] else { panic!("{retry_datagrams:?}") };
    assert_eq!(server.to_string(), "192.0.2.2:53");
    response[..2].copy_from_slice(&question[..2]);
    let responses =
        send(&mut world, upstream, &[(*server, response.clone()), (*server, response.clone())]);
    response[..2].copy_from_slice(&external_query[..2]);
    assert_eq!(responses, [(client(1), response)]);

    // Later queries go to the recursor that has answered. Those beyond the limit of 1,024 pending
    // queries fail at once.
    let queries: Vec<_> =
        (0..1100).map(|n| (client((n / 100) as u8), external_query.clone())).collect();
    let mut datagrams = send(&mut world, LISTENER, &queries);
    assert!(
        datagrams
            .extract_if(.., |(to, _)| to.port() == 53)
            .all(|(to, _)| to.to_string() == "192.0.2.2:53")
    );
    assert_eq!(datagrams.len(), 76);
    time_out_recursors(&mut world);
    let responses = world
        .net
        .datagrams
        .iter()
        .filter(|(_, to, bytes)| to.port() != 53 && code(bytes) == Rcode::SERVFAIL);
    assert_eq!(responses.count(), 1024);
}

#[test]
fn an_external_service_host_is_resolved_to_its_addresses() {
    let (mut world, conn) = setup();
    let body =
        r#"{"Node":"db","Address":"db.example.com","Service":{"Service":"web","Port":5432}}"#;
    assert_eq!(http(&mut world, conn, "PUT /v1/catalog/register", body).1, "true");
    let upstream = Listener::outbound(LISTENER.door, "192.0.2.1".parse().unwrap());
    let upstream_queries =
        send(&mut world, LISTENER, &[(client(1), query_bytes("web.service.consul", Rtype::ANY))]);
    let question = Message::from_octets(upstream_queries[0].1.clone()).unwrap();
    let upstream_question = question.sole_question().unwrap();
    assert_eq!(
        (upstream_question.qname().to_string(), upstream_question.qtype()),
        ("db.example.com".into(), Rtype::A)
    );
    let mut response = MessageBuilder::new_vec().start_answer(&question, Rcode::NOERROR).unwrap();
    let name = "db.example.com".parse::<Name<Vec<u8>>>().unwrap();
    response.push((name, 60, domain::rdata::A::from_octets(10, 7, 7, 7))).unwrap();
    let responses = send(&mut world, upstream, &[(upstream_queries[0].0, response.finish())]);
    assert_eq!(responses[0].0, client(1));
    assert_eq!(answers(&responses[0].1), ["3 db.example.com.", "3 10.7.7.7"]);

    // If both recursors time out, the answer contains only the host's name.
    send(&mut world, LISTENER, &[(client(1), query_bytes("web.service.consul", Rtype::A))]);
    time_out_recursors(&mut world);
    assert_eq!(answers(&world.net.datagrams.last().unwrap().2), ["3 db.example.com."]);
}

#[test]
fn a_network_over_its_rate_limit_is_redirected_to_tcp() {
    let mut world = world();
    let queries = vec![(client(1), query_bytes("x.service.consul", Rtype::A)); RATE_LIMIT + 10];
    let responses = send(&mut world, LISTENER, &queries);
    let is_truncated = |bytes: &Vec<u8>| Message::from_octets(bytes).unwrap().header().tc();
    let truncated_responses: Vec<_> =
        responses.iter().filter(|(_, bytes)| is_truncated(bytes)).collect();
    assert_eq!((responses.len(), truncated_responses.len()), (RATE_LIMIT + 10, 10));
    assert!(
        truncated_responses.iter().all(|(_, bytes)| bytes.len() == queries[0].1.len()),
        "a truncated response is as long as its query"
    );
}

/// Checks that the ids of forwarded queries do not come from the random generator that shuffles
/// answers. The order of the answers reveals that generator's state, so such ids would be
/// predictable.
#[test]
fn the_ids_of_forwarded_queries_do_not_come_from_the_shuffling_generator() {
    let mut rng = quorate_base::Rng::new(7);
    let queries =
        send(&mut world(), LISTENER, &vec![(client(1), query_bytes("example.com", Rtype::A)); 8]);
    assert_eq!(queries.len(), 8);
    assert!(queries.iter().all(|(_, query)| query[..2] != (rng.next_u64() as u16).to_be_bytes()));
}

#[test]
#[ignore = "extended: registers 20,000 checks"]
fn queries_for_a_node_with_many_checks_share_one_job() {
    let (mut world, conn) = setup();
    expensive::register_instances(&mut world, conn, 200);
    expensive::register_node_checks(&mut world, conn, "passing", 20_000);

    let mut datagrams = Datagrams::default();
    for network in 0..20 {
        datagrams
            .push(client(network), |out| out.extend(query_bytes("web.service.consul", Rtype::A)));
    }
    world.send_datagrams(LISTENER, &datagrams);
    let work_before = world.edge.total_work();
    expensive::run_in_short_turns(&mut world);

    assert!(world.edge.total_work() - work_before < 4 * expensive::TURN_WORK_MAX);
    assert_eq!(world.net.datagrams.len(), 20);
    assert!(world.net.datagrams.iter().all(|(_, _, response)| answers(response).len() == 1));
}

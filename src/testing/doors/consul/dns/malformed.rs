//! Tests with malformed and abusive DNS messages.

use quorate_consul::dns::question::HEADER_LEN;

use super::*;

fn parse(bytes: &[u8]) -> Result<Question, InvalidQuery> {
    Question::parse(bytes, true, &Config::default())
}

/// Encodes a DNS header. `counts` holds the number of records in each of the four sections.
fn encode_header(flags: [u8; 2], counts: [u8; 4]) -> Vec<u8> {
    let [questions, answers, authority, additional] = counts;
    vec![7, 9, flags[0], flags[1], 0, questions, 0, answers, 0, authority, 0, additional]
}

const NAME: &[u8] = b"\x03web\x07service\x06consul\0";
const A_IN: &[u8] = &[0, 1, 0, 1];
const OPT: &[u8] = &[0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0];

fn message(counts: [u8; 4], parts: &[&[u8]]) -> Vec<u8> {
    [&[&encode_header([1, 0], counts)[..]], parts].concat().concat()
}

fn assert_rejected(bytes: &[u8], code: Rcode) {
    let Err(InvalidQuery::Respond(response)) = parse(bytes) else { panic!("{bytes:?}") };
    let header = Message::from_octets(&response[..]).unwrap();
    assert_eq!((header.header().id(), header.header().rcode()), (0x0709, code), "{bytes:?}");
    assert!(header.header().qr() && header.header_counts().qdcount() == 0);
}

#[test]
fn a_message_without_a_whole_header_gets_no_answer() {
    let query = message([1, 0, 0, 0], &[NAME, A_IN]);
    assert!(parse(&query).is_ok());
    for length in 0..HEADER_LEN {
        assert_eq!(parse(&query[..length]).unwrap_err(), InvalidQuery::Ignore);
    }
    // A message that is itself a response is ignored too, because answering it could start an
    // endless loop.
    let response = [&encode_header([0x81, 0], [1, 0, 0, 0]), NAME, A_IN].concat();
    assert_eq!(parse(&response).unwrap_err(), InvalidQuery::Ignore);
}

#[test]
fn a_query_needs_exactly_one_complete_question() {
    assert_rejected(&message([0, 0, 0, 0], &[]), Rcode::FORMERR);
    assert_rejected(&message([2, 0, 0, 0], &[NAME, A_IN, NAME, A_IN]), Rcode::FORMERR);
    let query = message([1, 0, 0, 0], &[NAME, A_IN]);
    (HEADER_LEN..query.len()).for_each(|length| assert_rejected(&query[..length], Rcode::FORMERR));
}

#[test]
fn names_must_terminate_within_their_limits() {
    let query_for = |name: &[u8]| message([1, 0, 0, 0], &[name, A_IN]);
    let encode_label = |length: u8| [&[length][..], &vec![b'a'; length.into()]].concat();
    assert_rejected(&query_for(&[0xc0, 12]), Rcode::FORMERR); // A pointer to itself.
    assert_rejected(&query_for(&[0xc0, 14, 0xc0, 12]), Rcode::FORMERR); // Two pointers in a loop.
    // A loop that lengthens the name.
    assert_rejected(&query_for(&[1, b'a', 0xc0, 12]), Rcode::FORMERR);
    assert!(parse(&query_for(&[encode_label(63), vec![0]].concat())).is_ok());
    assert_rejected(&query_for(&[encode_label(64), vec![0]].concat()), Rcode::FORMERR);
    let long_query =
        |last| query_for(&[encode_label(63).repeat(3), encode_label(last), vec![0]].concat());
    assert!(parse(&long_query(61)).is_ok(), "255 bytes");
    assert_rejected(&long_query(62), Rcode::FORMERR);
}

#[test]
fn a_query_has_at_most_one_valid_edns_record() {
    assert!(parse(&message([1, 0, 0, 1], &[NAME, A_IN, OPT])).is_ok());
    assert_rejected(&message([1, 0, 0, 2], &[NAME, A_IN, OPT, OPT]), Rcode::FORMERR);
    assert_rejected(&message([1, 0, 0, 1], &[NAME, A_IN]), Rcode::FORMERR);
    assert_rejected(&message([1, 0, 0, 1], &[NAME, A_IN, &OPT[..10], &[9]]), Rcode::FORMERR);
    // An option that is longer than its record.
    assert_rejected(
        &message([1, 0, 0, 1], &[NAME, A_IN, &OPT[..10], &[4, 0, 8, 0, 99]]),
        Rcode::FORMERR,
    );
    assert_rejected(&message([1, 9, 0, 0], &[NAME, A_IN]), Rcode::FORMERR);
}

/// Checks that the EDNS record in a response stays short, however many options the query has.
#[test]
fn the_client_subnet_option_is_echoed_once() {
    let subnet = [0, 8, 0, 7, 0, 1, 24, 9, 10, 0, 1];
    let echo_for = |options: &[u8]| {
        let length = (options.len() as u16).to_be_bytes();
        let query = message([1, 0, 0, 1], &[NAME, A_IN, &OPT[..9], &length, options]);
        parse(&query).map(|question| question.edns_record.unwrap())
    };
    let response = echo_for(&subnet.repeat(300)).unwrap();
    assert_eq!(response[9..], [0, 11, 0, 8, 0, 7, 0, 1, 24, 0, 10, 0, 1]);
    assert!(
        echo_for(&[0, 8, 0, 3, 0, 1, 24]).is_err()
            && echo_for(&[&[0, 8, 0, 21][..], &[1; 21]].concat()).is_err()
    );
}

#[test]
fn zone_transfers_and_updates_are_rejected() {
    for (rtype, expected) in [
        (Rtype::AXFR, Lookup::Rejected(Rcode::NOTIMP)),
        (Rtype::IXFR, Lookup::Rejected(Rcode::NOTIMP)),
        (Rtype::ANY, Lookup::Service { name: "web".into(), tag: None }),
    ] {
        assert_eq!(question("web.service.consul", rtype, None).lookup, expected);
    }
    let update = [&encode_header([5 << 3, 0], [1, 0, 0, 0]), NAME, A_IN].concat();
    assert_rejected(&update, Rcode::NOTIMP);
}

#[test]
fn responses_respect_all_size_limits() {
    let meta = vec![("k".into(), "v".repeat(250)); 9];
    let instances: Vec<Instance> = (0..5000)
        .map(|n| host(&format!("n{n}"), &format!("10.1.{}.{}", n / 250, n % 250)))
        .map(|host| instance(Host { meta: meta.clone().into(), ..host }, ""))
        .collect();
    for rtype in [Rtype::A, Rtype::AAAA, Rtype::SRV, Rtype::ANY, Rtype::TXT] {
        for size in [None, Some(0), Some(512), Some(513), Some(1232), Some(4096), Some(65535)] {
            let question = question("web.service.consul", rtype, size);
            let response =
                build_response(&question, &instances_result(&instances, 0), &Config::default(), 7);
            let limit = size.unwrap_or(0).clamp(512, 4096);
            assert!(response.len() <= limit.into(), "{rtype} {size:?}: {}", response.len());
        }
    }
    let bytes = question("web.service.consul", Rtype::SRV, None).bytes().to_vec();
    let tcp_question = Question::parse(&bytes, false, &Config::default()).unwrap();
    let response =
        build_response(&tcp_question, &instances_result(&instances, 0), &Config::default(), 7);
    assert!(response.len() <= 65535 && response.len() > 60_000, "{}", response.len());
}

#[test]
fn random_bytes_do_not_crash_the_parser() {
    let mut rng = quorate_base::Rng::new(1);
    let query = message([1, 0, 0, 1], &[NAME, A_IN, OPT]);
    for _ in 0..20_000 {
        let mut bytes = query.clone();
        for _ in 0..rng.between(1, 6) {
            let index = rng.below(bytes.len() as u64) as usize;
            bytes[index] = rng.next_u64() as u8;
        }
        bytes.truncate(rng.between(0, 2 * bytes.len() as u64) as usize);
        if let Ok(question) = parse(&bytes) {
            let response =
                build_response(&question, &LookupResult::NotFound, &Config::default(), 7);
            assert!(response.len() <= 512.max(question.udp_size_max.unwrap().into()));
        }
    }
}

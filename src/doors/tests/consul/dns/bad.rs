//! Tests with malformed and abusive DNS messages.

use quorate_doors::consul::dns::question::HEADER;

use super::*;

fn read(bytes: &[u8]) -> Result<Question, Rejected> {
    Question::read(bytes, true, &Config::default())
}

/// A header with these record counts for the four sections.
fn head(flags: [u8; 2], counts: [u8; 4]) -> Vec<u8> {
    let [questions, answers, authority, additional] = counts;
    vec![7, 9, flags[0], flags[1], 0, questions, 0, answers, 0, authority, 0, additional]
}

const NAME: &[u8] = b"\x03web\x07service\x06consul\0";
const A_IN: &[u8] = &[0, 1, 0, 1];
const OPT: &[u8] = &[0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0];

fn message(counts: [u8; 4], parts: &[&[u8]]) -> Vec<u8> {
    [&[&head([1, 0], counts)[..]], parts].concat().concat()
}

fn is_refused(bytes: &[u8], code: Rcode) {
    let Err(Rejected::Respond(said)) = read(bytes) else { panic!("{bytes:?}") };
    let header = Message::from_octets(&said[..]).unwrap();
    assert_eq!((header.header().id(), header.header().rcode()), (0x0709, code), "{bytes:?}");
    assert!(header.header().qr() && header.header_counts().qdcount() == 0);
}

#[test]
fn a_message_without_a_whole_header_gets_no_answer() {
    let whole = message([1, 0, 0, 0], &[NAME, A_IN]);
    assert!(read(&whole).is_ok());
    for length in 0..HEADER {
        assert_eq!(read(&whole[..length]).unwrap_err(), Rejected::Ignore);
    }
    // Answering a response could start an endless loop.
    assert_eq!(read(&[&head([0x81, 0], [1, 0, 0, 0]), NAME, A_IN].concat()).unwrap_err(), Rejected::Ignore);
}

#[test]
fn a_query_needs_exactly_one_complete_question() {
    is_refused(&message([0, 0, 0, 0], &[]), Rcode::FORMERR);
    is_refused(&message([2, 0, 0, 0], &[NAME, A_IN, NAME, A_IN]), Rcode::FORMERR);
    let whole = message([1, 0, 0, 0], &[NAME, A_IN]);
    (HEADER..whole.len()).for_each(|length| is_refused(&whole[..length], Rcode::FORMERR));
}

#[test]
fn names_must_terminate_within_their_limits() {
    let of = |name: &[u8]| message([1, 0, 0, 0], &[name, A_IN]);
    let label = |length: u8| [&[length][..], &vec![b'a'; length.into()]].concat();
    is_refused(&of(&[0xc0, 12]), Rcode::FORMERR); // A pointer to itself.
    is_refused(&of(&[0xc0, 14, 0xc0, 12]), Rcode::FORMERR); // Two pointers in a loop.
    is_refused(&of(&[1, b'a', 0xc0, 12]), Rcode::FORMERR); // A loop that lengthens the name.
    assert!(read(&of(&[label(63), vec![0]].concat())).is_ok());
    is_refused(&of(&[label(64), vec![0]].concat()), Rcode::FORMERR);
    let long = |last| of(&[label(63).repeat(3), label(last), vec![0]].concat());
    assert!(read(&long(61)).is_ok(), "255 bytes");
    is_refused(&long(62), Rcode::FORMERR);
}

#[test]
fn a_query_has_at_most_one_valid_edns_record() {
    assert!(read(&message([1, 0, 0, 1], &[NAME, A_IN, OPT])).is_ok());
    is_refused(&message([1, 0, 0, 2], &[NAME, A_IN, OPT, OPT]), Rcode::FORMERR);
    is_refused(&message([1, 0, 0, 1], &[NAME, A_IN]), Rcode::FORMERR);
    is_refused(&message([1, 0, 0, 1], &[NAME, A_IN, &OPT[..10], &[9]]), Rcode::FORMERR);
    // An option that is longer than its record.
    is_refused(&message([1, 0, 0, 1], &[NAME, A_IN, &OPT[..10], &[4, 0, 8, 0, 99]]), Rcode::FORMERR);
    is_refused(&message([1, 9, 0, 0], &[NAME, A_IN]), Rcode::FORMERR);
}

/// The echoed EDNS record stays short, however many options the query has.
#[test]
fn the_client_subnet_option_is_echoed_once() {
    let subnet = [0, 8, 0, 7, 0, 1, 24, 9, 10, 0, 1];
    let with = |options: &[u8]| {
        let length = (options.len() as u16).to_be_bytes();
        let whole = message([1, 0, 0, 1], &[NAME, A_IN, &OPT[..9], &length, options]);
        read(&whole).map(|question| question.options.unwrap())
    };
    let said = with(&subnet.repeat(300)).unwrap();
    assert_eq!(said[9..], [0, 11, 0, 8, 0, 7, 0, 1, 24, 0, 10, 0, 1]);
    assert!(
        with(&[0, 8, 0, 3, 0, 1, 24]).is_err() && with(&[&[0, 8, 0, 21][..], &[1; 21]].concat()).is_err()
    );
}

#[test]
fn zone_transfers_and_updates_are_refused() {
    for (rtype, asked) in [
        (Rtype::AXFR, Lookup::Refused(Rcode::NOTIMP)),
        (Rtype::IXFR, Lookup::Refused(Rcode::NOTIMP)),
        (Rtype::ANY, Lookup::Service { name: "web".into(), tag: None }),
    ] {
        assert_eq!(question("web.service.consul", rtype, None).lookup, asked);
    }
    let update = [&head([5 << 3, 0], [1, 0, 0, 0]), NAME, A_IN].concat();
    is_refused(&update, Rcode::NOTIMP);
}

#[test]
fn responses_respect_all_size_limits() {
    let meta = vec![("k".into(), "v".repeat(250)); 9];
    let all: Vec<Instance> = (0..5000)
        .map(|n| host(&format!("n{n}"), &format!("10.1.{}.{}", n / 250, n % 250)))
        .map(|host| instance(Host { meta: meta.clone().into(), ..host }, ""))
        .collect();
    for rtype in [Rtype::A, Rtype::AAAA, Rtype::SRV, Rtype::ANY, Rtype::TXT] {
        for size in [None, Some(0), Some(512), Some(513), Some(1232), Some(4096), Some(65535)] {
            let question = question("web.service.consul", rtype, size);
            let answer = answer(&question, &found(&all, 0), &Config::default(), 7);
            let most = size.unwrap_or(0).clamp(512, 4096);
            assert!(answer.len() <= most.into(), "{rtype} {size:?}: {}", answer.len());
        }
    }
    let bytes = question("web.service.consul", Rtype::SRV, None).bytes().to_vec();
    let by_tcp = Question::read(&bytes, false, &Config::default()).unwrap();
    let answer = answer(&by_tcp, &found(&all, 0), &Config::default(), 7);
    assert!(answer.len() <= 65535 && answer.len() > 60_000, "{}", answer.len());
}

#[test]
fn random_bytes_do_not_crash_the_parser() {
    let mut chance = quorate_base::Rng::new(1);
    let whole = message([1, 0, 0, 1], &[NAME, A_IN, OPT]);
    for _ in 0..20_000 {
        let mut bytes = whole.clone();
        for _ in 0..chance.between(1, 6) {
            let at = chance.below(bytes.len() as u64) as usize;
            bytes[at] = chance.next_u64() as u8;
        }
        bytes.truncate(chance.between(0, 2 * bytes.len() as u64) as usize);
        if let Ok(question) = read(&bytes) {
            let answer = answer(&question, &Found::Nothing, &Config::default(), 7);
            assert!(answer.len() <= 512.max(question.datagram.unwrap().into()));
        }
    }
}

//! Replays a conversation with a real ZooKeeper and compares the responses byte for byte. The requests do not come from our
//! encoder. `tests/interop/capture.py` recorded the file, in which `..` marks a byte that differs between servers.

use quorate_doors::zk::Config;

use super::bench::Bench;

const TALK: &str = include_str!("../../zk/golden/talk.txt");

/// Bytes of a line; `None` where any byte will do.
fn parse(hex: &str) -> Vec<Option<u8>> {
    let digits = hex.as_bytes().chunks(2).map(|two| std::str::from_utf8(two).unwrap());
    digits.map(|two| (two != "..").then(|| u8::from_str_radix(two, 16).unwrap())).collect()
}

#[test]
fn responses_match_a_captured_zookeeper_conversation() {
    let mut bench = Bench::new(Config::default());
    let conn = bench.connect("127.0.0.1:999".parse().unwrap());
    let mut heard: Vec<u8> = Vec::new();
    let mut asked = "";
    let mut frames = 0;
    for line in TALK.lines() {
        match line.split_at(line.len().min(2)) {
            ("> ", hex) => {
                assert!(heard.is_empty(), "after {asked}: more than the reference says: {heard:02x?}");
                asked = hex;
                let bytes: Vec<u8> =
                    parse(hex).into_iter().map(|byte| byte.expect("a request is whole")).collect();
                bench.bytes(conn, &bytes);
                bench.settle();
                heard = bench.take(conn).0;
            }
            ("< ", hex) => {
                let wanted = parse(hex);
                let rest = heard.split_off(heard.len().min(wanted.len()));
                let same = heard.len() == wanted.len()
                    && heard.iter().zip(&wanted).all(|(got, want)| want.is_none_or(|want| want == *got));
                assert!(same, "after {asked}:\n reference {hex}\n ours      {}", hex::encode(&heard));
                heard = rest;
                frames += 1;
            }
            _ => assert!(line.starts_with('#')),
        }
    }
    assert!(heard.is_empty() && frames > 50);
}

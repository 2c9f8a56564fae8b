//! Replays a recorded conversation with a real ZooKeeper, and compares the responses byte for byte.
//! The requests therefore do not depend on this project's encoder. `tests/interop/capture.py`
//! recorded the file, in which `..` marks a byte that differs between servers.

use quorate_zookeeper::door::Config;

use super::setup::world_with;

const TRANSCRIPT: &str = include_str!("../../../protocols/zookeeper/door/golden/talk.txt");

/// Parses a line of hex digits. The wildcard `..` becomes `None` and matches any byte.
fn parse_hex_pattern(hex: &str) -> Vec<Option<u8>> {
    let digits = hex.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).unwrap());
    digits.map(|pair| (pair != "..").then(|| u8::from_str_radix(pair, 16).unwrap())).collect()
}

#[test]
fn responses_match_a_captured_zookeeper_conversation() {
    let mut world = world_with(Config::default());
    let conn = world.connect_zk("127.0.0.1:999".parse().unwrap());
    let mut output: Vec<u8> = Vec::new();
    let mut request = "";
    let mut frame_count = 0;
    for line in TRANSCRIPT.lines() {
        match line.split_at(line.len().min(2)) {
            ("> ", hex) => {
                assert!(
                    output.is_empty(),
                    "after {request}: more than the reference says: {output:02x?}"
                );
                request = hex;
                let bytes: Vec<u8> = parse_hex_pattern(hex)
                    .into_iter()
                    .map(|byte| byte.expect("a request has no wildcards"))
                    .collect();
                output = world.exchange_zk(conn, &bytes).0;
            }
            ("< ", hex) => {
                let expected = parse_hex_pattern(hex);
                let rest = output.split_off(output.len().min(expected.len()));
                let is_match = output.len() == expected.len()
                    && output.iter().zip(&expected).all(|(actual, expected_byte)| {
                        expected_byte.is_none_or(|expected_byte| expected_byte == *actual)
                    });
                assert!(
                    is_match,
                    "after {request}:\n reference {hex}\n ours      {}",
                    hex::encode(&output)
                );
                output = rest;
                frame_count += 1;
            }
            _ => assert!(line.starts_with('#')),
        }
    }
    assert!(output.is_empty() && frame_count > 50);
}

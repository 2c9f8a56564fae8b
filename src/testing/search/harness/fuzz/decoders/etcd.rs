//! The codecs of the etcd door. The generators corrupt HPACK blocks and JSON from real clients and
//! servers.

use quorate_base::Rng;
use quorate_base::meter::Meter;
use quorate_codecs::etcd::{
    PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchResponse,
};
use quorate_codecs::schema::HasSchema;
use quorate_codecs::{hpack, json};

use super::corrupt;
use crate::fuzz::{SEPARATOR, records};

/// HPACK blocks captured from etcdctl, curl and etcd. Each line holds the blocks of one direction
/// of a connection.
const HPACK_BLOCKS: &str = include_str!("captured/hpack.txt");

/// Generates the blocks of three connections, with `SEPARATOR` between them. They share one
/// decoder, so each connection sees the dynamic table entries of the previous ones.
pub fn generate_headers(rng: &mut Rng) -> Vec<u8> {
    let lines: Vec<&str> = HPACK_BLOCKS.lines().collect();
    let blocks = (0..3).flat_map(|_| rng.pick(&lines).split(' '));
    let mut blocks: Vec<Vec<u8>> = blocks.map(|block| hex::decode(block).expect("hex")).collect();
    for block in &mut blocks {
        if rng.chance(0.4) {
            corrupt(rng, block);
        }
    }
    blocks.join(&SEPARATOR[..])
}

/// Checks that the decoded headers have a bounded size and survive a round trip through an
/// uncompressed encoding.
pub fn check_headers(_: u8, blocks: &[u8]) -> bool {
    let mut decoder = hpack::Decoder::default();
    for block in records(blocks) {
        let mut headers = Vec::new();
        let mut header_bytes = 0;
        let decode_result = decoder.decode(block, |name, value| {
            header_bytes += name.len() + value.len();
            headers.push((name.to_vec(), value.to_vec()));
        });
        assert!(
            header_bytes <= (256 << 10) + 2 * block.len().max(4096),
            "{header_bytes} bytes of headers"
        );
        if decode_result.is_err() {
            return false;
        }

        let mut uncompressed_block = Vec::new();
        let mut roundtrip_headers = Vec::new();
        headers
            .iter()
            .for_each(|(name, value)| hpack::put_header(&mut uncompressed_block, (0, name), value));
        let mut fresh_decoder = hpack::Decoder::default();
        let result = fresh_decoder.decode(&uncompressed_block, |name, value| {
            roundtrip_headers.push((name.to_vec(), value.to_vec()))
        });
        assert!(result.is_ok() && roundtrip_headers == headers);
    }
    true
}

/// Requests to etcd's JSON gateway and its responses, one per line.
const JSON_SAMPLES: &str = include_str!("captured/json.txt");

pub fn generate_json(rng: &mut Rng) -> Vec<u8> {
    let lines: Vec<&str> = JSON_SAMPLES.lines().collect();
    let mut text = rng.pick(&lines).as_bytes().to_vec();
    match rng.below(4) {
        0 => {}
        // Replace everything after the first field's name with another sample, so that the text
        // remains JSON.
        1 => {
            let replacement = rng.pick(&lines).as_bytes();
            let colon = text.iter().position(|byte| *byte == b':').unwrap_or(0);
            text.splice(colon + 1..text.len() - 1, replacement.iter().copied());
        }
        _ => corrupt(rng, &mut text),
    }
    text
}

/// Checks that accepted JSON converts to a valid protobuf message, which survives a round trip
/// through JSON. The argument selects the message's type.
pub fn check_json(argument: u8, text: &[u8]) -> bool {
    let request_schemas = [PutRequest::schema(), RangeRequest::schema(), TxnRequest::schema()];
    let response_schemas =
        [RangeResponse::schema(), TxnResponse::schema(), WatchResponse::schema()];
    let schemas = [request_schemas, response_schemas].concat();
    let schema = schemas[usize::from(argument) % schemas.len()];

    let mut is_accepted = false;
    for value in json::parse_values(text, &Meter::unlimited()).expect("the meter has no limit") {
        let mut message = Vec::new();
        let Ok(Ok(())) =
            value.map(|value| json::to_protobuf(schema, &value, &mut message, &Meter::unlimited()))
        else {
            return false;
        };
        assert_eq!(schema.validate(&message, &Meter::unlimited()), Ok(()));
        let json_text = json::from_protobuf(schema, &message, &Meter::unlimited());
        assert!(json_text.len() <= json::object_len_max(schema, &message));
        let mut reencoded_message = Vec::new();
        json::to_protobuf(
            schema,
            &json_text.parse().expect("it is JSON"),
            &mut reencoded_message,
            &Meter::unlimited(),
        )
        .expect("it was written here");
        assert_eq!(json::from_protobuf(schema, &reencoded_message, &Meter::unlimited()), json_text);
        is_accepted = true;
    }
    is_accepted
}

//! Fills a node with its initial keys, by sending requests through the doors.

use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_base::Rng;
use quorate_calls::COUNTER_BASE;
use quorate_codecs::client::GrpcClient;
use quorate_codecs::etcd::{PutRequest, RequestOp, TxnRequest, rpc};
use quorate_codecs::protobuf::Message;
use quorate_zookeeper::door::wire::write_frame;
use quorate_zookeeper::realm::acl::OPEN;
use quorate_zookeeper::realm::jute::Write;
use quorate_zookeeper::realm::ops::op;

use crate::fixture::consul_put;
use crate::{Event, Node, Protocol};

/// The key prefixes, each with the percentage of the keys that get it.
const PREFIXES: [(&str, usize); 3] = [("a", 45), ("b", 50), ("y", 5)];
const KEYS_PER_REQUEST: usize = 100;

/// Writes at least `count` keys, such as `a/1000000`, into the realm of `protocol`.
pub fn write(node: &mut Node, protocol: Protocol, count: usize, value_bytes: usize) {
    let mut value = b"value".to_vec();
    value.resize(value_bytes.max(value.len()), b'.');
    let base64_value = BASE64_STANDARD.encode(&value);
    let mut keys = Vec::new();
    for (prefix, share) in PREFIXES {
        keys.push(prefix.to_owned());
        keys.extend(
            (COUNTER_BASE..).take(count * share / 100).map(|index| format!("{prefix}/{index}")),
        );
    }
    let slot = 0;
    let mut grpc = GrpcClient::default();
    let (protocol, bytes) = match protocol.write_protocol() {
        Protocol::Zk => (Protocol::Zk, protocol.client(false).connect(&mut Rng::new(0))),
        Protocol::Consul => (Protocol::Consul, Vec::new()),
        _ => (Protocol::Etcd, grpc.connect()),
    };
    node.play_all([
        Event::Connect { slot, protocol, is_anonymous: false },
        Event::Bytes { slot, bytes },
    ]);
    for keys in keys.chunks(if value_bytes == 0 { KEYS_PER_REQUEST } else { 1 }) {
        let mut bytes = Vec::new();
        match protocol {
            Protocol::Zk => keys
                .iter()
                .for_each(|key| write_frame(&mut bytes, |out| zk_create(key, &value, out))),
            Protocol::Consul => {
                let set_op = |key| {
                    format!(r#"{{"KV":{{"Verb":"set","Key":"{key}","Value":"{base64_value}"}}}}"#)
                };
                bytes = consul_put(
                    "txn",
                    &format!("[{}]", Vec::from_iter(keys.iter().map(set_op)).join(",")),
                );
            }
            _ => _ = grpc.call(&mut bytes, rpc::TXN.path, &etcd_puts(keys, &value)),
        }
        node.play_all([Event::Bytes { slot, bytes }]);
    }
    node.play_all([Event::Close { slot }]);
    assert!(
        node.state_size().0 >= count as u64,
        "the node rejected the keys: {}",
        node.output[&slot].escape_ascii()
    );
}

pub fn zk_create(key: &str, value: &[u8], out: &mut Vec<u8>) {
    out.put_i32(1);
    out.put_i32(op::CREATE);
    out.put_bytes(format!("/{key}").as_bytes());
    out.put_bytes(value);
    out.extend_from_slice(OPEN);
    out.put_i32(0);
}

fn etcd_puts(keys: &[String], value: &[u8]) -> Vec<u8> {
    let put = |key: &String| PutRequest {
        key: key.clone().into(),
        value: value.into(),
        ..PutRequest::default()
    };
    let success =
        keys.iter().map(|key| RequestOp { put: Some(put(key)), ..RequestOp::default() }).collect();
    TxnRequest { success, ..TxnRequest::default() }.encode_to_vec()
}

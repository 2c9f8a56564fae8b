//! Restores keys from an archive over etcd's protocol.

use anyhow::{Context, Result};
use quorate_api::keyspace::{Content, Entry};
use quorate_cli::archive::live::{KeyProtocol, LiveKey, LiveKeys, PutOutcome, Server};
use quorate_codecs::etcd::{
    Compare, CompareTarget, MemberListRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, rpc,
};
use quorate_kv::KvKeyspace;

use crate::client::{EtcdClient, Rejection};

/// The gRPC statuses that concern one key: `INVALID_ARGUMENT` and `PERMISSION_DENIED`.
const KEY_REJECTIONS: [u8; 2] = [3, 7];

pub const PROTOCOL: KeyProtocol = KeyProtocol {
    name: "etcd",
    listener: "etcd",
    default_server: "127.0.0.1:2379",
    keyspace: &KvKeyspace,
    connect,
};

fn connect(server: &Server<'_>) -> Result<Box<dyn LiveKeys>> {
    let mut client = EtcdClient::connect(server.address, server.tls, server.user)?;
    client
        .call_once(rpc::MEMBER_LIST, &MemberListRequest::default())
        .context("cannot use etcd's protocol; check --server, --user and the TLS flags")?;
    Ok(Box::new(client))
}

impl LiveKeys for EtcdClient {
    fn get(&mut self, key: &[u8]) -> Result<Option<LiveKey>> {
        let request = RangeRequest { key: key.to_vec(), ..RangeRequest::default() };
        Ok(self.call_once(rpc::RANGE, &request)?.kvs.pop().map(|kv| LiveKey {
            content: Content { value: Some(kv.value), metadata: Vec::new() },
            version: [kv.mod_revision, 0],
            protection: (kv.lease != 0).then_some("it has a lease now"),
        }))
    }

    fn put(&mut self, entry: &Entry, expected: Option<&LiveKey>) -> Result<PutOutcome> {
        let compare = Compare {
            key: entry.key.clone(),
            target: CompareTarget::Mod as i32,
            mod_revision: Some(expected.map_or(0, |live_key| live_key.version[0])),
            ..Compare::default()
        };
        let put = PutRequest {
            key: entry.key.clone(),
            value: entry.content.value.clone().unwrap_or_default(),
            ..PutRequest::default()
        };

        let success = vec![RequestOp { put: Some(put), ..RequestOp::default() }];
        let request = TxnRequest { compare: vec![compare], success, failure: Vec::new() };
        match self.call_once(rpc::TXN, &request) {
            Ok(response) => Ok(PutOutcome::from_condition(response.succeeded)),
            Err(error) => match error.downcast_ref() {
                Some(Rejection { code, text, .. }) if KEY_REJECTIONS.contains(code) => {
                    Ok(PutOutcome::Refused(text.clone()))
                }
                _ => Err(error),
            },
        }
    }
}

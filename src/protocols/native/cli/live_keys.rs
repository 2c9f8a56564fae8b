//! Restores keys from an archive over the native protocol.

use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_api::keyspace::{Content, Entry};
use quorate_cli::archive::live::{KeyProtocol, LiveKey, LiveKeys, PutOutcome, Server};
use quorate_client::{
    Client, Compare, CompareOp, Config, Error, Node, Put, Step, Target, Tls, Txn,
};
use quorate_kv::KvKeyspace;

pub const PROTOCOL: KeyProtocol = KeyProtocol {
    name: "native",
    listener: "native",
    default_server: "127.0.0.1:7411",
    keyspace: &KvKeyspace,
    connect,
};

/// The client tries a wrong address again for this long, without a message.
const TIMEOUT: Duration = Duration::from_secs(8);

struct NativeKeys(Client);

fn connect(server: &Server<'_>) -> Result<Box<dyn LiveKeys>> {
    ensure!(server.user.is_none(), "the native protocol has no passwords; use --protocol etcd");

    let mut config = Config::new([server.address.to_owned()]).timeout(TIMEOUT);
    if let Some((ca, client_cert)) = server.tls {
        config = config.tls(Tls::load(ca, client_cert)?);
    }
    Ok(Box::new(NativeKeys(Client::connect(config)?)))
}

impl LiveKeys for NativeKeys {
    fn get(&mut self, key: &[u8]) -> Result<Option<LiveKey>> {
        Ok(self.0.get(key)?.map(|kv| LiveKey {
            content: Content { value: Some(kv.value), metadata: Vec::new() },
            version: [kv.modified, 0],
            protection: (kv.lease != 0).then_some("it has a lease now"),
        }))
    }

    fn put(&mut self, entry: &Entry, expected: Option<&LiveKey>) -> Result<PutOutcome> {
        let key = entry.key.clone();
        let target = Target::Mod(expected.map_or(0, |live_key| live_key.version[0]));
        let compare = Compare { key: key.clone(), end: Vec::new(), op: CompareOp::Equal, target };

        let value = entry.content.value.clone().unwrap_or_default();
        let then = vec![Step::Put(Put { key, value, ..Put::default() })];
        let nodes = vec![Node { compares: vec![compare], then, otherwise: Vec::new() }];

        match self.0.txn(Txn { nodes }) {
            Ok((has_succeeded, _)) => Ok(PutOutcome::from_condition(has_succeeded)),
            Err(error @ (Error::Rejected(_) | Error::TooLong { .. })) => {
                Ok(PutOutcome::Refused(error.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }
}

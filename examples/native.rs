//! Demonstrates the native client against a running server: `cargo run -p quorate --example native
//! -- 127.0.0.1:7411`.

use std::time::Duration;

use quorate_client::{
    Client, Compare, CompareOp, Config, Delete, Error, Grant, HistoryQuery, Node, Op, Put, Range,
    Session, Step, Target, Txn, flag,
};

fn main() -> Result<(), Error> {
    let server = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7411".into());
    let mut client = Client::connect(Config::new([server]).exactly_once(Session::default()))?;

    // Every write gets a revision. A watch reports all changes, starting at a given revision.
    let revision = client.put(b"fruit/apple", b"red")?;
    let watch = client.watch(HistoryQuery {
        key: b"fruit/".to_vec(),
        end: b"fruit0".to_vec(),
        revision,
        flags: flag::PREV_KV,
        ..HistoryQuery::default()
    })?;
    client.put(b"fruit/apple", b"green")?;
    let apple = client.get(b"fruit/apple")?.expect("it was just put");
    println!("{} at revision {}", String::from_utf8_lossy(&apple.value), apple.modified);

    // Requests can be pipelined, and each write may contain several operations.
    let requests: Result<Vec<_>, Error> = (0..100)
        .map(|n| {
            let key = format!("number/{n:03}").into_bytes();
            client.pipe().start_write(&[Op::Put(Put {
                key,
                value: b"x".to_vec(),
                ..Put::default()
            })])
        })
        .collect();
    for request in requests? {
        client.pipe().finish(request)?;
    }
    let numbers_range =
        Range { key: b"number/".to_vec(), end: b"number0".to_vec(), limit: 3, ..Range::default() };
    let result = client.range(numbers_range)?;
    println!("{} of more numbers: {}", result.kvs.len(), result.more);

    // This transaction takes the lock only if no other client holds it.
    let is_absent = Compare {
        key: b"lock".to_vec(),
        end: Vec::new(),
        op: CompareOp::Equal,
        target: Target::Version(0),
    };
    let (lease, ttl_s) = client.grant(Grant { lease: 0, ttl_s: 10 })?;
    let lock = Put { key: b"lock".to_vec(), value: b"me".to_vec(), lease, flags: 0 };
    let node =
        Node { compares: vec![is_absent], then: vec![Step::Put(lock)], otherwise: Vec::new() };
    let (is_locked, _) = client.txn(Txn { nodes: vec![node] })?;
    println!("locked: {is_locked}, for {ttl_s} s; {:?}", client.keep_alive(lease)?);
    println!("lease {lease} held {} key(s)", client.revoke(lease)?);

    client.delete_range(Delete { key: b"fruit/".to_vec(), end: b"fruit0".to_vec(), flags: 0 })?;
    while let Some(changes) = client.next_changes(watch, Duration::from_millis(200))? {
        for change in &changes.changes {
            let key = String::from_utf8_lossy(&change.current.key);
            let value = String::from_utf8_lossy(&change.current.value);
            let previous =
                change.previous.as_ref().map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
            let action = if change.deleted { "deleted" } else { "put" };
            println!(
                "revision {}: {action} {key} {value} (before: {previous:?})",
                changes.revision
            );
        }
    }
    client.cancel_watch(watch)?;
    println!("{:?}", client.totals()?);
    client.pipe().close_session()
}

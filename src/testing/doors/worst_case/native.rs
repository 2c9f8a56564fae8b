//! The most expensive requests at the native door.

use quorate_base::{ConnId, Nanos};
use quorate_kv::Kv;
use quorate_kv::ops::{
    Compare, CompareOp, Delete, Grant, HistoryQuery, Node, Op, Put, Query, Range, Sort, Step,
    Target, Txn, Write, flag,
};
use quorate_native::door::wire;
use quorate_native::door::wire::RequestKind;

use super::{Case, Harness};

pub const CASES: &[Case] = &[
    Case { name: "kv: a megabyte of small puts", min_turns: 1, run: many_small_puts },
    Case {
        name: "kv: transactions with as many steps as fit",
        min_turns: 1,
        run: longest_transactions,
    },
    Case {
        name: "kv: a transaction with ranges, compares and deletions",
        min_turns: 2,
        run: wide_transaction,
    },
    Case {
        name: "kv: large values touched again and again",
        min_turns: 5,
        run: touch_large_values,
    },
    Case { name: "kv: a range sorted by value", min_turns: 0, run: sorted_range },
    Case {
        name: "kv: a transaction that sorts a folder by value",
        min_turns: 2,
        run: sorted_range_in_transaction,
    },
    Case { name: "kv: a range of the longest keys", min_turns: 0, run: range_of_long_keys },
    Case { name: "kv: a folder deleted, with what was there", min_turns: 20, run: delete_prefix },
    Case { name: "kv: a folder of large values deleted", min_turns: 5, run: delete_large_values },
    Case { name: "kv: a compaction of much history", min_turns: 2, run: compaction },
    Case { name: "kv: a lease revoked with all its keys", min_turns: 20, run: revoke_large_lease },
    Case {
        name: "kv: leases and the keys of one are listed",
        min_turns: 0,
        run: list_leases_and_keys,
    },
    Case { name: "kv: history that a watch asks for", min_turns: 0, run: watch_from_history },
    // `min_turns` is 0 because the door executes only a few ranges at a time, so no turn ends with
    // work remaining.
    Case { name: "kv: ranges asked for all at once", min_turns: 0, run: pipelined_ranges },
    Case {
        name: "kv: one change for as many watches as there may be",
        min_turns: 2,
        run: notify_all_watches,
    },
    Case {
        name: "kv: a client leaves with all its watches",
        min_turns: 0,
        run: disconnect_watchers,
    },
];

fn key(prefix: &str, n: usize) -> Vec<u8> {
    format!("{prefix}/{n:07}").into_bytes()
}

fn put(key: Vec<u8>, value_size: usize) -> Put {
    Put { key, value: vec![b'v'; value_size], ..Put::default() }
}

fn write(harness: &mut Harness, client: ConnId, ops: Vec<Op>) {
    let body = Write { ops }.encode();
    assert!(body.len() <= wire::BODY_MAX as usize, "{} bytes", body.len());
    let reply = harness.request(client, RequestKind::Write, 1, &body);
    assert!(
        reply[wire::KIND_OFFSET] == 65,
        "refused: {}",
        String::from_utf8_lossy(&reply[wire::HEADER_BYTES..])
    );
}

/// Writes `count` keys under `prefix`, each with a value of `value_size` bytes and attached to
/// `lease`.
fn fill(
    harness: &mut Harness,
    client: ConnId,
    prefix: &str,
    count: usize,
    value_size: usize,
    lease: u64,
) {
    let batch_size = (800_000 / (value_size + 100)).max(1);
    for from in (0..count).step_by(batch_size) {
        let ops = (from..count.min(from + batch_size))
            .map(|n| Op::Put(Put { lease, ..put(key(prefix, n), value_size) }));
        write(harness, client, ops.collect());
    }
}

fn prefix_range(name: &str) -> (Vec<u8>, Vec<u8>) {
    (format!("{name}/").into_bytes(), format!("{name}0").into_bytes())
}

fn read(harness: &mut Harness, client: ConnId, query: &Query) -> Vec<u8> {
    harness.request(client, RequestKind::ReadLocal, 2, &query.encode())
}

fn many_small_puts(harness: &mut Harness) {
    let client = harness.connect_native();
    let ops = (0..18_000 / harness.scale).map(|n| Op::Put(put(key("p", n), 1))).collect();
    harness.start_measuring();
    write(harness, client, ops);
}

fn longest_transactions(harness: &mut Harness) {
    let client = harness.connect_native();
    let build_txn = |index: usize| {
        let mut nodes = vec![Node::default()];
        for first in (0..2000).step_by(100) {
            let next_node = nodes.len() as u32;
            nodes[0].then.push(Step::Node(next_node));
            let puts = (first..first + 100).map(|n| Step::Put(put(key("t", index * 2000 + n), 1)));
            nodes.push(Node { then: puts.collect(), ..Node::default() });
        }
        Op::Txn(Txn { nodes })
    };
    harness.start_measuring();
    write(harness, client, vec![build_txn(0)]);
}

fn wide_transaction(harness: &mut Harness) {
    let client = harness.connect_native();
    fill(harness, client, "f", 20_000 / harness.scale, 40, 0);
    let (key, end) = prefix_range("f");
    let compare = Compare {
        key: key.clone(),
        end: self::key("f", 20),
        op: CompareOp::Greater,
        target: Target::Mod(0),
    };
    let range = Step::Range(Range { key: key.clone(), end: end.clone(), ..Range::default() });
    let delete = Step::Delete(Delete { key, end, flags: flag::PREV_KV });
    let mut then = vec![range; 20];
    then.push(delete);
    let node = Node { compares: vec![compare; 100], then, ..Node::default() };
    harness.start_measuring();
    write(harness, client, vec![Op::Txn(Txn { nodes: vec![node] })]);
}

fn touch_large_values(harness: &mut Harness) {
    let client = harness.connect_native();
    write(harness, client, vec![Op::Put(put(b"large".to_vec(), 900_000))]);
    let touch = Put { key: b"large".to_vec(), flags: flag::KEEP_VALUE, ..Put::default() };
    harness.start_measuring();
    write(harness, client, vec![Op::Put(touch); 400 / harness.scale]);
}

fn sorted_range(harness: &mut Harness) {
    let client = harness.connect_native();
    fill(harness, client, "s", 1_000, 1_000, 0);
    let (key, end) = prefix_range("s");
    harness.start_measuring();
    read(harness, client, &Query::Range(Range { key, end, sort: Sort::Value, ..Range::default() }));
}

fn sorted_range_in_transaction(harness: &mut Harness) {
    let client = harness.connect_native();
    fill(harness, client, "s", 20_000 / harness.scale, 1, 0);
    let (key, end) = prefix_range("s");
    let range = Step::Range(Range { key, end, sort: Sort::Value, ..Range::default() });
    let node = Node { then: vec![range; 10], ..Node::default() };
    harness.start_measuring();
    write(harness, client, vec![Op::Txn(Txn { nodes: vec![node] })]);
}

fn range_of_long_keys(harness: &mut Harness) {
    let client = harness.connect_native();
    for n in 0..1_000 / harness.scale {
        let mut key = key("l", n);
        key.resize(16_000, b'k');
        write(harness, client, vec![Op::Put(put(key, 1))]);
    }
    let (key, end) = prefix_range("l");
    harness.start_measuring();
    let flags = flag::COUNT_ONLY;
    read(harness, client, &Query::Range(Range { key, end, flags, ..Range::default() }));
}

fn delete_prefix(harness: &mut Harness) {
    let client = harness.connect_native();
    fill(harness, client, "d", 100_000 / harness.scale, 100, 0);
    let (key, end) = prefix_range("d");
    harness.start_measuring();
    write(harness, client, vec![Op::Delete(Delete { key, end, flags: flag::PREV_KV })]);
}

fn delete_large_values(harness: &mut Harness) {
    let client = harness.connect_native();
    fill(harness, client, "d", 200 / harness.scale, 900_000, 0);
    let (key, end) = prefix_range("d");
    harness.start_measuring();
    write(harness, client, vec![Op::Delete(Delete { key, end, flags: 0 })]);
}

fn compaction(harness: &mut Harness) {
    let client = harness.connect_native();
    fill(harness, client, "c", 100_000 / harness.scale, 100, 0);
    let (key, end) = prefix_range("c");
    write(harness, client, vec![Op::Delete(Delete { key, end, flags: 0 })]);
    // After one more write, the compaction can also free the deletion records, which is the most
    // expensive part.
    fill(harness, client, "d", 1, 1, 0);
    harness.start_measuring();
    let revision = harness.world.machine().realm::<Kv>().revision();
    write(harness, client, vec![Op::Compact { revision }]);
    harness.world.run_timers(Nanos(1));
}

fn revoke_large_lease(harness: &mut Harness) {
    let client = harness.connect_native();
    write(harness, client, vec![Op::Grant(Grant { lease: 7, ttl_s: 1000 })]);
    fill(harness, client, "r", 100_000 / harness.scale, 10, 7);
    harness.start_measuring();
    write(harness, client, vec![Op::Revoke { lease: 7 }]);
}

fn list_leases_and_keys(harness: &mut Harness) {
    let client = harness.connect_native();
    for from in (0..20_000 / harness.scale as u64).step_by(2_000) {
        let grants = (from..from + 2_000).map(|n| Op::Grant(Grant { lease: n + 1, ttl_s: 1000 }));
        write(harness, client, grants.collect());
    }
    fill(harness, client, "r", 2_000, 10, 7);
    harness.start_measuring();
    read(harness, client, &Query::Leases { after: 0 });
    read(harness, client, &Query::Lease { lease: 7, keys: true, from: Vec::new() });
}

fn watch_from_history(harness: &mut Harness) {
    let client = harness.connect_native();
    fill(harness, client, "h", 50_000 / harness.scale, 1_000, 0);
    let history_query = |key: &str| HistoryQuery {
        key: key.into(),
        end: vec![0],
        revision: 2,
        flags: 1,
        ..HistoryQuery::default()
    };
    harness.start_measuring();
    read(harness, client, &Query::HistoryQuery(history_query("h")));
    harness.request(client, RequestKind::Watch, 9, &history_query("h").encode());
    harness.request(client, RequestKind::Watch, 10, &history_query("nothing").encode());
}

fn pipelined_ranges(harness: &mut Harness) {
    let client = harness.connect_native();
    fill(harness, client, "a", 1_000, 900, 0);
    let (key, end) = prefix_range("a");
    let encode_range = |flags| {
        Query::Range(Range { key: key.clone(), end: end.clone(), flags, ..Range::default() })
            .encode()
    };
    let mut frames = Vec::new();
    for n in 0..2_000 / harness.scale as u64 {
        let flags = if n % 100 == 0 { 0 } else { flag::COUNT_ONLY };
        wire::put_frame(&mut frames, RequestKind::ReadLocal as u8, n, &encode_range(flags));
    }
    harness.start_measuring();
    harness.send(client, &frames);
}

/// Connects `client_count` clients, each with as many watches as the door accepts, all on the same
/// range.
fn connect_watchers(harness: &mut Harness, client_count: usize) -> Vec<ConnId> {
    let watch_body =
        HistoryQuery { key: b"w".to_vec(), end: vec![0], ..HistoryQuery::default() }.encode();
    let connect_watcher = |harness: &mut Harness| {
        let client = harness.connect_native();
        let mut frames = Vec::new();
        for request_id in 0..10_000 / harness.scale as u64 {
            wire::put_frame(&mut frames, RequestKind::Watch as u8, request_id, &watch_body);
        }
        harness.send(client, &frames);
        client
    };
    (0..client_count).map(|_| connect_watcher(harness)).collect()
}

fn notify_all_watches(harness: &mut Harness) {
    connect_watchers(harness, 10);
    let client = harness.connect_native();
    harness.start_measuring();
    write(harness, client, vec![Op::Put(put(b"w".to_vec(), 100))]);
}

fn disconnect_watchers(harness: &mut Harness) {
    let clients = connect_watchers(harness, 2);
    harness.start_measuring();
    clients.into_iter().for_each(|client| harness.disconnect(client));
}

//! The most expensive requests at the native door.

use quorate_base::Nanos;
use quorate_doors::native::wire::{self, Ask};
use quorate_realms::kv::ops::{
    Compare, Delete, Grant, History, Must, Node, Op, Put, Query, Range, Sort, Step, Target, Txn, Write, flag,
};

use crate::Case;
use crate::stand::{Stand, Took};

pub const CASES: &[Case] = &[
    Case { name: "kv: a megabyte of small puts", turns: 5, run: puts },
    Case { name: "kv: transactions with as many steps as fit", turns: 5, run: transactions },
    Case { name: "kv: a transaction with ranges, compares and deletions", turns: 2, run: wide_transaction },
    Case { name: "kv: large values touched again and again", turns: 5, run: touches },
    Case { name: "kv: a range sorted by value", turns: 0, run: sorted },
    Case { name: "kv: a transaction that sorts a folder by value", turns: 2, run: sorted_in_transaction },
    Case { name: "kv: a range of the longest keys", turns: 0, run: long_keys },
    Case { name: "kv: a folder deleted, with what was there", turns: 20, run: delete_folder },
    Case { name: "kv: a folder of large values deleted", turns: 5, run: delete_large },
    Case { name: "kv: a compaction of much history", turns: 2, run: compaction },
    Case { name: "kv: a lease revoked with all its keys", turns: 20, run: revocation },
    Case { name: "kv: leases and the keys of one are listed", turns: 0, run: lease_lists },
    Case { name: "kv: history that a watch asks for", turns: 0, run: history },
    // The door executes only a few at a time, so no turn leaves any work.
    Case { name: "kv: ranges asked for all at once", turns: 0, run: ranges },
    Case { name: "kv: one change for as many watches as there may be", turns: 2, run: watches },
    Case { name: "kv: a client leaves with all its watches", turns: 0, run: leave },
];

fn key(prefix: &str, n: usize) -> Vec<u8> {
    format!("{prefix}/{n:07}").into_bytes()
}

fn put(key: Vec<u8>, bytes: usize) -> Put {
    Put { key, value: vec![b'v'; bytes], ..Put::default() }
}

fn write(stand: &mut Stand, client: u32, ops: Vec<Op>) {
    let body = Write { ops }.encode();
    assert!(body.len() <= wire::BODY_MAX as usize, "{} bytes", body.len());
    let reply = stand.ask(client, Ask::Write, 1, &body);
    assert!(reply[wire::KIND] == 65, "refused: {}", String::from_utf8_lossy(&reply[wire::HEAD..]));
}

/// Writes keys into a folder, with values of this many bytes.
fn fill(stand: &mut Stand, client: u32, folder: &str, count: usize, bytes: usize, lease: u64) {
    let each = (800_000 / (bytes + 100)).max(1);
    for from in (0..count).step_by(each) {
        let ops =
            (from..count.min(from + each)).map(|n| Op::Put(Put { lease, ..put(key(folder, n), bytes) }));
        write(stand, client, ops.collect());
    }
}

fn folder(name: &str) -> (Vec<u8>, Vec<u8>) {
    (format!("{name}/").into_bytes(), format!("{name}0").into_bytes())
}

fn read(stand: &mut Stand, client: u32, query: &Query) -> Vec<u8> {
    stand.ask(client, Ask::ReadLocal, 2, &query.encode())
}

fn puts(stand: &mut Stand) -> Took {
    let client = stand.native();
    let ops = (0..18_000 / stand.scale).map(|n| Op::Put(put(key("p", n), 1))).collect();
    stand.measure();
    write(stand, client, ops);
    stand.took.clone()
}

fn transactions(stand: &mut Stand) -> Took {
    let client = stand.native();
    let txn = |nth: usize| {
        let mut nodes = vec![Node::default()];
        for first in (0..2000).step_by(100) {
            let next = nodes.len() as u32;
            nodes[0].then.push(Step::Node(next));
            let puts = (first..first + 100).map(|n| Step::Put(put(key("t", nth * 2000 + n), 1)));
            nodes.push(Node { then: puts.collect(), ..Node::default() });
        }
        Op::Txn(Txn { nodes })
    };
    stand.measure();
    write(stand, client, vec![txn(0)]);
    stand.took.clone()
}

fn wide_transaction(stand: &mut Stand) -> Took {
    let client = stand.native();
    fill(stand, client, "f", 20_000 / stand.scale, 40, 0);
    let (key, end) = folder("f");
    let compare =
        Compare { key: key.clone(), end: self::key("f", 20), must_be: Must::Greater, target: Target::Mod(0) };
    let range = Step::Range(Range { key: key.clone(), end: end.clone(), ..Range::default() });
    let delete = Step::Delete(Delete { key, end, flags: flag::BEFORE });
    let mut then = vec![range; 20];
    then.push(delete);
    let node = Node { compares: vec![compare; 100], then, ..Node::default() };
    stand.measure();
    write(stand, client, vec![Op::Txn(Txn { nodes: vec![node] })]);
    stand.took.clone()
}

fn touches(stand: &mut Stand) -> Took {
    let client = stand.native();
    write(stand, client, vec![Op::Put(put(b"large".to_vec(), 900_000))]);
    let touch = Put { key: b"large".to_vec(), flags: flag::KEEP_VALUE, ..Put::default() };
    stand.measure();
    write(stand, client, vec![Op::Put(touch); 400 / stand.scale]);
    stand.took.clone()
}

fn sorted(stand: &mut Stand) -> Took {
    let client = stand.native();
    fill(stand, client, "s", 1_000, 1_000, 0);
    let (key, end) = folder("s");
    stand.measure();
    read(stand, client, &Query::Range(Range { key, end, sort: Sort::Value, ..Range::default() }));
    stand.took.clone()
}

fn sorted_in_transaction(stand: &mut Stand) -> Took {
    let client = stand.native();
    fill(stand, client, "s", 20_000 / stand.scale, 1, 0);
    let (key, end) = folder("s");
    let range = Step::Range(Range { key, end, sort: Sort::Value, ..Range::default() });
    let node = Node { then: vec![range; 10], ..Node::default() };
    stand.measure();
    write(stand, client, vec![Op::Txn(Txn { nodes: vec![node] })]);
    stand.took.clone()
}

fn long_keys(stand: &mut Stand) -> Took {
    let client = stand.native();
    for n in 0..1_000 / stand.scale {
        let mut key = key("l", n);
        key.resize(16_000, b'k');
        write(stand, client, vec![Op::Put(put(key, 1))]);
    }
    let (key, end) = folder("l");
    stand.measure();
    let flags = flag::COUNT_ONLY;
    read(stand, client, &Query::Range(Range { key, end, flags, ..Range::default() }));
    stand.took.clone()
}

fn delete_folder(stand: &mut Stand) -> Took {
    let client = stand.native();
    fill(stand, client, "d", 100_000 / stand.scale, 100, 0);
    let (key, end) = folder("d");
    stand.measure();
    write(stand, client, vec![Op::Delete(Delete { key, end, flags: flag::BEFORE })]);
    stand.took.clone()
}

fn delete_large(stand: &mut Stand) -> Took {
    let client = stand.native();
    fill(stand, client, "d", 200 / stand.scale, 900_000, 0);
    let (key, end) = folder("d");
    stand.measure();
    write(stand, client, vec![Op::Delete(Delete { key, end, flags: 0 })]);
    stand.took.clone()
}

fn compaction(stand: &mut Stand) -> Took {
    let client = stand.native();
    fill(stand, client, "c", 100_000 / stand.scale, 100, 0);
    let (key, end) = folder("c");
    write(stand, client, vec![Op::Delete(Delete { key, end, flags: 0 })]);
    stand.measure();
    write(stand, client, vec![Op::Compact { revision: 100_000 / stand.scale as u64 }]);
    stand.wait(Nanos(1));
    stand.took.clone()
}

fn revocation(stand: &mut Stand) -> Took {
    let client = stand.native();
    write(stand, client, vec![Op::Grant(Grant { lease: 7, ttl_s: 1000 })]);
    fill(stand, client, "r", 100_000 / stand.scale, 10, 7);
    stand.measure();
    write(stand, client, vec![Op::Revoke { lease: 7 }]);
    stand.took.clone()
}

fn lease_lists(stand: &mut Stand) -> Took {
    let client = stand.native();
    for from in (0..20_000 / stand.scale as u64).step_by(2_000) {
        let grants = (from..from + 2_000).map(|n| Op::Grant(Grant { lease: n + 1, ttl_s: 1000 }));
        write(stand, client, grants.collect());
    }
    fill(stand, client, "r", 2_000, 10, 7);
    stand.measure();
    read(stand, client, &Query::Leases { after: 0 });
    read(stand, client, &Query::Lease { lease: 7, keys: true, from: Vec::new() });
    stand.took.clone()
}

fn history(stand: &mut Stand) -> Took {
    let client = stand.native();
    fill(stand, client, "h", 50_000 / stand.scale, 1_000, 0);
    let query =
        |key: &str| History { key: key.into(), end: vec![0], revision: 2, flags: 1, ..History::default() };
    stand.measure();
    read(stand, client, &Query::History(query("h")));
    stand.ask(client, Ask::Watch, 9, &query("h").encode());
    stand.ask(client, Ask::Watch, 10, &query("nothing").encode());
    stand.took.clone()
}

fn ranges(stand: &mut Stand) -> Took {
    let client = stand.native();
    fill(stand, client, "a", 1_000, 900, 0);
    let (key, end) = folder("a");
    let ask = |flags| {
        Query::Range(Range { key: key.clone(), end: end.clone(), flags, ..Range::default() }).encode()
    };
    let mut frames = Vec::new();
    for n in 0..2_000 / stand.scale as u64 {
        let flags = if n % 100 == 0 { 0 } else { flag::COUNT_ONLY };
        wire::put_frame(&mut frames, Ask::ReadLocal as u8, n, &ask(flags));
    }
    stand.measure();
    stand.send(client, &frames);
    stand.took.clone()
}

/// Connects clients with as many watches as the door accepts, all on the same range.
fn watchers(stand: &mut Stand, clients: usize) -> Vec<u32> {
    let all = History { key: b"w".to_vec(), end: vec![0], ..History::default() }.encode();
    let watch = |stand: &mut Stand| {
        let client = stand.native();
        let mut frames = Vec::new();
        for request in 0..10_000 / stand.scale as u64 {
            wire::put_frame(&mut frames, Ask::Watch as u8, request, &all);
        }
        stand.send(client, &frames);
        client
    };
    (0..clients).map(|_| watch(stand)).collect()
}

fn watches(stand: &mut Stand) -> Took {
    watchers(stand, 10);
    let client = stand.native();
    stand.measure();
    write(stand, client, vec![Op::Put(put(b"w".to_vec(), 100))]);
    stand.took.clone()
}

fn leave(stand: &mut Stand) -> Took {
    let clients = watchers(stand, 2);
    stand.measure();
    clients.into_iter().for_each(|client| stand.hang_up(client));
    stand.took.clone()
}

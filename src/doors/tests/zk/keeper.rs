//! ClickHouse Keeper's requests, as frames.

use quorate_realms::tree::jute::{Reader, Stat, Write};
use quorate_realms::tree::ops::{code, op};

use super::bench::Bench;
use super::talks::{Client, Frame, bench, create, events, multi, number, read, set};

/// A client that has read the feature flags, and a tree with `/t/a/x`, `/t/b` and the ephemeral `/t/e`.
fn stage() -> (Bench, Client) {
    let mut bench = bench();
    let mut client = Client::new(&mut bench);
    let flags = client.call(&mut bench, op::GET_DATA, &read("/keeper/feature_flags", false));
    assert_eq!((flags.err, flags.body[4]), (0, 0b1111_1110));
    for path in ["/t", "/t/a", "/t/a/x", "/t/b", "/t-"] {
        assert_eq!(client.call(&mut bench, op::CREATE, &create(path)).err, 0);
    }
    let mut ephemeral = create("/t/e");
    *ephemeral.last_mut().unwrap() = 1;
    assert_eq!(client.call(&mut bench, op::CREATE, &ephemeral).err, 0);
    (bench, client)
}

/// Like `Client::call`, for a read that may take several turns.
fn call(bench: &mut Bench, client: &mut Client, code: i32, record: &[u8]) -> Frame {
    client.send(bench, code, record);
    bench.settle();
    while bench.go_on() {}
    client.hear(bench).pop().expect("a reply")
}

fn strings(reader: &mut Reader<'_>) -> Vec<String> {
    let count = reader.i32().unwrap();
    (0..count).map(|_| String::from_utf8(reader.bytes().unwrap().unwrap().to_vec()).unwrap()).collect()
}

fn below(bench: &mut Bench, client: &mut Client, path: &str) -> Vec<String> {
    let mut all = strings(&mut Reader::new(&call(bench, client, op::LIST_RECURSIVE, &number(path, -1)).body));
    all.sort();
    all
}

/// Reads the header of one result of a multi: its opcode and its error.
fn header(reader: &mut Reader<'_>) -> (i32, i32) {
    let (code, _, err) = (reader.i32().unwrap(), reader.bool(), reader.i32().unwrap());
    (code, err)
}

#[test]
fn listings_do_not_depend_on_the_length_of_a_turn() {
    for visits in [None, Some(1), Some(2)] {
        let (mut bench, mut client) = stage();
        bench.visits = visits;
        for (kind, names) in [(0, &["a", "b", "e"][..]), (1, &["a", "b"]), (2, &["e"])] {
            let record = [read("/t", false), vec![kind]].concat();
            let reply = call(&mut bench, &mut client, op::FILTERED_LIST, &record);
            let mut body = Reader::new(&reply.body);
            assert_eq!(strings(&mut body), names);
            assert_eq!((Stat::read(&mut body).unwrap().num_children, body.rest()), (3, &[][..]));
        }
        let reply =
            call(&mut bench, &mut client, op::LIST_WITH_DATA, &[read("/t", false), vec![1, 1, 1]].concat());
        let mut body = Reader::new(&reply.body);
        assert_eq!(strings(&mut body), ["a", "b"]);
        Stat::read(&mut body).unwrap();
        let stats = (0..body.i32().unwrap()).map(|_| Stat::read(&mut body).unwrap().num_children);
        assert_eq!(stats.collect::<Vec<_>>(), [1, 0]);
        assert_eq!(strings(&mut body), ["v", "v"]);

        assert_eq!(below(&mut bench, &mut client, "/t"), ["/t/a", "/t/a/x", "/t/b", "/t/e"]);
        let reply = call(&mut bench, &mut client, op::LIST_RECURSIVE, &number("/t", 2));
        assert_eq!(strings(&mut Reader::new(&reply.body)).len(), 2);
    }
}

#[test]
fn checks_and_tolerant_writes_end_as_in_keeper() {
    let (mut bench, mut client) = stage();
    let children = |count: i32| {
        let mut record = [number("/t", -1), vec![0xff; 56]].concat();
        record.put_i32(count);
        record.put_i64(-1);
        record
    };
    for (op, record, err) in [
        (op::CHECK_NOT_EXISTS, number("/none", -1), code::OK),
        (op::CHECK_NOT_EXISTS, number("/t", 7), code::OK),
        (op::CHECK_NOT_EXISTS, number("/t", -1), code::NODE_EXISTS),
        (op::CHECK_STAT, children(3), code::OK),
        (op::CHECK_STAT, children(2), code::BAD_VERSION),
        (op::CREATE_IF_NOT_EXISTS, create("/t/a"), code::OK),
        (op::CREATE_IF_NOT_EXISTS, create("/t/new"), code::OK),
        (op::CREATE_IF_NOT_EXISTS, create("/none/new"), code::NO_NODE),
        (op::TRY_REMOVE, number("/none", -1), code::OK),
        (op::TRY_REMOVE, number("/t/a", -1), code::OK),
        (op::TRY_REMOVE, number("/t/e", 7), code::OK),
        (op::TRY_REMOVE, number("/t/b", -1), code::OK),
        (op::REMOVE_RECURSIVE, number("/t", 4), code::NOT_EMPTY),
        (op::REMOVE_RECURSIVE, number("/none", 1), code::OK),
        (op::REMOVE_RECURSIVE, number("/zookeeper", 100), code::BAD_ARGUMENTS),
    ] {
        assert_eq!(client.call(&mut bench, op, &record).err, err, "{op}: {record:?}");
    }
    assert_eq!(below(&mut bench, &mut client, "/t"), ["/t/a", "/t/a/x", "/t/e", "/t/new"]);
}

#[test]
fn a_large_subtree_is_removed_entirely_or_not_at_all() {
    let (mut bench, mut client) = stage();
    let paths: Vec<String> = (0..3000).map(|nth| format!("/t/a/x/{nth}")).collect();
    let creations: Vec<_> = paths.iter().map(|path| (op::CREATE, create(path))).collect();
    assert_eq!(client.call(&mut bench, op::MULTI, &multi(&creations)).err, 0);
    let mut watcher = Client::new(&mut bench);
    watcher.call(&mut bench, op::EXISTS, &read("/t/a/x/7", true));

    let removal = (op::REMOVE_RECURSIVE, number("/t", 3005));
    client.call(&mut bench, op::MULTI, &multi(&[removal.clone(), (op::CHECK, number("/none", -1))]));
    assert_eq!(client.call(&mut bench, op::REMOVE_RECURSIVE, &number("/t", 3004)).err, code::NOT_EMPTY);
    assert_eq!((below(&mut bench, &mut client, "/t").len(), watcher.hear(&mut bench)), (3004, vec![]));

    let reply = client.call(&mut bench, op::MULTI, &multi(&[removal, (op::CREATE, create("/t"))]));
    assert_eq!(header(&mut Reader::new(&reply.body)), (op::REMOVE_RECURSIVE, code::OK));
    assert_eq!(events(&watcher.hear(&mut bench)), [(reply.zxid, 2, "/t/a/x/7".into())]);
    assert!(below(&mut bench, &mut client, "/t").is_empty());
    assert_eq!(client.call(&mut bench, op::EXISTS, &read("/t-", false)).err, 0);
    // The session's ephemeral znode went with the subtree, so its end must not delete this one.
    watcher.call(&mut bench, op::CREATE, &create("/t/e"));
    client.call(&mut bench, op::CLOSE_SESSION, &[]);
    assert_eq!(below(&mut bench, &mut watcher, "/t"), ["/t/e"]);
}

#[test]
fn a_multi_read_sets_watches_only_for_a_client_of_keeper() {
    let (mut bench, mut keeper) = stage();
    let (mut plain, mut writer) = (Client::new(&mut bench), Client::new(&mut bench));
    let reads = multi(&[
        (op::GET_DATA, read("/none", true)),
        (op::EXISTS, read("/later", true)),
        (op::FILTERED_LIST, [read("/t/b", true), vec![0]].concat()),
        (op::GET_DATA, read("/t/a", true)),
    ]);
    let reply = keeper.call(&mut bench, op::MULTI_READ, &reads);
    let mut body = Reader::new(&reply.body);
    let headers = [(); 3].map(|()| header(&mut body));
    assert_eq!(headers, [(op::GET_DATA, code::NO_NODE), (op::EXISTS, code::NO_NODE), (op::FILTERED_LIST, 0)]);
    let reply = plain.call(&mut bench, op::MULTI_READ, &reads);
    assert_eq!(header(&mut Reader::new(&reply.body)), (op::ERROR, code::NO_NODE));

    for path in ["/none", "/later", "/t/b/c"] {
        writer.call(&mut bench, op::CREATE, &create(path));
    }
    writer.call(&mut bench, op::SET_DATA, &set("/t/a"));
    let paths: Vec<String> = events(&keeper.hear(&mut bench)).into_iter().map(|event| event.2).collect();
    assert_eq!(paths, ["/later", "/t/b", "/t/a"]);
    assert_eq!(plain.hear(&mut bench), []);
}

#[test]
fn a_write_waits_for_only_one_of_many_recursive_removals() {
    let (mut bench, mut writer) = stage();
    let mut others = [(); 3].map(|()| Client::new(&mut bench));
    let before = bench.tree.zxid() as i64;
    let undone = multi(&[(op::REMOVE_RECURSIVE, number("/t", 100)), (op::CHECK, number("/none", -1))]);
    for other in &mut others {
        other.send(&mut bench, op::MULTI, &undone);
        other.send(&mut bench, op::REMOVE_RECURSIVE, &number("/t", 2));
        other.send(&mut bench, op::CREATE, &create("/zookeeper/quota/t/zookeeper_stats"));
        other.send(&mut bench, op::EXISTS, &read("/t", false));
    }
    bench.end(others[0].conn);
    assert_eq!(writer.call(&mut bench, op::CREATE, &create("/w")).zxid, before + 2);
    for _ in 0..10 {
        bench.go_on();
        bench.settle();
    }
    for other in &others[1..] {
        let errors: Vec<i32> = other.hear(&mut bench).iter().map(|frame| frame.err).collect();
        assert_eq!(errors, [code::OK, code::NOT_EMPTY, code::NO_NODE, code::OK]);
    }
}

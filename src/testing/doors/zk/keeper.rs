//! Frame-level tests of the ClickHouse Keeper protocol extensions.

use std::sync::Arc;

use quorate_zookeeper::door::{Config, ServerStats};
use quorate_zookeeper::realm::Tree;
use quorate_zookeeper::realm::jute::{Reader, Stat, Write};
use quorate_zookeeper::realm::ops::{code, op};

use super::records::*;
use super::requests::{Client, Frame, watch_events, world_with_client};
use super::setup::{door, world_with_door};
use crate::world::World;

/// Returns a world whose tree has `/t/a/x`, `/t/b`, `/t-` and the ephemeral `/t/e`, and a client
/// that has read Keeper's feature flags.
fn setup() -> (World, Client) {
    let (mut world, mut client) = world_with_client();
    let flags_reply =
        client.call(&mut world, op::GET_DATA, &read_record("/keeper/feature_flags", false));
    assert_eq!((flags_reply.err, flags_reply.body[4]), (0, 0b1111_1110));
    for path in ["/t", "/t/a", "/t/a/x", "/t/b", "/t-"] {
        assert_eq!(client.call(&mut world, op::CREATE, &create_record(path)).err, 0);
    }
    assert_eq!(client.call(&mut world, op::CREATE, &ephemeral_record("/t/e")).err, 0);
    (world, client)
}

/// Like `Client::call`, but ignores watch events.
fn call(world: &mut World, client: &mut Client, code: i32, record: &[u8]) -> Frame {
    client.send(world, code, record);
    client.receive_all(world).pop().expect("a reply")
}

fn read_strings(reader: &mut Reader<'_>) -> Vec<String> {
    let count = reader.i32().unwrap();
    (0..count)
        .map(|_| String::from_utf8(reader.bytes().unwrap().unwrap().to_vec()).unwrap())
        .collect()
}

fn list_descendants(world: &mut World, client: &mut Client, path: &str) -> Vec<String> {
    let mut paths = read_strings(&mut Reader::new(
        &call(world, client, op::LIST_RECURSIVE, &path_and_int(path, -1)).body,
    ));
    paths.sort();
    paths
}

/// Reads the header of one result of a multi: its opcode and its error.
fn read_multi_header(reader: &mut Reader<'_>) -> (i32, i32) {
    let code = reader.i32().unwrap();
    let _ = reader.bool();
    let err = reader.i32().unwrap();
    (code, err)
}

#[test]
fn listings_do_not_depend_on_the_length_of_a_turn() {
    for records_per_turn in [1_000, 1, 2] {
        let (mut world, mut client) = setup();
        world.apply_stage.set_read_budget(records_per_turn);
        for (kind, names) in [(0, &["a", "b", "e"][..]), (1, &["a", "b"]), (2, &["e"])] {
            let record = [read_record("/t", false), vec![kind]].concat();
            let reply = call(&mut world, &mut client, op::FILTERED_LIST, &record);
            let mut body = Reader::new(&reply.body);
            assert_eq!(read_strings(&mut body), names);
            assert_eq!((Stat::read(&mut body).unwrap().num_children, body.rest()), (3, &[][..]));
        }
        let reply = call(
            &mut world,
            &mut client,
            op::LIST_WITH_DATA,
            &[read_record("/t", false), vec![1, 1, 1]].concat(),
        );
        let mut body = Reader::new(&reply.body);
        assert_eq!(read_strings(&mut body), ["a", "b"]);
        Stat::read(&mut body).unwrap();
        let stats = (0..body.i32().unwrap()).map(|_| Stat::read(&mut body).unwrap().num_children);
        assert_eq!(stats.collect::<Vec<_>>(), [1, 0]);
        assert_eq!(read_strings(&mut body), ["v", "v"]);

        assert_eq!(
            list_descendants(&mut world, &mut client, "/t"),
            ["/t/a", "/t/a/x", "/t/b", "/t/e"]
        );
        let reply = call(&mut world, &mut client, op::LIST_RECURSIVE, &path_and_int("/t", 2));
        assert_eq!(read_strings(&mut Reader::new(&reply.body)).len(), 2);
    }
}

#[test]
fn checks_and_tolerant_writes_return_keeper_error_codes() {
    let (mut world, mut client) = setup();
    let child_count_record = |count: i32| {
        let mut record = [path_and_int("/t", -1), vec![0xff; 56]].concat();
        record.put_i32(count);
        record.put_i64(-1);
        record
    };
    for (op, record, err) in [
        (op::CHECK_NOT_EXISTS, path_and_int("/none", -1), code::OK),
        (op::CHECK_NOT_EXISTS, path_and_int("/t", 7), code::OK),
        (op::CHECK_NOT_EXISTS, path_and_int("/t", -1), code::NODE_EXISTS),
        (op::CHECK_STAT, child_count_record(3), code::OK),
        (op::CHECK_STAT, child_count_record(2), code::BAD_VERSION),
        (op::CREATE_IF_NOT_EXISTS, create_record("/t/a"), code::OK),
        (op::CREATE_IF_NOT_EXISTS, create_record("/t/new"), code::OK),
        (op::CREATE_IF_NOT_EXISTS, create_record("/none/new"), code::NO_NODE),
        (op::TRY_REMOVE, path_and_int("/none", -1), code::OK),
        (op::TRY_REMOVE, path_and_int("/t/a", -1), code::OK),
        (op::TRY_REMOVE, path_and_int("/t/e", 7), code::OK),
        (op::TRY_REMOVE, path_and_int("/t/b", -1), code::OK),
        (op::REMOVE_RECURSIVE, path_and_int("/t", 4), code::NOT_EMPTY),
        (op::REMOVE_RECURSIVE, path_and_int("/none", 1), code::OK),
        (op::REMOVE_RECURSIVE, path_and_int("/zookeeper", 100), code::BAD_ARGUMENTS),
    ] {
        assert_eq!(client.call(&mut world, op, &record).err, err, "{op}: {record:?}");
    }
    assert_eq!(
        list_descendants(&mut world, &mut client, "/t"),
        ["/t/a", "/t/a/x", "/t/e", "/t/new"]
    );
}

#[test]
fn a_large_subtree_is_removed_entirely_or_not_at_all() {
    let (mut world, mut client) = setup();
    let paths: Vec<String> = (0..3000).map(|index| format!("/t/a/x/{index}")).collect();
    let creations: Vec<_> = paths.iter().map(|path| (op::CREATE, create_record(path))).collect();
    assert_eq!(client.call(&mut world, op::MULTI, &multi_record(&creations)).err, 0);
    let mut watcher = Client::new(&mut world);
    watcher.call(&mut world, op::EXISTS, &read_record("/t/a/x/7", true));

    let removal = (op::REMOVE_RECURSIVE, path_and_int("/t", 3005));
    client.call(
        &mut world,
        op::MULTI,
        &multi_record(&[removal.clone(), (op::CHECK, path_and_int("/none", -1))]),
    );
    assert_eq!(
        client.call(&mut world, op::REMOVE_RECURSIVE, &path_and_int("/t", 3004)).err,
        code::NOT_EMPTY
    );
    assert_eq!(
        (list_descendants(&mut world, &mut client, "/t").len(), watcher.receive(&mut world)),
        (3004, vec![])
    );

    let reply = client.call(
        &mut world,
        op::MULTI,
        &multi_record(&[removal, (op::CREATE, create_record("/t"))]),
    );
    assert_eq!(read_multi_header(&mut Reader::new(&reply.body)), (op::REMOVE_RECURSIVE, code::OK));
    assert_eq!(watch_events(&watcher.receive(&mut world)), [(reply.zxid, 2, "/t/a/x/7".into())]);
    assert!(list_descendants(&mut world, &mut client, "/t").is_empty());
    assert_eq!(client.call(&mut world, op::EXISTS, &read_record("/t-", false)).err, 0);
    // The session's ephemeral `/t/e` was deleted with the subtree, so closing the session must not
    // delete the new `/t/e`.
    watcher.call(&mut world, op::CREATE, &create_record("/t/e"));
    client.call(&mut world, op::CLOSE_SESSION, &[]);
    assert_eq!(list_descendants(&mut world, &mut watcher, "/t"), ["/t/e"]);
}

#[test]
fn a_multi_read_sets_watches_only_for_a_client_of_keeper() {
    let (mut world, mut keeper_client) = setup();
    let mut zk_client = Client::new(&mut world);
    let mut writer = Client::new(&mut world);
    let multi_read = multi_record(&[
        (op::GET_DATA, read_record("/none", true)),
        (op::EXISTS, read_record("/later", true)),
        (op::FILTERED_LIST, [read_record("/t/b", true), vec![0]].concat()),
        (op::GET_DATA, read_record("/t/a", true)),
    ]);
    let reply = keeper_client.call(&mut world, op::MULTI_READ, &multi_read);
    let mut body = Reader::new(&reply.body);
    let headers = [(); 3].map(|()| read_multi_header(&mut body));
    assert_eq!(
        headers,
        [(op::GET_DATA, code::NO_NODE), (op::EXISTS, code::NO_NODE), (op::FILTERED_LIST, 0)]
    );
    let reply = zk_client.call(&mut world, op::MULTI_READ, &multi_read);
    assert_eq!(read_multi_header(&mut Reader::new(&reply.body)), (op::ERROR, code::NO_NODE));

    for path in ["/none", "/later", "/t/b/c"] {
        writer.call(&mut world, op::CREATE, &create_record(path));
    }
    writer.call(&mut world, op::SET_DATA, &set_record("/t/a"));
    let paths: Vec<String> =
        watch_events(&keeper_client.receive(&mut world)).into_iter().map(|event| event.2).collect();
    assert_eq!(paths, ["/later", "/t/b", "/t/a"]);
    assert_eq!(zk_client.receive(&mut world), []);
}

#[test]
fn a_write_waits_for_only_one_of_many_recursive_removals() {
    let (mut world, mut writer) = setup();
    let mut removers = [(); 3].map(|()| Client::new(&mut world));
    let zxid_before = world.machine().realm::<Tree>().zxid() as i64;
    let failing_multi = multi_record(&[
        (op::REMOVE_RECURSIVE, path_and_int("/t", 100)),
        (op::CHECK, path_and_int("/none", -1)),
    ]);
    for remover in &mut removers {
        remover.send(&mut world, op::MULTI, &failing_multi);
        remover.send(&mut world, op::REMOVE_RECURSIVE, &path_and_int("/t", 2));
        remover.send(&mut world, op::CREATE, &create_record("/zookeeper/quota/t/zookeeper_stats"));
        remover.send(&mut world, op::EXISTS, &read_record("/t", false));
    }
    world.disconnect(removers[0].conn);
    assert_eq!(writer.call(&mut world, op::CREATE, &create_record("/w")).zxid, zxid_before + 2);
    for remover in &removers[1..] {
        let errors: Vec<i32> = remover.receive(&mut world).iter().map(|frame| frame.err).collect();
        assert_eq!(errors, [code::OK, code::NOT_EMPTY, code::NO_NODE, code::OK]);
    }
}

#[test]
fn edges_take_turns_with_their_recursive_removals() {
    let stats = Arc::new(ServerStats::new(3));
    let mut edges = [0, 1, 2].map(|id| {
        let mut world = world_with_door(door(Config::default(), &stats, id), id);
        let mut client = Client::new(&mut world);
        (0..2).for_each(|_| {
            _ = client.send(&mut world, op::REMOVE_RECURSIVE, &path_and_int("/none", 1))
        });
        (world, client)
    });
    edges[2].0.disconnect(edges[2].1.conn);
    let reply_counts = [1, 0, 0, 1, 0, 2, 0, 1].map(|index| {
        let (world, client) = &mut edges[index];
        client.receive_all(world).len()
    });
    assert_eq!(reply_counts, [0, 1, 0, 1, 0, 0, 1, 1]);
}

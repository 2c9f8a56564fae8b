//! Tests of saving and restoring snapshots, and of this door's extensions to the key-value API.

use std::io::Write;

use quorate_base::meter::{Meter, Rate};
use quorate_base::tar;
use quorate_consul::codecs::msgpack::Value;
use quorate_consul::door::archive::{ArchiveReader, Importer};
use quorate_consul::realm::ops::STAGE_RESTORE;
use quorate_consul::realm::restore::encode_stage_restore;
use quorate_consul::realm::tables::TableId;
use quorate_consul::realm::{Catalog, QUERY_STATE};
use quorate_tables::Envelope;

use super::*;

fn run_rounds(world: &mut World) {
    world.run_rounds(60);
}

fn save(world: &mut World, conn: ConnId) -> Vec<u8> {
    world.send_bytes(conn, b"GET /v1/snapshot HTTP/1.0\r\n\r\n");
    run_rounds(world);
    let response = world.take_bytes(conn);
    let body_start = response.windows(4).position(|part| part == b"\r\n\r\n").expect("a head") + 4;
    response[body_start..].to_vec()
}

fn send_restore_head(world: &mut World, conn: ConnId, archive: &[u8]) {
    let head = format!("PUT /v1/snapshot HTTP/1.1\r\nContent-Length: {}\r\n\r\n", archive.len());
    world.send_bytes(conn, head.as_bytes());
}

fn restore(world: &mut World, conn: ConnId, archive: &[u8]) -> (u16, String, u64) {
    send_restore_head(world, conn, archive);
    for part in archive.chunks(1_000) {
        world.send_bytes(conn, part);
        run_rounds(world);
    }
    parse(&receive(world, conn))
}

#[test]
fn a_service_with_the_most_tags_can_be_restored() {
    let (mut world, conn) = setup();
    for (tag_count, status) in [(32_768, 200), (150_000, 400)] {
        let service = serde_json::json!({"Service": "web", "Tags": vec!["a"; tag_count]});
        let body = serde_json::json!({"Node": "n", "Address": "10.0.0.9", "Service": service});
        send(&mut world, conn, "PUT /v1/catalog/register", &body.to_string());
        run_rounds(&mut world);
        assert_eq!(parse(&receive(&mut world, conn)).0, status);
    }

    copy_by_snapshot(&mut world, conn);
}

#[test]
fn a_snapshot_restores_all_data_in_another_cluster_and_keeps_its_servers() {
    let (mut source, conn) = setup();
    let session =
        call(&mut source, conn, "PUT /v1/session/create", r#"{"TTL":"30s"}"#).1[7..43].to_string();
    call(&mut source, conn, "PUT /v1/kv/a/1?flags=3", "one");
    call(&mut source, conn, &format!("PUT /v1/kv/a/lock?acquire={session}"), "mine");
    let registration = r#"{"Node":"n","Address":"10.0.0.9","NodeMeta":{"x":"y"},
        "Service":{"Service":"web","Port":80},
        "Check":{"CheckID":"c","ServiceID":"web","Status":"passing",
            "Definition":{"Interval":"10s","HTTP":"http://x"}}}"#;
    assert_eq!(call(&mut source, conn, "PUT /v1/catalog/register", registration).1, "true");
    call(&mut source, conn, "POST /v1/query", r#"{"Name":"q","Service":{"Service":"web"}}"#);
    let paths = [
        "/v1/kv/?recurse",
        "/v1/health/service/web",
        "/v1/query",
        "/v1/session/list",
        "/v1/coordinate/nodes",
    ];
    let responses = paths.map(|path| call(&mut source, conn, &format!("GET {path}"), "").1);
    let archive = save(&mut source, conn);

    let mut target = world();
    let [conn, waiter] = [1, 2].map(|slot| connect(&mut target, slot));
    call(&mut target, conn, "PUT /v1/kv/gone", "");
    let index = call(&mut target, conn, "GET /v1/kv/gone", "").2;
    send_get(&mut target, waiter, &format!("/v1/kv/gone?index={index}"));
    let (status, response, _) = restore(&mut target, conn, &archive);
    assert_eq!((status, &response[..]), (200, ""));
    assert_eq!(parse(&receive(&mut target, waiter)).0, 404, "the restore wakes the blocking query");
    assert_eq!(paths.map(|path| call(&mut target, conn, &format!("GET {path}"), "").1), responses);
    assert_eq!(
        call(&mut target, conn, "GET /v1/catalog/services", "").1,
        r#"{"consul":[],"web":[]}"#
    );
    let (_, _, new_index) = call(&mut target, conn, "GET /v1/catalog/nodes", "");
    let conn = connect(&mut source, 2);
    assert!(
        new_index > call(&mut source, conn, "GET /v1/kv/?recurse", "").2,
        "indexes continue above the old ones"
    );
}

#[test]
fn the_name_of_a_former_server_can_be_reused() {
    let (mut world, conn) = setup();
    let node_json = |id: u8, extra_fields: &str| {
        let uuid = format!("00000000-0000-0000-0000-00000000000{id}");
        format!(r#"{{"Node":"old","Address":"10.0.0.{id}","ID":"{uuid}"{extra_fields}}}"#)
    };
    let server_fields =
        r#","Service":{"Service":"consul"},"Check":{"CheckID":"serfHealth","Status":"passing"}"#;
    assert_eq!(
        call(&mut world, conn, "PUT /v1/catalog/register", &node_json(1, server_fields)).1,
        "true"
    );
    let (_, error, _) = call(&mut world, conn, "PUT /v1/catalog/register", &node_json(2, ""));
    assert!(error.contains("is reserved by node"), "{error}");
    let archive = save(&mut world, conn);

    let (mut world, conn) = setup();
    assert_eq!(restore(&mut world, conn, &archive).0, 200);
    assert_eq!(call(&mut world, conn, "PUT /v1/catalog/register", &node_json(2, "")).1, "true");
}

#[test]
fn a_broken_archive_changes_nothing() {
    let (mut world, conn) = setup();
    call(&mut world, conn, "PUT /v1/kv/a", "x");
    let archive = save(&mut world, conn);
    let conn = connect(&mut world, 2);
    let (status, response, _) = restore(&mut world, conn, &archive[..archive.len() - 9]);
    assert!(status == 500 && response.contains("failed"), "{response}");
    let conn = connect(&mut world, 3);
    let (status, response, _) = restore(&mut world, conn, b"no archive at all");
    assert!(status == 500 && response.starts_with("failed to decompress snapshot"), "{response}");
    let conn = connect(&mut world, 4);
    assert_eq!(call(&mut world, conn, "GET /v1/kv/a?raw", "").1, "x");
}

/// The operations of this snapshot fit into the memory, but the keys of its records do not.
#[test]
fn a_restore_that_would_fill_the_memory_fails_and_is_discarded() {
    let (mut source, conn) = setup();
    for number in 0..50 {
        let service = serde_json::json!({"Service": format!("{number:04000}")});
        let body = serde_json::json!({"Node": "n", "Address": "10.0.0.9", "Service": service});
        assert_eq!(call(&mut source, conn, "PUT /v1/catalog/register", &body.to_string()).0, 200);
    }
    source.send_bytes(conn, b"GET /v1/snapshot HTTP/1.0\r\n\r\n");
    source.run_until_idle();
    let response = source.take_bytes(conn);
    let body_start = response.windows(4).position(|part| part == b"\r\n\r\n").expect("a head") + 4;

    for (budget, expected_status, service_count) in [(2 << 20, 500, 1), (8 << 20, 200, 51)] {
        let (mut world, conn) = setup();
        world.apply_stage.set_memory(budget, || 0);
        send_restore_head(&mut world, conn, &response[body_start..]);
        world.send_bytes(conn, &response[body_start..]);
        let (status, error, _) = parse(&receive(&mut world, conn));
        assert_eq!(status, expected_status, "{error}");

        let state = world.machine().realm::<Catalog>().view(&[QUERY_STATE]);
        assert!(state.table(TableId::RestoreStaging).is_empty());
        assert_eq!(state.table(TableId::Services).len(), service_count);
    }
}

/// Checks that the import skips records of the wrong type, such as a string in place of a
/// registration, instead of panicking.
#[test]
fn malformed_snapshot_records_are_skipped() {
    let mut importer = Importer::new("dc1", vec!["node-1".into()], false, true);
    for bytes in
        [&b"\xa1x"[..], b"\x90", b"\x91\xa1x", b"\x07", b"\xc0", b"\x80", b"\x81\xa7Service\xa1x"]
    {
        let meter = Meter::unlimited();
        let value = Value::take(&mut &bytes[..], &meter).unwrap().unwrap().unwrap();
        (0..=u8::MAX).for_each(|kind| importer.import_record(kind, &value, &meter).unwrap());
    }
    assert_eq!(importer.skipped["registrations"], 7);
}

/// Checks that a long record is not parsed again from its start whenever another part of it
/// arrives.
#[test]
fn a_long_record_is_parsed_in_linear_time() {
    let state = [&[0x80, 2, 0xdd, 0, 8, 0, 0][..], &vec![0; 0x8_0000 - 1]].concat();
    let mut text = Vec::new();
    tar::put_header(&mut text, "state.bin", state.len() as u64);
    text.extend_from_slice(&state);
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
    encoder.write_all(&text).unwrap();
    let archive = encoder.finish().unwrap();
    let mut reader = ArchiveReader::new(Importer::new("dc1", vec![], false, true));
    let meter = Meter::unlimited();
    archive.chunks(1000).for_each(|part| reader.feed(part, &meter).unwrap());
    assert!(reader.verify(&meter).is_err());
    assert!(meter.work() < 5 * Rate::RECORD.cost(state.len()), "{}", meter.work());
}

/// Checks that a stalled upload is aborted, because the records uploaded so far occupy every
/// server's catalog until it ends.
#[test]
fn a_stalled_snapshot_upload_is_aborted_and_discarded() {
    let (mut world, conn) = setup();
    let mut rng = quorate_base::Rng::new(1);
    for key in 0..60 {
        let value: String = (0..10_000).map(|_| rng.between(40, 100) as u8 as char).collect();
        call(&mut world, conn, &format!("PUT /v1/kv/{key}"), &value);
    }
    let archive = save(&mut world, conn);
    let count_staged_records = |world: &World| {
        world.machine().realm::<Catalog>().view(&[QUERY_STATE]).table(TableId::RestoreStaging).len()
    };
    let start_upload = |world: &mut World| {
        let conn = connect(world, 2);
        send_restore_head(world, conn, &archive);
        conn
    };
    // A slow upload succeeds if it makes progress.
    let conn = start_upload(&mut world);
    for part in archive.chunks(70 << 10) {
        world.send_bytes(conn, part);
        run_rounds(&mut world);
        world.now.0 += 25 * SECOND;
        run_rounds(&mut world);
    }
    assert_eq!(parse(&receive(&mut world, conn)).0, 200);
    world.disconnect(conn);

    let conn = start_upload(&mut world);
    world.send_bytes(conn, &archive[..300 << 10]);
    run_rounds(&mut world);
    assert!(count_staged_records(&world) > 0);
    for byte in &archive[300 << 10..][..5] {
        world.now.0 += 15 * SECOND;
        world.send_bytes(conn, &[*byte]);
        run_rounds(&mut world);
    }
    assert_eq!(parse(&receive(&mut world, conn)).0, 408);
    assert!(world.net.closed.contains(&conn) && count_staged_records(&world) == 0);
    world.disconnect(conn);

    let conn = start_upload(&mut world);
    world.send_bytes(conn, &archive[..300 << 10]);
    run_rounds(&mut world);
    assert!(count_staged_records(&world) > 0);
    world.disconnect(conn);
    run_rounds(&mut world);
    assert_eq!(count_staged_records(&world), 0, "a disconnect discards the staged records");
}

#[test]
fn the_upload_of_a_server_that_has_stopped_is_discarded() {
    let mut world = world();
    let mut payload = Vec::new();
    encode_stage_restore(&mut payload, 7, 0, &[]);
    let envelope = Envelope { realm: Catalog::ID, kind: STAGE_RESTORE, ..Envelope::default() };
    world.apply_command(envelope, &payload);

    for (seconds, is_discarded) in [(1, false), (590, false), (20, true)] {
        world.now.0 += seconds * SECOND;
        world.run_until_idle();
        let state = world.machine().realm::<Catalog>().view(&[QUERY_STATE]);
        assert_eq!(state.table(TableId::RestoreStaging).is_empty(), is_discarded, "{seconds}");
    }
}

#[test]
fn changes_and_deletions_are_returned_in_order() {
    let mut world = world();
    let [conn, waiter] = [1, 2].map(|slot| connect(&mut world, slot));
    let mut request_kv = |request: &str| call(&mut world, conn, request, "");
    for key in ["b/1", "a/1", "a/2", "a/x/1"] {
        request_kv(&format!("PUT /v1/kv/{key}"));
    }
    let index = request_kv("GET /v1/kv/a/?recurse").2;
    for request in [
        "DELETE /v1/kv/a/1",
        "PUT /v1/kv/a/3",
        "PUT /v1/kv/b/2",
        "DELETE /v1/kv/a/x/?recurse",
        "PUT /v1/kv/a/2?flags=1",
    ] {
        request_kv(request);
    }
    let parse_changed_keys = |body: &str| -> Vec<String> {
        let rows: Vec<serde_json::Value> = serde_json::from_str(body).unwrap();
        let format_row = |row: &serde_json::Value| match row["Key"].as_str().unwrap() {
            key if row["Recurse"] == true => format!("--{key}"),
            key if row["Deleted"] == true => format!("-{key}"),
            key => key.to_owned(),
        };
        rows.iter().map(format_row).collect()
    };
    let (_, body, new_index) = request_kv(&format!("GET /v1/kv/a/?recurse&since={index}"));
    assert_eq!(parse_changed_keys(&body), ["-a/1", "a/3", "--a/x/", "a/2"]);
    assert_eq!(parse_changed_keys(&request_kv("GET /v1/kv/?recurse&since=0").1).len(), 6);
    assert_eq!(request_kv(&format!("GET /v1/kv/a/?recurse&since={new_index}")).1, "[]");
    assert_eq!(request_kv("GET /v1/kv/a/?recurse&since=1&limit=2").0, 400);
    send_get(&mut world, waiter, &format!("/v1/kv/a/?recurse&since={new_index}&index={new_index}"));
    call(&mut world, conn, "PUT /v1/kv/b/3", "");
    assert_eq!(receive(&mut world, waiter), "");
    call(&mut world, conn, "DELETE /v1/kv/?recurse", "");
    assert_eq!(parse_changed_keys(&parse(&receive(&mut world, waiter)).1), ["--"]);
    for n in 0..4_100 {
        call(&mut world, conn, &format!("PUT /v1/kv/{n}"), "");
        call(&mut world, conn, &format!("DELETE /v1/kv/{n}"), "");
    }
    assert_eq!(
        call(&mut world, conn, &format!("GET /v1/kv/a/?recurse&since={new_index}"), "").0,
        410
    );
}

#[test]
fn key_lists_are_paginated() {
    let (mut world, conn) = setup();
    let mut request_kv = |request: &str| call(&mut world, conn, request, "").1;
    for key in ["a/1", "a/2", "b", "c/1", "c/2", "d"] {
        request_kv(&format!("PUT /v1/kv/{key}"));
    }
    assert_eq!(request_kv("GET /v1/kv/?keys&limit=2"), r#"["a/1","a/2"]"#);
    assert_eq!(request_kv("GET /v1/kv/?keys&limit=2&after=a/2"), r#"["b","c/1"]"#);
    assert_eq!(request_kv("GET /v1/kv/?keys&separator=/&limit=2&after=a/"), r#"["b","c/"]"#);
    assert_eq!(request_kv("GET /v1/kv/?keys&separator=/&after=c/"), r#"["d"]"#);
    assert_eq!(request_kv("GET /v1/kv/?recurse&after=d"), "[]");
    assert!(request_kv("GET /v1/kv/c/?recurse&limit=1").contains("c/1"));
}

#[test]
fn a_key_with_a_ttl_expires_unless_it_is_rewritten() {
    let mut world = world();
    world.become_leader();
    let conn = connect(&mut world, 1);
    for request in [
        "PUT /v1/kv/a?ttl=10s",
        "PUT /v1/kv/b?ttl=10s",
        "PUT /v1/kv/c?ttl=10s",
        "PUT /v1/kv/c?cas=1&ttl=1s",
    ] {
        call(&mut world, conn, request, "x");
    }
    assert_eq!(call(&mut world, conn, "PUT /v1/kv/a?ttl=soon", "").0, 400);
    call(&mut world, conn, "PUT /v1/kv/b", "x");
    let list_keys = |world: &mut World| call(world, conn, "GET /v1/kv/?keys", "").1;
    for (seconds, expected_keys) in
        [(0, r#"["a","b","c"]"#), (9, r#"["a","b","c"]"#), (1, r#"["b"]"#)]
    {
        world.run_timers(quorate_base::Nanos(seconds * SECOND));
        assert_eq!(list_keys(&mut world), expected_keys, "after {seconds} more seconds");
    }
}

/// Saves a snapshot, and restores it in a new cluster with a single upload. Returns that cluster
/// and a connection to it.
fn copy_by_snapshot(source: &mut World, conn: ConnId) -> (World, ConnId) {
    source.send_bytes(conn, b"GET /v1/snapshot HTTP/1.0\r\n\r\n");
    source.run_until_idle();
    let response = source.take_bytes(conn);
    let body_start = response.windows(4).position(|part| part == b"\r\n\r\n").expect("a head") + 4;

    let (mut target, conn) = setup();
    send_restore_head(&mut target, conn, &response[body_start..]);
    target.send_bytes(conn, &response[body_start..]);
    let (status, error, _) = parse(&receive(&mut target, conn));
    assert_eq!((status, &error[..]), (200, ""));
    (target, conn)
}

#[test]
fn a_snapshot_with_the_deepest_accepted_json_is_restored() {
    let (mut source, conn) = setup();
    let register = |world: &mut World, depth: usize| {
        let config = format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        let body = format!(r#"{{"Name":"deep","Kind":"connect-proxy","Proxy":{config}}}"#);
        call(world, conn, "PUT /v1/agent/service/register", &body).0
    };
    assert_eq!([register(&mut source, 126), register(&mut source, 127)], [200, 400]);
    let service = call(&mut source, conn, "GET /v1/catalog/service/deep", "").1;
    assert!(service.contains(&"[".repeat(126)));

    let (mut target, conn) = copy_by_snapshot(&mut source, conn);
    assert_eq!(call(&mut target, conn, "GET /v1/catalog/service/deep", "").1, service);
}

/// A few kilobytes of this archive expand to more than a command can hold.
#[test]
fn a_snapshot_of_values_that_compress_well_is_restored() {
    let (mut source, conn) = setup();
    let value = "x".repeat(500_000);
    (0..10).for_each(|key| {
        assert_eq!(call(&mut source, conn, &format!("PUT /v1/kv/{key}"), &value).1, "true")
    });

    let (mut target, conn) = copy_by_snapshot(&mut source, conn);
    (0..10).for_each(|key| {
        assert!(call(&mut target, conn, &format!("GET /v1/kv/{key}?raw"), "").1 == value)
    });
}

#[test]
fn a_snapshot_does_not_repeat_tags_and_node_metadata_for_each_check() {
    let (mut source, conn) = setup();
    let text = "x".repeat(4_000);
    let check = |id: u32| serde_json::json!({"CheckID": id.to_string(), "ServiceID": "web"});
    let registration = serde_json::json!({
        "Node": "Big",
        "Address": "10.0.0.9",
        "TaggedAddresses": {"a": text},
        "Service": {"Service": "web", "Tags": [text]},
        "Checks": (0..10).map(check).collect::<Vec<_>>(),
    });
    let response = call(&mut source, conn, "PUT /v1/catalog/register", &registration.to_string());
    assert_eq!(response.1, "true");
    let health = call(&mut source, conn, "GET /v1/health/service/web", "").1;

    let archive = save(&mut source, conn);
    let mut decoder = flate2::read::GzDecoder::new(&archive[..]);
    let plain_bytes = std::io::copy(&mut decoder, &mut std::io::sink()).unwrap();
    assert!(plain_bytes < 10 * text.len() as u64, "{plain_bytes}");

    let (mut target, conn) = setup();
    assert_eq!(restore(&mut target, conn, &archive).0, 200);
    assert!(call(&mut target, conn, "GET /v1/health/service/web", "").1 == health);
}

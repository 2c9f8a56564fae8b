//! Imports the files of a killed ZooKeeper 3.9.5 server, and compares the result with what a client
//! saw just before the kill. `tests/interop/import_data.py` wrote the data. The trailing zeros of
//! the log files have been removed.

use std::path::{Path, PathBuf};

use quorate_api::{QueryStep, Realm};
use quorate_zookeeper::realm::Tree;
use quorate_zookeeper::realm::acl::{AuthIdSet, Scheme};
use quorate_zookeeper::realm::jute::{Reader, Stat, Write, strings};
use quorate_zookeeper::realm::ops::op;
use quorate_zookeeper::realm::read::Query;

use super::*;

fn fixture_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("import/captured")
}

fn import_dir(dir: &Path) -> Result<(ImportState, Vec<String>), String> {
    let mut warnings = Vec::new();
    let state = read(dir, dir, Overrides::default(), |line| warnings.push(line))
        .map_err(quorate_cli::error::message)?;
    Ok((state, warnings))
}

/// Returns a copy of the captured ZooKeeper files, for tests that damage them.
fn copy_fixtures() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("version-2")).unwrap();
    for file in std::fs::read_dir(fixture_dir().join("version-2")).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), dir.path().join("version-2").join(file.file_name())).unwrap();
    }
    dir
}

fn query_tree(tree: &Tree, code: i32, path: &str) -> Vec<u8> {
    let mut ids = AuthIdSet::default();
    ids.add(Scheme::Super, b"");
    let mut record = Vec::new();
    record.put_bytes(path.as_bytes());
    record.put_bool(false);
    let mut query = Vec::new();
    Query { session: 0, ids: ids.bytes(), opcode: code, record: &record }.write(&mut query);
    let mut response = Vec::new();
    let meter = Meter::unlimited();
    let step = tree.query(&quorate_api::Query::new(&query, &meter), &mut None, &mut response);
    assert!(matches!(step, Ok(QueryStep::Done)));
    assert_eq!(response[8..12], [0; 4], "{path}");
    response.split_off(12)
}

/// Dumps a subtree in the output format of `import_data.py`.
fn dump_tree(tree: &Tree, path: &str, lines: &mut Vec<String>) {
    let body = query_tree(tree, op::GET_DATA, path);
    let mut reader = Reader::new(&body);
    let data = reader.bytes().unwrap().map_or("null".into(), |data| match data {
        b"" => "empty".into(),
        data => hex::encode(data),
    });
    let stat = Stat::read(&mut reader).unwrap();
    let acl = query_tree(tree, op::GET_ACL, path);
    let list = Reader::new(&acl).acl_vector().unwrap().unwrap();
    lines.push(format!(
        "{path} {data} {} {} {} {} {} {} {} {} {} {} {} {}",
        hex::encode(list),
        stat.czxid,
        stat.mzxid,
        stat.ctime,
        stat.mtime,
        stat.version,
        stat.cversion,
        stat.aversion,
        stat.ephemeral_owner,
        stat.data_length,
        stat.num_children,
        stat.pzxid
    ));
    let mut names: Vec<String> = strings(&query_tree(tree, op::GET_CHILDREN, path))
        .map(|name| String::from_utf8(name.to_vec()).unwrap())
        .collect();
    names.sort();
    for name in names {
        dump_tree(tree, &format!("{}/{name}", path.trim_end_matches('/')), lines);
    }
}

#[test]
fn the_tree_is_recovered_from_the_files_of_a_killed_server() {
    let (state, warnings) = import_dir(&fixture_dir()).unwrap();
    assert_eq!(warnings, [""; 0]);
    assert_eq!((state.zxid, state.sessions.len(), state.applied_txns), (0x21, 1, 0x21 - 0xf));
    let tree = state.into_tree(&Meter::unlimited()).unwrap();
    let mut lines = Vec::new();
    dump_tree(&tree, "/", &mut lines);
    let expected = std::fs::read_to_string(fixture_dir().join("tree.txt")).unwrap();
    assert_eq!(lines, expected.lines().collect::<Vec<_>>());
}

#[test]
fn an_older_snapshot_plus_its_log_gives_the_same_tree() {
    let (newest_state, _) = import_dir(&fixture_dir()).unwrap();
    for snapshot_count in [2, 1] {
        let dir = copy_fixtures();
        for (_, path) in files_by_zxid(&dir.path().join("version-2"), "snapshot.")
            .unwrap()
            .split_off(snapshot_count)
        {
            std::fs::remove_file(path).unwrap();
        }
        let (state, warnings) = import_dir(dir.path()).unwrap();
        assert_eq!(
            (warnings, state.digest_matches()),
            (vec![], Some(true)),
            "{snapshot_count} snapshots"
        );
        assert!(state.applied_txns > 0);
        assert_eq!(
            (&state.nodes, &state.sessions, state.zxid),
            (&newest_state.nodes, &newest_state.sessions, newest_state.zxid)
        );
    }
}

#[test]
fn ephemerals_are_kept_or_dropped_with_their_sessions() {
    let (mut state, _) = import_dir(&fixture_dir()).unwrap();
    state.drop_orphans();
    assert!(state.nodes.contains_key(&b"/app/e"[..]));
    state.drop_sessions();
    assert!(!state.nodes.contains_key(&b"/app/e"[..]));
}

#[test]
fn an_export_round_trips() {
    let (state, _) = import_dir(&fixture_dir()).unwrap();
    let mut nodes = state.nodes.clone();
    let sessions = state.sessions.clone();
    let zxid = state.zxid;
    let mut bytes = Vec::new();
    state.into_tree(&Meter::unlimited()).unwrap().export(&mut bytes, &Meter::unlimited()).unwrap();
    assert!(snapshot::is_complete(&bytes));
    let mut reimported_state = snapshot::read(&bytes, zxid).unwrap();
    // This znode holds each cluster's own member list, so it is not compared.
    let config = &b"/zookeeper/config"[..];
    assert_eq!(reimported_state.nodes.remove(config).and_then(|node| node.data), Some(Vec::new()));
    nodes.remove(config);
    assert_eq!((reimported_state.nodes, reimported_state.sessions), (nodes, sessions));
}

#[test]
fn damaged_input_is_rejected_with_file_and_offset() {
    let import_corrupted = |file: &str, corrupt: &dyn Fn(&mut Vec<u8>)| {
        let dir = copy_fixtures();
        let path = dir.path().join("version-2").join(file);
        let mut bytes = std::fs::read(&path).unwrap();
        corrupt(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        import_dir(dir.path()).map(|(state, warnings)| (state.zxid, warnings))
    };
    let assert_rejected = |file: &str, corrupt: &dyn Fn(&mut Vec<u8>), words: &[&str]| {
        let error = import_corrupted(file, corrupt).unwrap_err();
        assert!(words.iter().chain([&file]).all(|word| error.contains(word)), "{error}");
    };
    assert_rejected(
        "snapshot.f",
        &|bytes| bytes[0] = b'X',
        &["offset 0", "not a ZooKeeper snapshot"],
    );
    assert_rejected("snapshot.f", &|bytes| bytes[7] = 9, &["offset 4", "format 9"]);
    // Damage to any byte is detected, because it breaks the checksum, a length or the format.
    let original_bytes = std::fs::read(fixture_dir().join("version-2/snapshot.f")).unwrap();
    for offset in (16..original_bytes.len() - 5).step_by(7) {
        assert_rejected("snapshot.f", &|bytes| bytes[offset] ^= 0x10, &["offset"]);
    }
    let (zxid, warnings) = import_corrupted("snapshot.f", &|bytes| bytes.truncate(900)).unwrap();
    assert!(
        zxid == 0x21 && warnings[0].contains("was not finished"),
        "the previous snapshot was not used"
    );

    let entry_start = 16 + 12;
    assert_rejected("log.11", &|bytes| bytes[entry_start + 30] ^= 1, &["offset 16", "checksum"]);
    assert_rejected("log.11", &|bytes| bytes[3] = b'X', &["offset 0", "not a ZooKeeper log"]);
    assert_rejected("log.11", &|bytes| bytes[..16].fill(0), &["offset 0", "not a ZooKeeper log"]);
    let (zxid, warnings) =
        import_corrupted("log.11", &|bytes| bytes.truncate(bytes.len() - 40)).unwrap();
    assert!(zxid == 0x20 && warnings[0].contains("not finished"), "{warnings:?}");

    // An unfinished log entry is an error if later log files follow.
    let dir = copy_fixtures();
    let version_dir = dir.path().join("version-2");
    std::fs::remove_file(version_dir.join("snapshot.f")).unwrap();
    let mut bytes = std::fs::read(version_dir.join("log.1")).unwrap();
    bytes.truncate(bytes.len() - 40);
    std::fs::write(version_dir.join("log.1"), bytes).unwrap();
    let error = import_dir(dir.path()).map(drop).unwrap_err();
    assert!(error.contains("log.1: offset") && error.contains("later files follow"), "{error}");
    // A missing log file is an error too.
    std::fs::remove_file(version_dir.join("log.1")).unwrap();
    assert!(import_dir(dir.path()).map(drop).unwrap_err().contains("--allow-gaps"));
    assert!(
        read(
            &version_dir,
            &version_dir,
            Overrides { allow_gaps: true, ..Overrides::default() },
            drop
        )
        .is_ok()
    );
    std::fs::write(
        version_dir.join("snapshot.3"),
        std::fs::read(version_dir.join("snapshot.0")).unwrap(),
    )
    .unwrap();
    let error = import_dir(dir.path()).map(drop).unwrap_err();
    assert!(error.contains("the transactions in between are missing"), "{error}");
    let empty_dir = tempfile::tempdir().unwrap();
    assert!(import_dir(empty_dir.path()).map(drop).unwrap_err().contains("--trust-empty"));
}

#[test]
fn random_bytes_do_not_crash_the_decoders() {
    let mut rng = quorate_base::Rng::new(7);
    for file in ["snapshot.f", "log.11", "log.1"] {
        let original_bytes = std::fs::read(fixture_dir().join("version-2").join(file)).unwrap();
        for _ in 0..2000 {
            let mut bytes = original_bytes.clone();
            for _ in 0..rng.below(4) {
                let offset = rng.below(bytes.len() as u64) as usize;
                bytes[offset] = rng.next_u64() as u8;
            }
            bytes.truncate(rng.below(bytes.len() as u64 + 1) as usize);
            let _ = snapshot::read(&bytes, 5);
            if let Ok(Some(mut log)) = LogReader::open(&bytes) {
                while let Ok(LogItem::Entry(_)) = log.next_item() {}
            }
        }
    }
}

//! Tests of periodic backups, which must continue when a member dies, and of point-in-time
//! recovery.

use std::path::PathBuf;
use std::time::SystemTime;

use quorate_api::level::TEST_FEATURE_LEVEL;
use quorate_api::{ApplyContext, Effects, Machine, core};
use quorate_base::meter::Meter;
use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{ClusterId, Index};
use quorate_observe::date;
use quorate_tables::command::{Command, Envelope, RealmId};
use quorate_tables::snapshot::EncodeStep;
use quorate_wal::message::Base;
use quorate_wal::test_disk::TestDisk;

use super::*;

/// The backup files in `folder`, oldest first.
fn backup_files(folder: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|file| file.path());
    let mut files: Vec<_> =
        files.filter(|file| file.extension().is_some_and(|end| end == "snapshot")).collect();
    files.sort();
    files
}

#[test]
fn backups_fail_over_to_another_member() {
    let mut cluster = Cluster::start();
    let folder = cluster.dir.join("backups");
    // The backup command knows only this member's admin address.
    let queried_id = cluster.follower();
    let admin = cluster.node(queried_id).admin_address();
    let flags = ["--interval", "1s", "--keep", "2", "--to", path_str(&folder), "--admin", &admin];
    let _saver =
        Process::spawn(testkit::quorate(&["snapshot", "save"]).args(flags).stdout(Stdio::null()));

    cluster.set_step("waiting for the first backups");
    let first_backup = wait_for("a backup", || backup_files(&folder).first().cloned());
    let await_newer_than = |old: &PathBuf| {
        wait_for("a newer backup", || backup_files(&folder).pop().filter(|last| last > old))
    };
    let backup_before_kill = await_newer_than(&first_backup);
    cluster.set_step(format!("killing node {queried_id}, which serves the backups"));
    cluster.kill(&[queried_id]);
    let backup_after_kill = await_newer_than(&backup_before_kill);
    // The command soon removes each backup, so verify a link to one.
    let link = cluster.dir.join("link");
    wait_for_ok("a link", || std::fs::hard_link(await_newer_than(&backup_after_kill), &link));
    assert!(run_ok(&["snapshot", "verify", path_str(&link)]).contains("intact"));
    wait_until("old backups are removed", || {
        backup_files(&folder).len() <= 2 && !first_backup.exists()
    });

    cluster.set_step("piping a backup to a command");
    let copy = cluster.dir.join("copy");
    let command = format!("cat >{} && echo $QUORATE_BACKUP", copy.display());
    let leader_admin = cluster.node(cluster.leader()).admin_address();
    let output = retry_until_output(
        &["snapshot", "save", "--to-command", &command, "--admin", &leader_admin],
        "quorate-",
    );
    assert!(run_ok(&["snapshot", "verify", path_str(&copy)]).contains("intact"), "{output}");
    await_failure(
        &["snapshot", "save", "--to-command", "exit 5", "--admin", &leader_admin],
        &["exit status: 5"],
    );
}

#[test]
fn the_state_of_an_earlier_time_can_be_restored() {
    let mut cluster = Cluster::start();
    let with_cluster = cluster_args(&cluster);
    let mut client = Client::connect(cluster.client_config()).unwrap();
    let mut put = |key: &str| wait_for("a write", || client.put(key.as_bytes(), b"value").ok());
    put("before");
    let snapshot = cluster.dir.join("saved");
    retry_until_output(&with_cluster(&["snapshot", "save", path_str(&snapshot)]), "");
    put("between");
    let now_ms =
        || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
    let cutoff_ms = now_ms();
    // Wait, so that the next batch gets a later timestamp.
    wait_until("the clock advances", || now_ms() > cutoff_ms + 1);
    put("after");
    let leader = cluster.leader();
    let commit_index = cluster.node(leader).status()["commit"].as_u64().unwrap();

    cluster.set_step("replaying the log");
    cluster.kill(&[1, 2, 3]);
    let log = cluster.node(leader).data;
    let replay_args = |until: &str, to: &Path| {
        let [snapshot, log, to] = [&snapshot, &log, to].map(path_str);
        ["snapshot", "replay", snapshot, "--log", log, "--until", until, "--to", to]
            .map(str::to_owned)
    };
    let [earlier_snapshot, later_snapshot] =
        ["earlier", "later"].map(|name| cluster.dir.join(name));
    run_ok(&replay_args(&date::format(cutoff_ms), &earlier_snapshot));
    run_ok(&replay_args(&commit_index.to_string(), &later_snapshot));
    assert!(
        run_failing(&replay_args(&date::format(cutoff_ms), &earlier_snapshot)).contains("exists")
    );
    let unused_path = cluster.dir.join("nowhere");
    assert!(
        run_failing(&replay_args("1", &unused_path)).contains("the snapshot is later than batch 1")
    );
    assert!(run_failing(&replay_args("999999", &unused_path)).contains("its log ends with batch"));
    assert!(
        run_failing(&replay_args("yesterday", &unused_path)).contains("neither a batch's number")
    );

    for (file, keys) in [
        (&earlier_snapshot, ["before", "between"].as_slice()),
        (&later_snapshot, &["before", "between", "after"]),
    ] {
        cluster.set_step(format!("restoring {}", file.display()));
        let mut server = Server::new(&file.with_extension("data"));
        testkit::run_ok(&mut server.command(&["snapshot", "restore", path_str(file)]));
        server.start();
        let mut client = server.client();
        let has_key = |key: &&str| client.get(key.as_bytes()).unwrap().is_some();
        let present_keys: Vec<&str> =
            ["before", "between", "after"].into_iter().filter(has_key).collect();
        assert_eq!(present_keys, keys);
    }
}

#[test]
fn a_url_is_not_taken_for_a_local_path() {
    let server_dir = temp_dir();
    let work_dir = temp_dir();
    let mut server = Server::new(&server_dir.join("node"));
    server.start();
    let admin = server.admin_address();
    let config = server_dir.join("url.toml");
    std::fs::write(&config, "data = \"s3://bucket/q\"").unwrap();

    for args in [
        ["snapshot", "save", "--to", "s3://bucket/q", "--admin", &admin].as_slice(),
        &["snapshot", "save", "gs://bucket/q", "--admin", &admin],
        &["snapshot", "restore", "https://example.org/q"],
        &["salvage", "data", "--to", "s3://bucket/q"],
        &["format", "--data", "file:///var/lib/quorate"],
        &["format", "--config", path_str(&config)],
        &["man", "s3://bucket/q"],
    ] {
        let error = testkit::run_failing(testkit::quorate(args).current_dir(work_dir.path()));
        assert_contains(&error, &["is a URL"]);
        assert_eq!(work_dir.read_dir().unwrap().count(), 0, "{args:?}");
    }
}

/// Returns the backup of an empty cluster at this feature level.
fn backup_at_level(level: u16) -> Vec<u8> {
    let mut machine = Machine::new(&quorate_all_protocols::realms());
    let envelope =
        Envelope { realm: RealmId::CORE, kind: core::RAISE_LEVEL, ..Envelope::default() };
    let command = Command { envelope, payload: &level.to_le_bytes() };
    _ = machine
        .apply(
            &ApplyContext::default(),
            &command,
            false,
            &mut Effects::new(false),
            &Meter::unlimited(),
        )
        .unwrap();

    let base = Base { index: Index(1), ..Base::default() };
    let mut encoder = machine.freeze(base.index);
    let mut chunks = Vec::new();
    loop {
        match encoder.advance(usize::MAX) {
            EncodeStep::More => {}
            EncodeStep::Chunk(block) => chunks.push(block),
            EncodeStep::End => break,
        }
    }

    let mut disk = TestDisk::default();
    let file = File::Snapshot(base.index);
    quorate_wal::snapshot::write(&mut disk, ClusterId(1), file, chunks.into_iter(), base).unwrap();
    let (_, length) = disk.files().unwrap()[0];
    let mut bytes = vec![0; length as usize];
    disk.read(file, 0, &mut bytes).unwrap();
    bytes
}

#[test]
fn a_backup_of_a_later_release_is_rejected() {
    let dir = temp_dir();
    let backup = dir.join("backup");
    let data = dir.join("data");
    std::fs::write(&backup, backup_at_level(TEST_FEATURE_LEVEL)).unwrap();
    let expected = format!("feature level {TEST_FEATURE_LEVEL}");

    let error = run_failing(&["snapshot", "restore", path_str(&backup), "--data", path_str(&data)]);
    assert_contains(&error, &[&expected, "newer release"]);
    assert!(!data.exists());
    assert_contains(&run_failing(&["snapshot", "verify", path_str(&backup)]), &[&expected]);
}

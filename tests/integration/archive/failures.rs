//! Damages an archive, its store and its archiver.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_base::Rng;
use quorate_observe::date;
use testkit::certificates::Authority;
use testkit::s3::S3Server;
use testkit::small_disk::SmallDisk;
use testkit::{
    Node, Signal, assert_contains, path_str, run, run_failing, temp_dir, wait_for, wait_until,
};

use super::{Archive, Setup, new_server};
use crate::lost_keys;
use crate::storage::{recycle_log, write_values};

fn put(node: &Node, key: &str) {
    node.client().put(key.as_bytes(), b"planted value").unwrap();
}

fn show(archive: &Archive, point: impl std::fmt::Display) -> std::process::Command {
    archive.command(&format!("show k --protocol native --at {point}"))
}

/// Replaces or removes a file while `check` runs.
fn with_content(path: &Path, content: Option<Vec<u8>>, check: impl FnOnce()) {
    let original = fs::read(path).unwrap();
    fs::remove_file(path).unwrap();
    content.into_iter().for_each(|content| fs::write(path, content).unwrap());

    check();
    fs::write(path, original).unwrap();
}

/// Each object is removed, changed, swapped and replaced in turn.
fn check_damage(archive: Archive, other: Archive) {
    let mut server = new_server(&archive.dir.join("node"));
    server.start();
    let archivers = [&archive, &other].map(|archive| archive.follow(&[server.node()], ""));
    for key in ["", "k1", "k2", "k3"] {
        put(&server, &format!("{key}!"));
        archive.await_state(&server);
    }
    let batch = other.await_state(&server);
    archivers.into_iter().for_each(super::Archiver::stop);

    let expected = run(&mut show(&archive, batch)).stdout;
    assert_eq!(expected.lines().count(), 3);
    let foreign = fs::read(&other.objects("log")[0]).unwrap();

    let paths = ["log", "snapshots", "parts"].map(|folder| archive.objects(folder)).concat();
    let mut failure_count = 0;
    for (position, path) in paths.iter().enumerate() {
        let mut damaged = fs::read(path).unwrap();
        *damaged.last_mut().unwrap() ^= 1;
        let neighbour = fs::read(&paths[(position + 1) % paths.len()]).unwrap();

        for (content, defect) in [
            (None, None),
            (Some(damaged), Some("is damaged")),
            (Some(neighbour), Some("was renamed")),
            (Some(foreign.clone()), Some("does not belong to this archive")),
        ] {
            with_content(path, content, || {
                // A segment after the batch does not matter.
                let output = run(&mut show(&archive, batch));
                assert_eq!(output.stdout, if output.status.success() { &expected } else { "" });
                failure_count += usize::from(!output.status.success());

                let name = path.file_name().unwrap().to_str().unwrap();
                defect
                    .into_iter()
                    .for_each(|defect| assert_contains(&archive.error("verify"), &[name, defect]));
            });
        }
    }
    assert!(failure_count >= 4 * 6, "{failure_count}");

    with_content(&paths[1], None, || {
        assert_contains(&archive.error("verify"), &["000002 is missing", "intact up to batch"]);
    });
    assert_contains(&archive.run("verify"), &["intact"]);
}

#[test]
fn a_bad_object_gives_an_error_and_never_a_wrong_state() {
    check_damage(Archive::in_folder(), Archive::in_folder());
}

#[test]
fn an_encrypted_archive_needs_its_key_and_shows_no_data() {
    let Setup { mut archive, server, archiver } = Setup::start(Archive::in_folder().encrypted());
    put(&server, "key");
    archive.await_state(&server);
    archiver.stop();

    for path in archive.objects("log") {
        assert!(!String::from_utf8_lossy(&fs::read(path).unwrap()).contains("planted"));
    }

    let key_file = archive.key_file.clone().unwrap();
    for (key, error) in
        [("x".repeat(64), "encrypted with another key"), ("x".into(), "32 random bytes")]
    {
        with_content(&key_file, Some(key.into()), || {
            assert_contains(&archive.error("verify"), &[error]);
            assert_contains(&archive.error("follow"), &[error]);
        });
    }

    // Someone who can write to the store must not be able to turn the encryption off.
    let identity = fs::read_to_string(archive.path("archive.json")).unwrap();
    let stripped = identity.replace("key_fingerprint", "x").into();
    with_content(&archive.path("archive.json"), Some(stripped), || {
        assert_contains(&archive.error("follow"), &["is not encrypted"]);
    });

    archive.key_file = None;
    assert_contains(&archive.error("status"), &["name its key with --key-file"]);
}

#[test]
fn the_archiver_needs_the_permission_for_snapshots() {
    let archive = Archive::in_folder();
    let authority = Authority::new(&archive.dir, "ours");
    let mut server = new_server(&archive.dir.join("node"));
    server.set("admin-operators", "CN=operator").set("admin-readers", "CN=backup");
    server.set_tls(&authority.issue_node("server", 1), &authority.ca).spawn();
    server.await_log("ready to serve");

    let flags_of = |name: &str| {
        let credentials = authority.issue(name, &format!("/CN={name}"), &["x.example"], 10);
        let [ca, cert, key] =
            [&authority.ca, &credentials.cert, &credentials.key].map(|file| path_str(file));
        format!("--tls-ca {ca} --tls-cert {cert} --tls-key {key}")
    };

    let line = format!("follow --admin {} {}", server.admin_address(), flags_of("operator"));
    assert_contains(&archive.error(&line), &["admin-readers"]);
    server.await_log("action=\"GET /batches?from=next\" result=denied");

    archive.follow(&[server.node()], &flags_of("backup")).await_log("stored a snapshot");
}

#[test]
fn a_restore_passes_over_a_damaged_snapshot() {
    let Setup { archive, server, archiver } = Setup::start(Archive::in_folder());
    archiver.stop();
    put(&server, "key");

    let archiver = archive.follow(&[server.node()], "--snapshot-interval 1ms");
    archiver.await_log("stored a snapshot");
    archiver.stop();

    let first_part = archive.objects("parts").remove(0);
    archive
        .objects("parts")
        .iter()
        .filter(|path| **path != first_part)
        .for_each(|path| fs::write(path, "").unwrap());
    let output = run(&mut show(&archive, "latest"));
    assert_eq!(output.stdout, "key\tplanted value\n");
    assert_contains(&output.stderr, &["is damaged", "trying an older snapshot"]);
}

fn check_two_archivers(archive: Archive) {
    let Setup { archive, server, archiver } = Setup::start(archive);
    let second = archive.follow(&[server.node()], "");
    let mut archivers = [archiver, second];

    let loser = wait_for("one archiver to exit", || {
        put(&server, "key");
        archivers.iter_mut().position(|archiver| archiver.process.exit_status().is_some())
    });
    assert_contains(&archivers[loser].log(), &["another archiver has written"]);

    put(&server, "key after");
    archive.await_state(&server);
    assert_contains(&archive.run("verify"), &["intact"]);
}

#[test]
fn one_of_two_archivers_on_a_folder_exits() {
    check_two_archivers(Archive::in_folder());
}

#[test]
#[ignore = "needs SeaweedFS"]
fn one_of_two_archivers_on_a_bucket_exits() {
    let server = S3Server::start(&[]);
    check_two_archivers(Archive::in_bucket(&server));
}

#[test]
fn an_archiver_that_falls_behind_reports_the_gap() {
    let Setup { archive, mut server, archiver } = Setup::start(Archive::in_folder());
    put(&server, "k-before");
    let before = archive.await_state(&server);
    archiver.stop();

    put(&server, "k-within");
    let within = server.status()["applied"].as_u64().unwrap();
    recycle_log(&server);
    // The node would still have the batches in memory.
    server.kill();
    server.start();

    let archiver = archive.follow(&[server.node()], "");
    archiver.await_log("the archive has a gap");
    archiver.await_log("stored a snapshot");
    put(&server, "k-after");
    archive.await_state(&server);
    assert!(archiver.metric("gap_time_seconds") > 0.0);

    let [first, second] = &archive.periods()[..] else { panic!("{}", archive.run("status")) };
    for point in [within.to_string(), date::format(first.to_ms.midpoint(second.from_ms))] {
        assert_contains(&run_failing(&mut show(&archive, point)), &["has a gap from"]);
    }
    assert_eq!(run(&mut show(&archive, before)).stdout.lines().count(), 1);
    assert_eq!(run(&mut show(&archive, "latest")).stdout.lines().count(), 3);
    assert_contains(&archive.run("verify"), &["gap", "intact"]);

    let changes = run(&mut archive.command("changes k --protocol native --since 1h"));
    assert_contains(&changes.stdout, &["create\tk-before", "create\tk-after"]);
    assert_contains(&changes.stderr, &["are not listed"]);
}

#[test]
fn an_attached_archiver_misses_nothing_when_the_log_is_recycled() {
    let Setup { archive, server, archiver } = Setup::start(Archive::in_folder());
    for _ in 0..3 {
        put(&server, "key");
        recycle_log(&server);
    }

    archive.await_state(&server);
    assert_eq!(archive.periods().len(), 1, "{}", archiver.log());
}

#[test]
fn the_archive_has_dropped_keys_and_continues_after_the_drop() {
    let Setup { archive, mut server, archiver } = Setup::start(Archive::in_folder());
    write_values(&mut server.client(), 20, lost_keys::VALUE_BYTES);
    lost_keys::save_state(&server);
    let before = archive.await_state(&server);

    lost_keys::restart_with_damage(&mut server, &[10]);
    server.await_ready();
    lost_keys::drop_lost(&server, "");
    archiver.await_log("drops lost keys");
    archive.await_state(&server);

    let key_count = |point: &str| {
        let mut command = archive.command(&format!("show --protocol native --at {point}"));
        testkit::run_ok(command.arg("")).lines().count()
    };
    assert_eq!([key_count(&before.to_string()), key_count("latest")], [20, 19]);
    assert_contains(&archive.run("verify"), &["gap", "intact"]);
}

#[test]
fn the_archiver_exits_if_its_archive_is_removed() {
    let Setup { archive, server, mut archiver } = Setup::start(Archive::in_folder());
    fs::rename(&archive.location, archive.dir.join("moved")).unwrap();

    wait_until("the archiver exits", || {
        put(&server, "key");
        archiver.process.exit_status().is_some()
    });
    assert_contains(&archiver.log(), &["archive.json was removed"]);
    assert_contains(&archive.error("follow"), &["has objects, but no archive.json"]);
}

#[test]
fn a_time_outside_the_archive_is_refused() {
    let Setup { archive, mut server, archiver } = Setup::start(Archive::in_folder());
    let early = run_failing(&mut show(&archive, "2020-01-01T00:00:00Z"));
    assert_contains(&early, &["does not reach back"]);

    server.kill();
    wait_until("the archive ages", || archiver.metric("age_seconds") > 2.0);
    let late = run_failing(&mut show(&archive, "1ms"));
    assert_contains(&late, &["may lack writes", "`latest`"]);

    server.start();
    wait_until("the archive is current", || archiver.metric("age_seconds") < 1.0);
}

fn check_retention(archive: &Archive) {
    const RETENTION_MS: u64 = 1500;
    let mut server = new_server(&archive.dir.join("node"));
    server.start();
    let mut client = server.client();
    client.put(b"key", b"").unwrap();

    let archiver = archive.follow(&[server.node()], "--retention 1500ms --snapshot-interval 400ms");
    archive.await_state(&server);
    let first_ms = wait_for("a period", || archive.periods().pop()).from_ms;

    wait_until("the first snapshots are gone", || {
        client.put(b"key", b"").unwrap();
        archive.periods().first().is_some_and(|period| period.from_ms > first_ms + RETENTION_MS)
    });
    archiver.stop();

    let period = archive.periods().remove(0);
    assert!(period.from_ms + RETENTION_MS <= period.to_ms, "{period:?}");
    assert_contains(&archive.run("verify"), &["intact"]);
    assert_eq!(run(&mut show(archive, date::format(period.from_ms))).stdout, "key\t\n");
}

#[test]
fn the_retention_keeps_what_its_period_needs() {
    let archive = Archive::in_folder();
    check_retention(&archive);

    let number =
        |folder| archive.objects(folder)[0].file_name().unwrap().to_str().unwrap()[..12].to_owned();
    assert!(*number("log") > *"000000000001" && *number("parts") > *"000000000001");
}

#[test]
#[ignore = "needs SeaweedFS"]
fn the_retention_works_in_a_bucket() {
    let server = S3Server::start(&[]);
    check_retention(&Archive::in_bucket(&server));
}

/// Writes values that cannot be compressed, until the archiver logs `error`.
fn fill(setup: &Setup, error: &str) {
    let mut client = setup.server.client();
    let mut rng = Rng::new(1);
    wait_until("the store is full", || {
        let value = Vec::from_iter((0..8 << 10).flat_map(|_| rng.next_u64().to_le_bytes()));
        client.put(b"key", &value).unwrap();
        std::thread::sleep(Duration::from_millis(20));
        setup.archiver.log().contains(error)
    });

    wait_until("the archive ages", || setup.archiver.metric("age_seconds") > 3.0);
    assert!(setup.archiver.metric("errors_total") > 0.0);
    assert_contains(&setup.archive.run("verify"), &["intact"]);
}

#[test]
#[ignore = "needs root and loop devices"]
fn the_archiver_waits_while_its_folder_is_full() {
    let dir = temp_dir();
    let disk = SmallDisk::new(&dir.join("disk"), 16);
    let location = dir.join("disk/archive").display().to_string();
    let setup = Setup::start(Archive { location, ..Archive::in_folder() });

    disk.fill();
    fill(&setup, "No space left on device");
    disk.free();
    setup.archive.await_state(&setup.server);
    assert_eq!(setup.archive.periods().len(), 1);
}

#[test]
#[ignore = "needs SeaweedFS"]
fn a_full_bucket_and_wrong_settings_give_clear_errors() {
    let server = S3Server::start(&["-master.volumeSizeLimitMB=1", "-volume.max=3"]);
    let setup = Setup::start(Archive::in_bucket(&server));
    let archive = &setup.archive;

    for (variable, value, error) in [
        ("AWS_SECRET_ACCESS_KEY", "wrong", "SignatureDoesNotMatch"),
        ("AWS_ACCESS_KEY_ID", "", "needs AWS_ACCESS_KEY_ID"),
        ("AWS_CA_BUNDLE", "/dev/null", "AWS_CA_BUNDLE"),
    ] {
        let message = run_failing(archive.command("status").env(variable, value));
        assert_contains(&message, &[error]);
        assert!(!message.contains("X-Amz"), "{message}");
    }
    let absent = Archive { location: "s3://absent".into(), ..Archive::in_bucket(&server) };
    assert_contains(&absent.error("status"), &["NoSuchBucket"]);

    fill(&setup, "whether the bucket is full");
    setup.archiver.process.signal(Signal::KILL);

    assert!(server.curl(&["--request", "DELETE"], "backups/a%20prefix/log/000000000002"));
    assert_contains(&archive.error("verify"), &["log/000000000002 is missing"]);
}

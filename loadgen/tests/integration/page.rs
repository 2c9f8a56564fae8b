//! Tests the commands that write the page with the answer. Its contents have unit tests.

use std::fs;
use std::path::Path;
use std::process::Command;

use testkit::assert_contains;

use crate::{LOADGEN, assert_output, json, loadgen_in, stderr_of};

const COMPARE: &str = "compare --a null --b null --pairs 1 --secs 1 --warmup 0 --keys 10 --conns 2";

fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[test]
fn a_comparison_without_a_folder_leaves_only_its_page() {
    let [work, temp, cache] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let output = Command::new(LOADGEN)
        .args(format!("{COMPARE} --rate 50 --first-port 26400 --json").split(' '))
        .current_dir(&work)
        .envs([("TMPDIR", temp.path()), ("XDG_CACHE_HOME", cache.path())])
        .output()
        .unwrap();

    let page = cache.path().join("loadgen/comparison.html");
    assert!(stderr_of(&output).contains(&*page.to_string_lossy()), "{output:?}");
    assert!(json(&output)["figures"].is_array());
    assert_contains(&fs::read_to_string(page).unwrap(), &["At 50 operations per second"]);
    assert_eq!([file_names(work.path()), file_names(temp.path())].concat(), [""; 0]);
}

#[test]
fn a_report_makes_the_same_page_again() {
    let dir = tempfile::tempdir().unwrap();
    let run = |args: &str| loadgen_in(dir.path(), args);
    let page = dir.path().join("out/index.html");

    let output = run(&format!("{COMPARE} --first-port 26410 --results out"));
    assert_output(&output, 0, &["out/index.html"]);
    let html = fs::read_to_string(&page).unwrap();

    fs::write(&page, "edited").unwrap();
    assert_output(&run("report --check out"), 1, &["index.html"]);
    fs::remove_file(&page).unwrap();
    assert_output(&run("report --check out"), 0, &[]);
    assert_output(&run("report out"), 0, &["out/index.html"]);
    assert_eq!(fs::read_to_string(&page).unwrap(), html);
}

#[test]
fn a_full_comparison_refuses_what_it_cannot_measure() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, message) in [
        ("--full --workload fanout", "accepts --rate"),
        ("--full --workload rolling", "no fault of its own"),
        ("--full --rate=-1", "--rate -1"),
        ("--full fast", "such as p99<=5ms"),
        ("--full --fault kill --fault-at 1", "cannot be used with"),
    ] {
        let output = loadgen_in(dir.path(), &format!("compare --a null --b null {flags}"));
        assert_output(&output, 2, &[message]);
    }
}

#[test]
#[ignore = "slow: measures two ladders and four faults"]
fn a_full_comparison_measures_all_parts_of_the_page() {
    let dir = tempfile::tempdir().unwrap();
    let args = "compare --a quorate-native --b quorate-zk --full p99<=2s --pairs 1 --secs 1 \
        --warmup 0 --keys 10 --conns 3 --depth 2 --pause-secs 0.5 --storage memory \
        --first-port 26420 --results out";
    let output = loadgen_in(dir.path(), args);
    assert_output(&output, 0, &["Within p99 ≤ 2 s", "out/index.html"]);

    let html = fs::read_to_string(dir.path().join("out/index.html")).unwrap();
    assert_contains(&html, &["CPU time per operation", "leader is killed", "leader freezes"]);
    assert!(!html.contains("unequal loads"), "{html}");
}

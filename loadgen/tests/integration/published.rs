//! Checks that the committed tables match their raw files, and that no result file contains local
//! paths.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{LOADGEN, NullServer, run_command, stderr_of};

#[test]
fn committed_tables_match_the_raw_files() {
    let results_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../results");
    let output = Command::new(LOADGEN)
        .args(["report", "--claims", "--check"])
        .arg(&results_dir)
        .output()
        .expect("loadgen runs");
    assert!(output.status.success(), "{}", stderr_of(&output));
}

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(dir).expect("a folder").flatten() {
        let path = entry.path();
        if path.is_dir() { paths.extend(list_files(&path)) } else { paths.push(path) }
    }
    paths
}

#[test]
fn results_contain_no_local_paths() {
    let results_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../results");
    for path in list_files(&results_dir) {
        let bytes = std::fs::read(&path).expect("it is there");
        let text = String::from_utf8_lossy(&bytes);
        for local_prefix in ["/home/", "/root/", "/tmp/", "/work/", "/Users/", "/usr/local/"] {
            if let Some(offset) = text.find(local_prefix) {
                panic!("{} contains {:?}", path.display(), text.get(offset..offset + 60));
            }
        }
    }
}

#[test]
fn a_user_command_is_stored_without_its_local_paths() {
    let null_server = NullServer::start("zk");
    let scratch_dir = tempfile::tempdir().expect("scratch");
    let work_dir = scratch_dir.path().canonicalize().expect("there");
    let results_dir = scratch_dir.path().join("results");
    std::fs::write(work_dir.join("marker"), "").expect("a file");
    let fault_cmd = format!("test -e {}/marker", work_dir.display());
    let mut command = run_command("zk", &null_server.address, "--secs 1 --keys 10 --fault-at 0.1");
    command.current_dir(&work_dir).args(["--fault-cmd", &fault_cmd, "--results"]).arg(&results_dir);
    let output = command.output().expect("loadgen runs");
    assert!(output.status.code().is_some_and(|code| code != 2), "{}", stderr_of(&output));
    let stored_result = std::fs::read_to_string(results_dir.join("result.json")).expect("a result");
    assert!(stored_result.contains("\"command\": \"test -e marker\""), "{stored_result}");
    assert!(list_files(&results_dir).iter().all(|path| {
        !String::from_utf8_lossy(&std::fs::read(path).expect("there"))
            .contains(&work_dir.display().to_string())
    }));
}

/// The filter through which the benchmark scripts pass stored commands, server output and
/// configurations replaces local paths with placeholders.
#[test]
fn scripts_redact_local_paths() {
    let common_script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/benches/common");
    let script = ". \"$0\"; scratch=$PWD/target/measure.x data=$scratch/data
        out=/elsewhere/o bin=/elsewhere/bin HOME=/home/me
        plain <<<\"$bin/quorate dev --data $data; cp $PWD/README.md $out/x $scratch/y; \
        ls $PWD /home/me/z\"";
    let output =
        Command::new("bash").args(["-c", script]).arg(common_script).output().expect("bash runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let expected = "BIN/quorate dev --data DATA; cp README.md OUT/x SCRATCH/y; ls . ~/z\n";
    assert_eq!(stdout, expected, "{}", stderr_of(&output));
}

//! Tests the output and exit statuses of the key-value CLI commands, on which scripts rely.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Output, Stdio};
use std::time::{Duration, Instant};

use testkit::{Cluster, quorate, wait_until};

/// Runs commands against the cluster that the file at this path describes.
struct Shell(PathBuf);

impl Shell {
    /// Starts `quorate` with the arguments in `line`, and writes `input` to its stdin. Any text
    /// after ` -- ` in `line` is passed as a script for `sh -c`.
    fn start(&self, line: &str, input: &str) -> Child {
        let (args, script) = line.split_once(" -- ").unwrap_or((line, ""));
        let mut command = quorate(&[]);
        command
            .args(args.split(' '))
            .arg("--cluster")
            .arg(&self.0)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if !script.is_empty() {
            command.args(["--", "sh", "-c", script]);
        }
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        child
    }

    /// Runs a command, and returns its stdout followed by its stderr, and its exit status.
    fn run(&self, line: &str, input: &str) -> (String, i32) {
        let Output { status, stdout, stderr } = self.start(line, input).wait_with_output().unwrap();
        let text = [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap()).concat();
        (text.trim_end().to_owned(), status.code().unwrap())
    }

    fn check(&self, line: &str, input: &str, text: &str, status: i32) {
        assert_eq!(self.run(line, input), (text.to_owned(), status), "{line}");
    }
}

#[test]
fn key_commands_work_from_a_shell() {
    let cluster = Cluster::start();
    let shell = Shell(cluster.file());
    shell.check("put a one", "", "", 0);
    shell.check("put dir/b", "from standard input", "", 0);
    shell.check("get a", "", "one", 0);
    shell.check("get missing", "", "", 3);
    shell.check("ls dir/ --values", "", "dir/b\tfrom standard input", 0);

    let watch = shell.start("watch dir/ --prefix --rev 2 --count 3", "");
    shell.check("put dir/c 2", "", "", 0);
    shell.check("del dir/c", "", "", 0);
    shell.check("del dir/c", "", "", 3);
    let events = String::from_utf8(watch.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(events, "put\tdir/b\tfrom standard input\nput\tdir/c\t2\ndel\tdir/c\n");

    let swap_txn = r#"{
        "if": [{"key": "a", "value": "one"}],
        "then": [{"put": "a", "value": "two"}],
        "else": [{"get": "a"}]
    }"#;
    assert_eq!(shell.run("txn", swap_txn).1, 0);
    let (output, status) = shell.run("txn", swap_txn);
    assert!(status == 3 && output.contains(r#""value":"two""#), "{output}");

    let (lease, _) = shell.run("lease grant 60", "");
    shell.check(&format!("put leased x --lease {lease}"), "", "", 0);
    assert!(shell.run(&format!("lease show {lease}"), "").0.ends_with("\nleased"));
    shell.check(&format!("lease revoke {lease}"), "", "", 0);
    shell.check("get leased", "", "", 3);
}

#[test]
fn a_lock_has_one_holder() {
    let cluster = Cluster::start();
    let shell = Shell(cluster.file());
    let marker = cluster.dir.join("marks");
    // The script creates a marker file while it holds the lock, and exits with 7 only if no other
    // holder's marker exists.
    let script =
        format!("test ! -e {0} && touch {0} && sleep 0.3 && rm {0} && exit 7", marker.display());
    let children: Vec<Child> =
        (0..4).map(|_| shell.start(&format!("lock job -- {script}"), "")).collect();
    for child in children {
        assert_eq!(child.wait_with_output().unwrap().status.code(), Some(7));
    }

    // If a holder dies, its lock is released when the TTL expires.
    let mut holder =
        shell.start(&format!("lock job --ttl 3 -- touch {}; exec sleep 4", marker.display()), "");
    wait_until("the holder has the lock", || marker.exists());
    let killed_at = Instant::now();
    holder.kill().unwrap();
    holder.wait().unwrap();
    shell.check("lock job -- true", "", "", 0);
    assert!(killed_at.elapsed() > Duration::from_millis(1500), "after {:?}", killed_at.elapsed());
}

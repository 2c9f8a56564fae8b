//! Tests that no process of a command outlives the lock of `quorate lock`.

use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_client::{Kv, Range};
use testkit::freezing_proxy::FreezingProxy;
use testkit::{
    Process, Server, Signal, TempDir, assert_contains, program, quorate, run, signal, temp_dir,
    wait_for, wait_until,
};

/// A job whose processes resist in the usual ways. Each appends its id to `pids`, and ends by
/// itself after a while.
const STUBBORN_JOB: &str = r#"
    child='echo $$ >>pids; exec sleep 200'
    sh -c "$child" &
    sh -c "trap '' TERM; $child" &
    setsid sh -c "trap '' TERM; $child" &
    (setsid sh -c "$child" &)
    echo $PPID >parent
    trap 'touch terminated' TERM
    echo $$ >>pids
    for second in $(seq 200); do sleep 1 & wait $!; test -e finish && exit 7; done
"#;
const STUBBORN_PROCESS_COUNT: usize = 5;

/// The server must stop before its directory is removed.
struct Fixture {
    server: Server,
    dir: TempDir,
}

impl Fixture {
    fn start() -> Fixture {
        let dir = temp_dir();
        let mut server = Server::new(&dir.join("node"));
        server.start();
        Fixture { server, dir }
    }

    fn lock_through(&self, address: SocketAddr, ttl_s: u64, script: &str) -> Command {
        let mut command = quorate(&[
            "lock",
            "job",
            "--server",
            &address.to_string(),
            "--ttl",
            &ttl_s.to_string(),
        ]);
        command.args(["--", "sh", "-c", script]).current_dir(self.dir.path());
        command
    }

    fn lock(&self, ttl_s: u64, script: &str) -> Command {
        self.lock_through(self.server.address("native"), ttl_s, script)
    }

    /// Starts `quorate lock` in a process group of its own, and waits until all processes of
    /// `STUBBORN_JOB` run.
    fn start_job(&self, mut command: Command) -> Process {
        let holder = Process::spawn_logged(command.process_group(0), &self.dir.join("output"));
        wait_until("the job runs", || self.read("pids").lines().count() == STUBBORN_PROCESS_COUNT);
        holder
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.dir.join(file)).unwrap_or_default()
    }

    fn keys(&self) -> Vec<Kv> {
        let range = Range { key: b"job/".to_vec(), end: b"job0".to_vec(), ..Range::default() };
        self.server.client().range(range).unwrap().kvs
    }

    /// The processes of the job that still run.
    fn survivors(&self) -> Vec<i32> {
        let runs_here = |pid: &i32| {
            std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == *self.dir)
        };
        self.read("pids").lines().map(|line| line.parse().unwrap()).filter(runs_here).collect()
    }

    /// Checks that the job has ended by the time the next holder gets the lock.
    fn assert_next_holder_is_alone(&self) {
        let _lock = self.server.client().lock(b"job", Duration::from_secs(60)).unwrap();
        assert_eq!(self.survivors(), [0; 0]);
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.survivors().into_iter().for_each(|pid| signal(pid, Signal::KILL));
    }
}

#[test]
fn a_lost_lock_stops_all_processes() {
    let fixture = Fixture::start();
    let proxy = FreezingProxy::start(fixture.server.address("native"));
    let mut holder = fixture.start_job(fixture.lock_through(proxy.address, 8, STUBBORN_JOB));

    proxy.freeze();
    fixture.assert_next_holder_is_alone();
    assert!(fixture.dir.join("terminated").exists(), "SIGTERM comes first");
    assert_eq!(holder.await_exit().code(), Some(4));
    assert_contains(&fixture.read("output"), &["the lock job is lost", "the command was stopped"]);
}

#[test]
fn a_revoked_lock_stops_all_processes() {
    let fixture = Fixture::start();
    let mut holder = fixture.start_job(fixture.lock(3600, STUBBORN_JOB));

    fixture.server.client().revoke(fixture.keys()[0].lease).unwrap();
    assert_eq!(holder.await_exit().code(), Some(4));
    assert_eq!(fixture.survivors(), [0; 0]);
}

#[test]
fn the_job_stops_if_its_holder_is_killed_or_paused() {
    let kill_group = |holder: &Process| {
        let group = rustix::process::Pid::from_raw(holder.pid()).unwrap();
        rustix::process::kill_process_group(group, Signal::KILL).unwrap();
    };
    let faults: [fn(&Process); 3] =
        [|holder| holder.signal(Signal::KILL), |holder| holder.signal(Signal::STOP), kill_group];
    std::thread::scope(|threads| {
        for fault in faults {
            threads.spawn(move || {
                let fixture = Fixture::start();
                let holder = fixture.start_job(fixture.lock(8, STUBBORN_JOB));
                fault(&holder);
                fixture.assert_next_holder_is_alone();
            });
        }
    });
}

#[test]
fn the_job_stops_if_its_supervisor_is_killed() {
    let fixture = Fixture::start();
    let mut holder = fixture.start_job(fixture.lock(3600, STUBBORN_JOB));

    signal(fixture.read("parent").trim().parse().unwrap(), Signal::KILL);
    assert_eq!(holder.await_exit().code(), Some(1));
    fixture.assert_next_holder_is_alone();
}

#[test]
fn processes_that_the_command_leaves_behind_are_stopped() {
    let fixture = Fixture::start();
    let mut holder = fixture.start_job(fixture.lock(10, STUBBORN_JOB));

    std::fs::write(fixture.dir.join("finish"), "").unwrap();
    fixture.assert_next_holder_is_alone();
    assert_eq!(holder.await_exit().code(), Some(7));
}

#[test]
fn signals_and_exit_statuses_pass_through() {
    let fixture = Fixture::start();
    let status_of = |script| run(&mut fixture.lock(3600, script)).status;
    assert_eq!(status_of("exit 9").code(), Some(9));
    assert_eq!(status_of("kill -KILL $$").code(), Some(128 + 9));
    assert_eq!(
        status_of("test $QUORATE_LOCK_REVISION -gt 1 && test -n \"$QUORATE_LOCK_KEY\"").code(),
        Some(0)
    );
    for (program, status) in [("/no/such/program", 127), ("/dev/null", 126)] {
        let server = fixture.server.address("native").to_string();
        let output = run(&mut quorate(&["lock", "job", "--server", &server, "--", program]));
        assert_eq!(output.status.code(), Some(status));
        assert_contains(&output.stderr, &[program]);
    }

    let script = "trap 'exit 5' USR1; echo $$ >pids; for n in $(seq 2000); do sleep 0.1; done";
    let mut holder = Process::spawn(&mut fixture.lock(3600, script));
    wait_until("the job runs", || !fixture.survivors().is_empty());

    // A waiter that is interrupted leaves the queue at once.
    let mut waiter = Process::spawn(&mut fixture.lock(3600, "true"));
    wait_until("the waiter has queued up", || fixture.keys().len() == 2);
    waiter.signal(Signal::TERM);
    assert_eq!(waiter.await_exit().code(), Some(128 + 15));
    wait_until("the waiter has left", || fixture.keys().len() == 1);

    // SIGHUP would not do, because it is ignored if the tests run under nohup.
    holder.signal(Signal::USR1);
    assert_eq!(holder.await_exit().code(), Some(5));
}

#[test]
#[ignore = "needs script from util-linux"]
fn the_command_can_use_the_terminal() {
    let fixture = Fixture::start();
    let job = r#"read line; echo "$line" >typed; echo $$ >pids; exec sleep 200"#;
    // A shell makes its background jobs ignore SIGINT, and the tests may be such a job.
    let line = format!(
        "exec env --default-signal=INT {} lock job --server {} -- sh -c '{job}'",
        program().display(),
        fixture.server.address("native")
    );
    let mut command = Command::new("script");
    command.args(["-qec", &line, "/dev/null"]).current_dir(fixture.dir.path());
    let mut terminal =
        Process(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    let mut keyboard = terminal.0.stdin.take().unwrap();

    keyboard.write_all(b"hello\n").unwrap();
    wait_for("the job", || fixture.survivors().pop());
    assert_eq!(fixture.read("typed"), "hello\n");

    keyboard.write_all(b"\x03").unwrap(); // Ctrl-C
    let status = terminal.await_exit();
    assert!(status.code() == Some(130) || status.signal() == Some(2), "{status}");
    assert_eq!(fixture.keys(), []);
}

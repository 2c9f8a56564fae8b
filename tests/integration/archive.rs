//! Tests of `quorate archive`. Those with a real S3 server run in `scripts/test-system archive`.

mod failures;
mod model;
mod prefixes;
mod restore;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_observe::date;
use testkit::s3::S3Server;
use testkit::{
    Node, Process, Server, Signal, TempDir, free_port, http, path_str, quorate, run, run_failing,
    run_ok, temp_dir, wait_for, wait_until,
};

/// An archive, and how the commands reach it.
struct Archive {
    location: String,
    key_file: Option<PathBuf>,
    environment: Vec<(&'static str, String)>,
    dir: TempDir,
}

impl Archive {
    fn in_folder() -> Archive {
        let dir = temp_dir();
        let location = path_str(&dir.join("archive")).into();
        Archive { location, key_file: None, environment: Vec::new(), dir }
    }

    fn in_bucket(server: &S3Server) -> Archive {
        let location = "s3://backups/a prefix".into();
        Archive { location, environment: server.environment(), ..Archive::in_folder() }
    }

    fn encrypted(self) -> Archive {
        let key_file = self.dir.join("key");
        std::fs::write(&key_file, "0123456789abcdef".repeat(4)).unwrap();
        Archive { key_file: Some(key_file), ..self }
    }

    fn path(&self, name: &str) -> PathBuf {
        Path::new(&self.location).join(name)
    }

    /// The objects in a subfolder, oldest first.
    fn objects(&self, folder: &str) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.path(folder)).into_iter().flatten();
        let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
        paths.retain(|path| path.extension().is_none());
        paths.sort();
        paths
    }

    /// The arguments of `quorate archive`. `line` has the subcommand, and what follows the archive.
    fn args<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        let mut words = line.split_whitespace();
        let mut args = vec!["archive", words.next().unwrap(), &self.location];
        args.extend(self.key_file.iter().flat_map(|file| ["--key-file", path_str(file)]));
        args.extend(words);
        args
    }

    fn command(&self, line: &str) -> Command {
        let mut command = quorate(&self.args(line));
        command.envs(self.environment.clone());
        command
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        run_ok(&mut self.command(line))
    }

    #[track_caller]
    fn error(&self, line: &str) -> String {
        run_failing(&mut self.command(line))
    }

    fn follow(&self, nodes: &[Node], flags: &str) -> Archiver {
        let admin = Vec::from_iter(nodes.iter().map(Node::admin_address)).join(",");
        let metrics = free_port();
        let line =
            format!("follow --admin {admin} --metrics {metrics} --sync-interval 50ms {flags}");

        let log = self.dir.join(format!("archiver-{}.log", metrics.port()));
        Archiver { process: Process::spawn_logged(&mut self.command(&line), &log), metrics, log }
    }

    /// Waits until the archive can restore the node's current state, and returns its batch.
    fn await_state(&self, node: &Node) -> u64 {
        let applied = wait_for("a status", || node.status()["applied"].as_u64());
        wait_until(&format!("the archive reaches batch {applied}"), || {
            self.periods().last().is_some_and(|period| period.last_batch >= applied)
        });
        applied
    }

    /// Parses the output of `status`. It is empty if that command fails.
    fn periods(&self) -> Vec<Period> {
        let parse = |line: &str| {
            let words = Vec::from_iter(line.split([' ', ')']).filter(|word| !word.is_empty()));
            let ["from", from, _, _, "to", to, _, last_batch, ..] = words[..] else { return None };
            let (from_ms, to_ms) = (date::parse(from)?, date::parse(to)?);
            Some(Period { from_ms, to_ms, last_batch: last_batch.parse().ok()? })
        };
        run(&mut self.command("status")).stdout.lines().filter_map(parse).collect()
    }

    /// Restores a server's data directory.
    fn restore(&self, server: &Server, flags: &str) -> String {
        let line = format!("restore {flags}");
        run_ok(server.command(&self.args(&line)).envs(self.environment.clone()))
    }
}

#[derive(Debug)]
struct Period {
    from_ms: u64,
    to_ms: u64,
    last_batch: u64,
}

struct Archiver {
    process: Process,
    metrics: SocketAddr,
    log: PathBuf,
}

impl Archiver {
    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    #[track_caller]
    fn await_log(&self, text: &str) {
        wait_until(&format!("the archiver logs {text:?}"), || self.log().contains(text));
    }

    fn metric(&self, name: &str) -> f64 {
        let page =
            wait_for("the metrics", || http::request(self.metrics, None, "GET /metrics", "", b""));
        let prefix = format!("quorate_archive_{name} ");
        page.text().lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).unwrap()
    }

    fn stop(mut self) {
        self.process.signal(Signal::TERM);
        assert!(self.process.await_exit().success(), "{}", self.log());
    }
}

/// Configures a single node with all protocols.
fn new_server(data: &Path) -> Server {
    let mut server = Server::new(data);
    server.listen("etcd").listen("zk").listen("consul").set("disk", "200M");
    server
}

/// A running node, and an archive that has its first snapshot.
struct Setup {
    archiver: Archiver,
    server: Server,
    archive: Archive,
}

impl Setup {
    fn start(archive: Archive) -> Setup {
        let mut server = new_server(&archive.dir.join("node"));
        server.start();

        let archiver = archive.follow(&[server.node()], "");
        archive.await_state(&server);
        Setup { archiver, server, archive }
    }
}

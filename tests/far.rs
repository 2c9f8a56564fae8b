//! Nodes that are far from each other: a round trip of 10 ms, a gigabyte of state, and a high load.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Config, Op, Pipe, Put};
use support::cluster::{Node, QUORATE, ask};
use support::links::long_way;
use support::ports::free_port;
use support::{setting, within};

const PATIENCE: Duration = Duration::from_secs(300);
const VALUE: usize = 1000;
const WRITERS: u64 = 8;

struct Server {
    child: Child,
    dir: PathBuf,
    args: Vec<String>,
    node: Node,
}

impl Server {
    /// `peer`: its own peer port. `members`: all members, at the addresses where others reach them.
    fn new(root: &Path, id: u64, peer: SocketAddr, members: &str) -> Server {
        let dir = root.join(format!("node-{id}"));
        let (native, admin) = (free_port(), free_port());
        let flags = [
            ("node", id.to_string()),
            ("data", dir.display().to_string()),
            ("members", members.into()),
            ("cluster", "0123456789abcdef0123456789abcdef".into()),
            ("peer", peer.to_string()),
            ("native", native.to_string()),
            ("admin", admin.to_string()),
            ("zk", "off".into()),
            ("cores", "1".into()),
        ];
        let args: Vec<String> =
            flags.into_iter().flat_map(|(flag, value)| [format!("--{flag}"), value]).collect();
        format(&args, false);
        let child = serve(&args, &dir);
        let node = Node { id, pid: child.id() as i32, native: native.to_string(), admin, zk: None };
        Server { child, dir, args, node }
    }

    /// Restarts it on an empty disk. Returns the new disk's incarnation.
    fn replace_disk(&mut self) -> String {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        std::fs::remove_dir_all(&self.dir).unwrap();
        let said = format(&self.args, true);
        self.child = serve(&self.args, &self.dir);
        let name = said.split("this is its incarnation ").nth(1).expect("its name");
        name.lines().next().unwrap().to_owned()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn format(args: &[String], joins: bool) -> String {
    let mut command = Command::new(QUORATE);
    command.arg("format").args(joins.then_some("--join")).args(args);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn serve(args: &[String], dir: &Path) -> Child {
    let log = std::fs::File::options().create(true).append(true).open(dir.with_extension("log")).unwrap();
    Command::new(QUORATE).arg("serve").args(args).stdout(Stdio::null()).stderr(log).spawn().unwrap()
}

/// When each write was due, since the load began, and its latency in microseconds.
type Took = Vec<(Duration, u64)>;

/// Writes values of 100 bytes at a steady rate, regardless of their latency.
fn load(servers: Vec<String>, keys: u64, rate: u64, over: &AtomicBool, all: &Mutex<Took>) {
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let servers = servers.clone();
            scope.spawn(move || {
                let mut pipe = Pipe::connect(Config::new(servers)).unwrap();
                let (mut sent, mut took) = (0, Took::new());
                while !over.load(Ordering::Relaxed) {
                    let due = begun.elapsed().as_millis() as u64 * rate / 1000 / WRITERS;
                    let mut tickets = Vec::new();
                    while sent < due && tickets.len() < 1024 {
                        let key = (sent * WRITERS + writer) * 7_919 % keys;
                        let put =
                            Put { key: key.to_be_bytes().to_vec(), value: vec![1; 100], ..Put::default() };
                        tickets.push((sent, pipe.start_write(&[Op::Put(put)]).unwrap()));
                        sent += 1;
                    }
                    for (nth, ticket) in tickets {
                        pipe.finish(ticket).expect("a majority is there");
                        let meant = Duration::from_micros(nth * 1_000_000 * WRITERS / rate);
                        took.push((meant, begun.elapsed().saturating_sub(meant).as_micros() as u64));
                    }
                    std::thread::sleep(Duration::from_millis(1));
                }
                all.lock().unwrap().extend(took);
            });
        }
    });
}

fn fill(servers: Vec<String>, keys: u64) {
    let mut pipe = Pipe::connect(Config::new(servers)).unwrap();
    let mut under_way = std::collections::VecDeque::new();
    for first in (0..keys).step_by(200) {
        let put = |key: u64| Put { key: key.to_be_bytes().to_vec(), value: vec![7; VALUE], ..Put::default() };
        let ops: Vec<Op> = (first..keys.min(first + 200)).map(|key| Op::Put(put(key))).collect();
        under_way.push_back(pipe.start_write(&ops).unwrap());
        if under_way.len() >= 32 {
            pipe.finish(under_way.pop_front().unwrap()).unwrap();
        }
    }
    under_way.into_iter().for_each(|ticket| drop(pipe.finish(ticket).unwrap()));
}

fn p99(all: &Took, span: std::ops::Range<Duration>) -> u64 {
    let mut here: Vec<u64> = all.iter().filter(|(at, _)| span.contains(at)).map(|(_, took)| *took).collect();
    here.sort_unstable();
    here[here.len() * 99 / 100]
}

/// Goal: the node is a voter again within 3 minutes, while the others take 30,000 writes a second and their p99 at most doubles.
#[test]
#[ignore = "takes minutes, and some gigabytes of disk"]
fn a_disk_is_replaced_far_away_under_load() {
    let (rate, megabytes) = (setting("QUORATE_RATE", 30_000), setting("QUORATE_MEGABYTES", 1024));
    let delay = Duration::from_millis(setting("QUORATE_ROUND_TRIP_MS", 10)) / 2;
    let root = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
    let peers: Vec<SocketAddr> = (0..3).map(|_| free_port()).collect();
    let far: Vec<SocketAddr> = peers.iter().map(|peer| long_way(*peer, delay)).collect();
    let members: Vec<String> = far.iter().zip(1..).map(|(at, id)| format!("{id}={at}")).collect();
    let members = members.join(",");
    let mut servers: Vec<Server> =
        peers.iter().zip(1..).map(|(peer, id)| Server::new(root.path(), id, *peer, &members)).collect();
    let leader = |servers: &[Server]| {
        let leads = |server: &&Server| {
            server.node.status().is_some_and(|s| s["leader"].as_u64() == Some(server.node.id))
        };
        servers.iter().find(leads).map(|server| server.node.id as usize - 1)
    };
    let first = within(PATIENCE, || leader(&servers)).expect("a leader");
    within(PATIENCE, || servers.iter().all(|server| server.node.is_ready()).then_some(()))
        .expect("all ready");
    let keys = megabytes * (1 << 20) / VALUE as u64;
    let begun = Instant::now();
    fill(vec![servers[first].node.native.clone()], keys);
    println!("{keys} keys of {VALUE} bytes in {:?}", begun.elapsed());

    let lost = (first + 1) % 3;
    let others: Vec<String> =
        servers.iter().filter(|s| s.node.id as usize != lost + 1).map(|s| s.node.native.clone()).collect();
    let (over, all) = (AtomicBool::new(false), Mutex::new(Took::new()));
    let (quiet, replaced) = std::thread::scope(|scope| {
        scope.spawn(|| load(others, keys, rate, &over, &all));
        let quiet = Duration::from_secs(setting("QUORATE_SECONDS", 20));
        std::thread::sleep(quiet);
        let begun = Instant::now();
        let name = servers[lost].replace_disk();
        let again = within(PATIENCE, || {
            let admin = servers[leader(&servers)?].node.admin;
            let (id, address) = (lost + 1, far[lost]);
            ask(admin, "POST", &format!("/member/{id}?address={address}&incarnation={name}"));
            let status = servers[leader(&servers)?].node.status()?;
            let member =
                status["members"].as_array()?.iter().find(|m| m["id"].as_u64() == Some(id as u64))?;
            (member["role"] == "voter" && member["incarnation"] == name.as_str()).then(|| begun.elapsed())
        });
        over.store(true, Ordering::Relaxed);
        (quiet, again)
    });
    let all = all.into_inner().unwrap();
    let end = replaced.map_or(quiet + PATIENCE, |took| quiet + took);
    // The first quarter is not counted: it is disturbed by the start of the load.
    let before = p99(&all, quiet / 4..quiet);
    let meanwhile = p99(&all, quiet..end);
    println!(
        "round trips of {:?}, {rate} writes/s, {megabytes} MiB: a voter again after {replaced:?}; p99 {before} us before, \
         {meanwhile} us meanwhile; {} writes",
        delay * 2,
        all.len()
    );
    assert!(replaced.is_some_and(|took| took < Duration::from_secs(180)), "{replaced:?}");
    assert!(meanwhile <= 2 * before, "clients of the others wait more than twice as long");
}

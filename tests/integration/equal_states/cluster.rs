//! Three `quorate serve` processes on data directories that the test creates.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use quorate_base::Rng;
use quorate_calls::native::NativeClient;
use quorate_calls::{Dictionary, RandomClient};
use quorate_wire::response::take_response;
use serde_json::json;
use tempfile::TempDir;

use crate::support::cluster::{QUORATE, get};
use crate::support::digests::{admin_json, assert_equal_digests, assert_equal_states, trailer};
use crate::support::ports::free_port;
use crate::support::zk_client::ZkClient;
use crate::support::{env_or, poll_until};

const TIMEOUT: Duration = Duration::from_secs(60);

pub const ALL_NODES: [usize; 3] = [1, 2, 3];

pub fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub fn assert_success(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

struct Member {
    peer: SocketAddr,
    admin: SocketAddr,
    native: SocketAddr,
    zk: SocketAddr,
    consul: SocketAddr,
    process: Option<Child>,
}

pub struct TestCluster {
    /// Describes how the state was created, for failure messages.
    name: String,
    dir: TempDir,
    /// The cluster id. If `None`, the id and the members are read from the data directory.
    pub cluster_id: Option<String>,
    members: [Member; 3],
    rng: Rng,
}

impl TestCluster {
    pub fn new(name: &str) -> TestCluster {
        let dir = TempDir::with_prefix_in("members-", env!("CARGO_TARGET_TMPDIR")).unwrap();
        fs::write(dir.path().join("secret"), "a shared secret of these three members").unwrap();
        let members = ALL_NODES.map(|_| {
            let [peer, admin, native, zk, consul] = [(); 5].map(|()| free_port());
            Member { peer, admin, native, zk, consul, process: None }
        });
        let cluster_id = Some(format!("{:032x}", members[0].peer.port()));
        TestCluster { name: name.into(), dir, cluster_id, members, rng: Rng::new(env_or("QUORATE_SEED", 1)) }
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn data_dir(&self, id: usize) -> PathBuf {
        self.file(&format!("node-{id}"))
    }

    pub fn admin(&self, id: usize) -> SocketAddr {
        self.members[id - 1].admin
    }

    /// Builds a `quorate` command with `args` and the flags of member `id`.
    pub fn command(&self, id: usize, args: &[&str]) -> Command {
        let Member { peer, admin, native, zk, consul, .. } = &self.members[id - 1];
        let members = ALL_NODES.map(|id| format!("{id}={}", self.members[id - 1].peer)).join(",");
        let flags = format!(
            "--node {id} --data node-{id} --peer-secret secret --disk 200M --cores 1 --pin no \
             --peer {peer} --admin {admin} --native {native} --zk {zk} --consul {consul} \
             --admin-viewers anybody --admin-operators anybody --admin-readers anybody"
        );
        let mut command = Command::new(QUORATE);
        command.current_dir(&self.dir).args(args).args(flags.split(' '));
        command.args(self.cluster_id.iter().flat_map(|cluster_id| ["--cluster", cluster_id, "--members", &members]));
        command
    }

    /// Creates each data directory by a separate run of the command, and starts the members.
    pub fn bootstrap(&mut self, args: &[&str]) {
        ALL_NODES.into_iter().for_each(|id| assert_success(&mut self.command(id, args)));
        // Compare the members' first snapshots before the start. If they differed, the members would never become ready, and the
        // test would only time out.
        if args != ["format"] {
            let files = ALL_NODES.into_iter().flat_map(|id| fs::read_dir(self.data_dir(id)).unwrap().flatten());
            let files = files.filter(|file| file.file_name().to_string_lossy().starts_with("snapshot-"));
            let snapshots: Vec<_> = files.map(|file| (file.path(), trailer(&file.path()).unwrap())).collect();
            assert_equal_digests(&snapshots, &self.name);
        }
        self.start(&ALL_NODES);
    }

    fn spawn(&mut self, id: usize) {
        let log = File::create(self.data_dir(id).with_extension("log")).unwrap();
        let process = self.command(id, &["serve"]).stdout(log.try_clone().unwrap()).stderr(log).spawn();
        self.members[id - 1].process = Some(process.unwrap());
    }

    pub fn start(&mut self, ids: &[usize]) {
        ids.iter().for_each(|id| self.spawn(*id));
        ids.iter().for_each(|id| self.await_ready(*id));
    }

    pub fn kill(&mut self, ids: &[usize]) {
        for mut process in ids.iter().filter_map(|id| self.members[id - 1].process.take()) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Adds a learner with an empty data directory. Node 1 must be a member.
    pub fn join(&mut self, id: usize) {
        self.cluster_id = admin_json(self.admin(1), "GET", "/status")["cluster"].as_str().map(String::from);
        assert_success(&mut self.command(id, &["format", "--join"]));
        self.spawn(id);
        self.change_members(&["add", &id.to_string(), &self.members[id - 1].peer.to_string()]);
        self.await_ready(id);
    }

    pub fn change_members(&mut self, args: &[&str]) {
        let mut command = Command::new(QUORATE);
        command.arg("member").args(args).args(["--admin", &ALL_NODES.map(|id| self.admin(id).to_string()).join(",")]);
        self.retry(&format!("member {args:?}"), || command.output().unwrap().status.success().then_some(()));
    }

    pub fn has_fetched_a_snapshot(&self, id: usize) -> bool {
        let is_counted = |line: &str| line.starts_with("quorate_state_transfers_total") && !line.ends_with(" 0");
        get(self.admin(id), "/metrics").lines().any(is_counted)
    }

    /// Repeats an attempt until it succeeds. Fails at once if a member has stopped on its own.
    fn retry<T>(&mut self, description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
        let result = poll_until(TIMEOUT, || {
            for id in ALL_NODES {
                if let Some(status) = self.members[id - 1].process.as_mut().and_then(|child| child.try_wait().unwrap())
                {
                    let log = fs::read_to_string(self.data_dir(id).with_extension("log")).unwrap();
                    let lines: Vec<&str> = log.lines().collect();
                    let tail = lines[lines.len().saturating_sub(4)..].join("\n");
                    panic!("after {}, node {id} has stopped ({status}):\n{tail}", self.name);
                }
            }
            attempt()
        });
        result.unwrap_or_else(|| panic!("after {}, {description} does not succeed", self.name))
    }

    fn await_ready(&mut self, id: usize) {
        let admin = self.admin(id);
        self.retry("/readyz", || get(admin, "/readyz").starts_with("HTTP/1.1 200 ").then_some(()));
    }

    /// Sends a request to a Consul port until it succeeds. Returns the body of the response.
    pub fn consul(&mut self, id: usize, request: &str, body: &[u8]) -> Vec<u8> {
        let (address, length) = (self.members[id - 1].consul, body.len());
        let head =
            format!("{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
        self.retry(request, || {
            let (mut stream, mut bytes) = (TcpStream::connect(address).ok()?, Vec::new());
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            stream.write_all(&[head.as_bytes(), body].concat()).and_then(|()| stream.read_to_end(&mut bytes)).ok()?;
            let response = take_response(&mut &bytes[..], 1 << 24).ok()??;
            (response.status == 200).then(|| response.body.into_owned())
        })
    }

    /// Changes the catalog, the tree and the keys through one member.
    pub fn write(&mut self, id: usize) {
        let name = format!("n{}", self.rng.next_u64());
        let service = json!({ "Node": name, "Address": "192.0.2.1", "Service": { "Service": "web" } });
        self.consul(id, "PUT /v1/catalog/register", service.to_string().as_bytes());
        self.consul(id, "PUT /v1/session/create", json!({ "Node": name, "NodeChecks": [] }).to_string().as_bytes());
        self.consul(id, &format!("PUT /v1/kv/{name}"), b"value");
        let Member { zk, native, .. } = self.members[id - 1];
        let mut rng = self.rng.fork();
        self.retry("a new znode", || ZkClient::connect(zk)?.create(&format!("/{name}"), "value"));
        self.retry("a series of native writes", || random_writes(native, &mut rng));
    }

    /// Asserts that all members have the same state. Returns the path of node 1's snapshot.
    pub fn compare_states(&self, step: &str) -> PathBuf {
        assert_equal_states(&ALL_NODES.map(|id| (self.admin(id), self.data_dir(id))), &format!("{}, {step}", self.name))
    }
}

fn random_writes(address: SocketAddr, rng: &mut Rng) -> Option<()> {
    const WRITES: u64 = 100;
    let mut dict = Dictionary::default();
    dict.texts.extend((0..20).map(|number| format!("key/{number:04}").into_bytes()));
    dict.numbers.extend(70..80);
    let mut client = NativeClient::default();
    let mut requests = client.connect(rng);
    for _ in 0..WRITES {
        let length = requests.len();
        while client.write_call(rng, &dict, &mut requests) != "Write" {
            requests.truncate(length);
        }
    }
    let (mut stream, mut buffer) = (TcpStream::connect(address).ok()?, [0; 4096]);
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(&requests).ok()?;
    while client.response_counts().accepted + client.response_counts().rejected < WRITES {
        let count = stream.read(&mut buffer).ok().filter(|count| *count > 0)?;
        client.receive(&buffer[..count], &mut Vec::new(), &mut Vec::new()).unwrap();
    }
    assert!(client.response_counts().accepted > 0, "the server refuses all random writes");
    Some(())
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.kill(&ALL_NODES);
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("the data and the logs are kept in {}", self.dir.path().display());
        }
    }
}

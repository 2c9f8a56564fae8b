//! Three `quorate serve` processes on data directories that the test creates.

use std::fs;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_base::Rng;
use quorate_calls::native::NativeClient;
use quorate_calls::{Dictionary, RandomClient};
use serde_json::json;
use testkit::digests::{assert_equal_digests, assert_equal_states, trailer};
use testkit::zk::ZkClient;
use testkit::{
    Node, Server, TIMEOUT, TempDir, env_or, http, quorate, run, run_ok, temp_dir, wait_for,
};

pub const ALL_NODES: [usize; 3] = [1, 2, 3];

pub struct TestCluster {
    /// Describes how the state was created, for failure messages.
    name: String,
    members: Vec<Server>,
    pub dir: TempDir,
    rng: Rng,
}

impl TestCluster {
    pub fn new(name: &str) -> TestCluster {
        let dir = temp_dir();
        fs::write(dir.join("secret"), "a shared secret of these three members").unwrap();
        let mut members = Server::cluster(dir.path(), 3);
        // A restored cluster must not have the id of its source.
        let cluster_id = format!("{:032x}", members[0].address("peer").port());
        for member in &mut members {
            member.listen("zk").listen("consul");
            member.set("cluster", &cluster_id).set("peer-secret", "secret").set("disk", "200M");
            member
                .set("admin-viewers", "anybody")
                .set("admin-operators", "anybody")
                .set("admin-readers", "anybody");
        }
        TestCluster { name: name.into(), members, dir, rng: Rng::new(env_or("QUORATE_SEED", 1)) }
    }

    pub fn member(&mut self, id: usize) -> &mut Server {
        &mut self.members[id - 1]
    }

    /// Creates each member's data directory by running `quorate` with `args` once per member, and
    /// then starts the members.
    pub fn bootstrap(&mut self, args: &[&str]) {
        for member in &self.members {
            run_ok(&mut member.command(args));
        }
        // If the command has created initial snapshots, compare them now. Members with different
        // snapshots would never become ready, and the test would fail with an unhelpful timeout.
        if args != ["format"] {
            let files = self
                .members
                .iter()
                .flat_map(|member| fs::read_dir(&member.data).unwrap().flatten());
            let files =
                files.filter(|file| file.file_name().to_string_lossy().starts_with("snapshot-"));
            let snapshots: Vec<_> =
                files.map(|file| (file.path(), trailer(&file.path()).unwrap())).collect();
            assert_equal_digests(&snapshots, &self.name);
        }
        self.start(&ALL_NODES);
    }

    pub fn start(&mut self, ids: &[usize]) {
        ids.iter().for_each(|id| self.member(*id).spawn());
        ids.iter().for_each(|id| self.member(*id).await_ready());
    }

    pub fn kill(&mut self, ids: &[usize]) {
        ids.iter().for_each(|id| self.member(*id).kill());
    }

    /// Formats the data directory of node `id`, starts the node, and adds it to the cluster as a
    /// learner. Node 1 must be a member.
    pub fn join(&mut self, id: usize) {
        let cluster_id = self.member(1).status()["cluster"].as_str().unwrap().to_owned();
        run_ok(&mut self.member(id).set("cluster", cluster_id).command(&["format", "--join"]));
        self.member(id).spawn();
        let peer = self.member(id).address("peer");
        self.change_members(&["add", &id.to_string(), &peer.to_string()]);
        self.member(id).await_ready();
    }

    pub fn change_members(&mut self, args: &[&str]) {
        let admin_addresses: Vec<String> =
            self.members.iter().map(|member| member.admin_address()).collect();
        let args = [&["member"], args, &["--admin", &admin_addresses.join(",")]].concat().join(" ");
        self.retry(&args, || {
            run(quorate(&[]).args(args.split(' '))).status.success().then_some(())
        });
    }

    pub fn has_fetched_a_snapshot(&mut self, id: usize) -> bool {
        let metrics = self.member(id).metrics();
        metrics
            .lines()
            .any(|line| line.starts_with("quorate_state_transfers_total") && !line.ends_with(" 0"))
    }

    /// Calls `attempt` until it returns `Some`. Panics immediately if a member has exited
    /// unexpectedly.
    fn retry<T>(&mut self, description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
        wait_for(&format!("{description} after {}", self.name), || {
            self.members.iter_mut().try_for_each(Server::check).expect(&self.name);
            attempt()
        })
    }

    /// Sends a request to a Consul port until it succeeds. Returns the body of the response.
    pub fn consul(&mut self, id: usize, call: &str, body: &[u8]) -> Vec<u8> {
        let address = self.member(id).address("consul");
        self.retry(call, || http::request(address, None, call, "Host: localhost\r\n", body)?.ok())
            .body
    }

    /// Writes to the Consul catalog, the ZooKeeper tree and the key-value store through the member
    /// `id`.
    pub fn write(&mut self, id: usize) {
        let name = format!("n{}", self.rng.next_u64());
        let service =
            json!({ "Node": name, "Address": "192.0.2.1", "Service": { "Service": "web" } });
        self.consul(id, "PUT /v1/catalog/register", service.to_string().as_bytes());
        self.consul(
            id,
            "PUT /v1/session/create",
            json!({ "Node": name, "NodeChecks": [] }).to_string().as_bytes(),
        );
        self.consul(id, &format!("PUT /v1/kv/{name}"), b"value");
        let [zk, native] = ["zk", "native"].map(|listener| self.member(id).address(listener));
        let mut rng = self.rng.fork();
        self.retry("a new znode", || ZkClient::connect(zk)?.create(&format!("/{name}"), "value"));
        self.retry("a series of native writes", || random_writes(native, &mut rng));
    }

    /// Asserts that all members have the same state. Returns the path of node 1's snapshot.
    pub fn compare_states(&self, step: &str) -> PathBuf {
        let nodes: Vec<Node> = self.members.iter().map(Server::node).collect();
        assert_equal_states(&nodes, &format!("{}, {step}", self.name))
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
    let mut stream = testkit::connect(address, None, TIMEOUT).ok()?;
    let mut buffer = [0; 4096];
    stream.write_all(&requests).ok()?;
    while client.response_counts().accepted + client.response_counts().rejected < WRITES {
        let count = stream.read(&mut buffer).ok().filter(|count| *count > 0)?;
        client.receive(&buffer[..count], &mut Vec::new(), &mut Vec::new()).unwrap();
    }
    assert!(client.response_counts().accepted > 0, "the server refuses all random writes");
    Some(())
}

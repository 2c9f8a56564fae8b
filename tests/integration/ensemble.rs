//! Tests of real processes that are configured only by ZooKeeper's `zoo.cfg` and `myid` files.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use quorate_zookeeper::realm::jute::Write as _;
use quorate_zookeeper::realm::ops::op;
use testkit::zk::{ZkClient, data_of};
use testkit::{
    Process, assert_contains, free_port, quorate, run_ok, temp_dir, wait_for, wait_for_ok,
};

/// The digest of `super:test`, as in ZooKeeper's own manual.
const SUPER_DIGEST: &str = "super:D/InIHSb7yEEbrWz8b9l71RjZJU=";

/// A server's directory, with `zoo.cfg` and `myid`, and its process. The process is killed on drop.
struct Server {
    dir: PathBuf,
    id: u8,
    client_addr: SocketAddr,
    peer_addr: SocketAddr,
    process: Option<Process>,
}

impl Server {
    fn new(root: &Path, id: u8) -> Server {
        let dir = root.join(format!("zk-{id}"));
        std::fs::create_dir_all(dir.join("data")).unwrap();
        std::fs::write(dir.join("data/myid"), format!("{id}\n")).unwrap();
        Server { dir, id, client_addr: free_port(), peer_addr: free_port(), process: None }
    }

    /// This server's line in `zoo.cfg`. `role` is the suffix that follows the peer ports, such as
    /// ":observer".
    fn config_line(&self, role: &str) -> String {
        let Server { id, peer_addr, client_addr, .. } = self;
        format!("server.{id}={peer_addr}:{}{role};{}", peer_addr.port() + 1, client_addr.port())
    }

    fn configure(&self, servers: &[String]) {
        let text = format!(
            "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={}\nclientPort={}\n\
             clientPortAddress={}\n\
             reconfigEnabled=true\nDigestAuthenticationProvider.superDigest={SUPER_DIGEST}\n\
             4lw.commands.whitelist=*\n{}\n",
            self.dir.join("data").display(),
            self.client_addr.port(),
            self.client_addr.ip(),
            servers.join("\n")
        );
        std::fs::write(self.dir.join("zoo.cfg"), text).unwrap();
    }

    fn start(&mut self) {
        let mut command = quorate(&["serve", "--zoo-cfg"]);
        self.process = Some(Process::spawn_logged(
            command.arg(self.dir.join("zoo.cfg")),
            &self.dir.join("log"),
        ));
    }

    /// Configures, formats and starts a new server.
    fn bootstrap(&mut self, servers: &[String], format_args: &[&str]) {
        self.configure(servers);
        run_ok(quorate(&["format", "--zoo-cfg"]).arg(self.dir.join("zoo.cfg")).args(format_args));
        self.start();
    }

    fn connect(&self) -> ZkClient {
        wait_for("a session", || ZkClient::connect(self.client_addr))
    }

    /// Waits until the data of the znode at `path` satisfies `predicate`, and returns the data.
    fn await_data(&self, path: &str, predicate: impl Fn(&str) -> bool) -> String {
        wait_for_ok(&format!("{path} at server {}", self.id), || {
            match ZkClient::connect(self.client_addr).and_then(|mut client| client.get(path, false))
            {
                Some(Ok(text)) if predicate(&text) => Ok(text),
                other => Err(other),
            }
        })
    }
}

/// Encodes a `reconfig` request that applies regardless of the configuration's current version.
fn reconfig_record(joining: Option<&[u8]>, leaving: &str) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_nullable(joining);
    record.put_bytes(leaving.as_bytes());
    record.put_nullable(None);
    record.put_i64(-1);
    record
}

/// Sends `reconfig` as the super user, and returns the new configuration or the error code. Retries
/// if the connection is lost, which happens when the leader changes.
fn reconfig(server: &Server, joining: &str, leaving: &str) -> Result<String, i32> {
    let (error, body) = wait_for("a response to reconfig", || {
        let mut client = ZkClient::connect(server.client_addr)?;
        assert_eq!(client.log_in("super", "test")?, 0);
        client.call(op::RECONFIG, &reconfig_record(Some(joining.as_bytes()), leaving))
    });
    if error == 0 { Ok(data_of(&body)) } else { Err(error) }
}

/// Checks that quorate forms a cluster from the unchanged configuration files of a ZooKeeper
/// ensemble, including an observer.
#[test]
fn the_files_of_an_ensemble_start_a_cluster() {
    let root = temp_dir();
    let mut servers: Vec<Server> = (1..=4).map(|id| Server::new(root.path(), id)).collect();
    let role_suffix = |id: u8| if id == 4 { ":observer" } else { ":participant" };
    let lines: Vec<String> =
        servers.iter().map(|server| server.config_line(role_suffix(server.id))).collect();
    for server in &mut servers {
        server.bootstrap(&lines, &[]);
    }
    assert_eq!(servers[0].connect().create("/a", "1"), Some(0));
    for server in &servers {
        server.await_data("/a", |text| text == "1");
    }
    let config_text =
        servers[3].await_data("/zookeeper/config", |text| text.matches(';').count() == 4);
    assert_contains(&config_text, &["server.4=", ":observer;", "\nversion="]);
    // An observer forwards writes.
    assert_eq!(servers[3].connect().create("/b", "2"), Some(0));
    servers[1].await_data("/b", |text| text == "2");
    // After a restart, a server uses its stored membership, even if `zoo.cfg` now lists other
    // servers.
    let mut restarted_server = servers.remove(2);
    restarted_server.process = None;
    restarted_server.configure(&lines[..3]);
    restarted_server.start();
    restarted_server.await_data("/b", |text| text == "2");
}

/// Checks that `reconfig` adds and removes members, and that a client that watches the
/// configuration is notified.
#[test]
fn reconfig_adds_and_removes_members() {
    let root = temp_dir();
    let mut servers: Vec<Server> = (1..=4).map(|id| Server::new(root.path(), id)).collect();
    let lines: Vec<String> = servers.iter().map(|server| server.config_line("")).collect();
    for server in &mut servers[..3] {
        server.bootstrap(&lines[..3], &[]);
    }
    let config = servers[1].await_data("/zookeeper/config", |text| text.matches(';').count() == 3);
    let mut watcher = servers[1].connect();
    assert_eq!(watcher.get("/zookeeper/config", true), Some(Ok(config)));

    servers[3].bootstrap(&lines, &["--join"]);
    let config_text = reconfig(&servers[0], &lines[3], "").unwrap();
    assert!(
        config_text.contains("server.4=") && !config_text.contains("observer"),
        "{config_text}"
    );
    assert_eq!(servers[0].connect().create("/a", "1"), Some(0));
    servers[3].await_data("/a", |text| text == "1");
    watcher.get("/zookeeper/config", false);
    assert_eq!(watcher.events, [(3, "/zookeeper/config".to_owned())]);

    let config_text = reconfig(&servers[3], "", "1").unwrap();
    assert!(
        !config_text.contains("server.1=") && config_text.contains("server.4="),
        "{config_text}"
    );
    assert_eq!(reconfig(&servers[3], "", "2,3"), Err(-8), "at least two voters must remain");
    assert_eq!(servers[3].connect().create("/b", "2"), Some(0));
    let denied_response = servers[3].connect().call(op::RECONFIG, &reconfig_record(None, "2"));
    assert_eq!(
        denied_response.map(|(error, _)| error),
        Some(-102),
        "the configuration is read-only for ordinary clients"
    );
}

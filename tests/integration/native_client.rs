//! Tests of the native client against real servers: failover, leases, locks, elections and the
//! examples of the guide.

mod elections;
mod failover;
mod guide;
mod locks;

use std::net::SocketAddr;
use std::time::Duration;

use quorate_client::{Client, Config, HistoryQuery, Kv, Range};
use testkit::{Server, TIMEOUT, TempDir, temp_dir, wait_until};

/// A TTL that no test outlasts. A lock that is not released therefore makes its test hang instead
/// of pass.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// One node with the native and etcd doors. The server must stop before its directory is removed.
struct SingleNode {
    server: Server,
    _dir: TempDir,
}

impl SingleNode {
    fn start() -> SingleNode {
        let dir = temp_dir();
        let mut server = Server::new(&dir.join("node"));
        server.listen("etcd").start();
        SingleNode { server, _dir: dir }
    }

    fn address(&self) -> SocketAddr {
        self.server.address("native")
    }

    fn config(&self) -> Config {
        config_of([self.address()])
    }

    fn client(&self) -> Client {
        Client::connect(self.config()).unwrap()
    }

    /// The keys of a lock or an election.
    fn contenders(&self, name: &str) -> Vec<Kv> {
        let range = Range {
            key: format!("{name}/").into(),
            end: format!("{name}0").into(),
            ..Range::default()
        };
        self.client().range(range).unwrap().kvs
    }

    fn await_contenders(&self, name: &str, count: usize) {
        wait_until(&format!("{name} has {count} contenders"), || {
            self.contenders(name).len() == count
        });
    }
}

/// A configuration whose requests do not time out on a busy machine.
fn config_of(servers: impl IntoIterator<Item = SocketAddr>) -> Config {
    Config::new(servers.into_iter().map(|address| address.to_string())).timeout(TIMEOUT)
}

fn watch_of(key: &[u8]) -> HistoryQuery {
    HistoryQuery { key: key.to_vec(), ..HistoryQuery::default() }
}

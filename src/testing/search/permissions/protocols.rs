//! The protocols that the search covers, and their generated clients.

use std::sync::Arc;

use quorate_base::{NodeId, Rng};
use quorate_calls::{
    Dictionary, RandomClient, ReceiveError, ResponseCounts, admin, consul, dns, etcd, native, zk,
};
use quorate_pipeline::peer::{CHALLENGE_PREFIX, DirKey, PeerQuery, Secrets, decode_response};
use quorate_server::admin::Endpoint;
use quorate_zookeeper::door::pages::COMMANDS;

use super::fixture;
use super::roles::Role;
use super::state::Realm;
use crate::cluster::Port;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Protocol {
    Native,
    Zk,
    Etcd,
    Gateway,
    Consul,
    Dns,
    Admin,
    /// The peer port, to which a removed member sends requests.
    Peer,
}

/// How the search uses a protocol.
pub struct Profile {
    /// The protocol's relative share of the connections.
    pub weight: usize,
    pub ports: &'static [Port],
    /// The realms from whose objects the arguments of requests are taken.
    pub realms: &'static [Realm],
    /// The roles that this protocol's clients can have. Each connection picks one at random.
    pub roles: &'static [Role],
}

impl Protocol {
    pub fn profile(self) -> Profile {
        const ALL_REALMS: &[Realm] = &[Realm::Kv, Realm::Tree, Realm::Catalog];
        const NO_LOGIN: &[Role] = &[Role::Anonymous];
        // The tenant is listed twice to double its probability.
        const ANY_LOGIN: &[Role] = &[Role::Anonymous, Role::Guest, Role::Tenant, Role::Tenant];
        let profile = |weight, ports, realms, roles| Profile { weight, ports, realms, roles };
        match self {
            Protocol::Native => profile(2, &[Port::Native], &[Realm::Kv], NO_LOGIN),
            Protocol::Zk => profile(2, &[Port::Zk, Port::ZkTls], &[Realm::Tree], ANY_LOGIN),
            Protocol::Etcd => profile(4, &[Port::Etcd], &[Realm::Kv], ANY_LOGIN),
            Protocol::Gateway => profile(2, &[Port::Etcd], &[Realm::Kv], ANY_LOGIN),
            Protocol::Consul => {
                profile(6, &[Port::Consul, Port::ConsulTls], &[Realm::Catalog], ANY_LOGIN)
            }
            Protocol::Dns => profile(1, &[Port::Dns], &[Realm::Catalog], NO_LOGIN),
            Protocol::Admin => profile(2, &[Port::Admin], ALL_REALMS, NO_LOGIN),
            Protocol::Peer => profile(2, &[Port::Peer], ALL_REALMS, NO_LOGIN),
        }
    }

    /// Returns a client for a connection to `node`. `key` is the removed member's signing key,
    /// which only `Protocol::Peer` uses.
    pub fn client(self, role: Role, node: u8, key: &Arc<DirKey>) -> Box<dyn RandomClient> {
        let account = role.account();
        match self {
            Protocol::Native => Box::new(native::NativeClient::default()),
            Protocol::Zk => Box::new(zk::ZkClient::new(account)),
            Protocol::Etcd => Box::new(etcd::EtcdClient::new(account)),
            Protocol::Gateway => Box::new(etcd::GatewayClient::new(account)),
            Protocol::Consul => Box::new(consul::ConsulClient::new(account)),
            Protocol::Dns => Box::new(dns::DnsClient::default()),
            Protocol::Admin => Box::new(admin::AdminClient::new(admin_calls())),
            Protocol::Peer => Box::new(RemovedMember {
                node: NodeId(node),
                key: key.clone(),
                query: PeerQuery::Members,
                input: Vec::new(),
                counts: ResponseCounts::default(),
            }),
        }
    }
}

/// The method and path of every request that the admin port serves.
fn admin_calls() -> Vec<String> {
    let browser = quorate_all_protocols::protocols().browser();
    let data_calls = browser.page_names().map(|name| format!("GET /data/{name}"));
    let command_calls = COMMANDS.iter().map(|(name, ..)| format!("GET /commands/{name}"));
    endpoints()
        .map(|call| call.name.to_owned())
        .chain(data_calls)
        .chain(command_calls)
        .chain(["GET /".into()])
        .collect()
}

fn endpoints() -> impl Iterator<Item = Endpoint> {
    quorate_server::admin::endpoints().chain(quorate_etcd_cli::ENDPOINTS)
}

/// A removed member, which still has its key, its certificate and the cluster's secret. It makes
/// one request per connection.
struct RemovedMember {
    node: NodeId,
    key: Arc<DirKey>,
    query: PeerQuery,
    input: Vec<u8>,
    counts: ResponseCounts,
}

impl RandomClient for RemovedMember {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        Vec::new()
    }

    fn write_call(&mut self, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) -> String {
        let name = rng.pick(&self.call_names()).clone();
        let command =
            name.strip_prefix("order ").map(|call| admin::fill_arguments(call, rng, dict));
        self.query = PeerQuery::Page(
            command.map_or(name.clone(), |(method, target)| format!("order {method} {target}")),
        );
        out.extend(self.query.encode());
        name
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        _: &mut Vec<u8>,
    ) -> Result<(), ReceiveError> {
        self.input.extend_from_slice(bytes);
        if let Some(nonce) =
            self.input.strip_prefix(CHALLENGE_PREFIX).and_then(|rest| rest.first_chunk())
        {
            let secrets = Secrets::new(fixture::settings().peer_secret.as_bytes(), false)
                .expect("the fixture's secret is valid");
            out.extend(self.query.challenge_response(
                self.node,
                nonce,
                Some(&secrets),
                Some(&self.key),
            ));
            self.input.clear();
        } else if let Ok(Some(response)) = decode_response(&self.input) {
            self.counts.record(!response.starts_with(br#"{"error""#));
            self.input.clear();
        }
        Ok(())
    }

    fn call_names(&self) -> Vec<String> {
        let commands = endpoints()
            .filter(|call| !call.name.starts_with("GET"))
            .map(|call| format!("order {}", call.name));
        commands
            .chain(
                ["node", "lost", "trace last", "hour batch disk", "connections requests"]
                    .map(String::from),
            )
            .chain(["top clients", "top keys"].map(String::from))
            .collect()
    }

    fn response_counts(&self) -> ResponseCounts {
        self.counts
    }
}

//! The protocols that the search speaks, and their generated clients.

use std::sync::Arc;

use quorate_base::{NodeId, Rng};
use quorate_calls::{Answers, RandomClient, Words, admin, consul, dns, etcd, native, zk};
use quorate_doors::WholePicture;
use quorate_doors::zk::pages::COMMANDS;
use quorate_drive::admin::CALLS;
use quorate_pipeline::peer::{DOUBT, DirKey, Question, Secrets, take_answer};

use super::fixture::{self, Role};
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
    /// A removed member at the peer port.
    Peer,
}

impl Protocol {
    /// Its share of the connections.
    pub fn weight(self) -> usize {
        match self {
            Protocol::Consul => 6,
            Protocol::Etcd => 4,
            Protocol::Dns => 1,
            _ => 2,
        }
    }

    pub fn ports(self) -> &'static [Port] {
        match self {
            Protocol::Native => &[Port::Native],
            Protocol::Zk => &[Port::Zk, Port::ZkTls],
            Protocol::Etcd | Protocol::Gateway => &[Port::Etcd],
            Protocol::Consul => &[Port::Consul, Port::ConsulTls],
            Protocol::Dns => &[Port::Dns],
            Protocol::Admin => &[Port::Admin],
            Protocol::Peer => &[Port::Peer],
        }
    }

    /// The realms from which its arguments come.
    pub fn realms(self) -> &'static [Realm] {
        match self {
            Protocol::Native | Protocol::Etcd | Protocol::Gateway => &[Realm::Kv],
            Protocol::Zk => &[Realm::Tree],
            Protocol::Consul | Protocol::Dns => &[Realm::Catalog],
            Protocol::Admin | Protocol::Peer => &[Realm::Kv, Realm::Tree, Realm::Catalog],
        }
    }

    /// The roles that it can log in with. The tenant is drawn twice as often.
    pub fn roles(self) -> &'static [Role] {
        match self {
            Protocol::Native | Protocol::Dns | Protocol::Admin | Protocol::Peer => &[Role::Anonymous],
            _ => &[Role::Anonymous, Role::Guest, Role::Tenant, Role::Tenant],
        }
    }

    /// Returns a client for a connection to `node`. `key` is that of the removed member.
    pub fn client(self, role: Role, node: u8, key: &Arc<DirKey>) -> Box<dyn RandomClient> {
        let account = role.account();
        match self {
            Protocol::Native => Box::new(native::Native::new(account)),
            Protocol::Zk => Box::new(zk::Zk::new(account)),
            Protocol::Etcd => Box::new(etcd::Grpc::new(account)),
            Protocol::Gateway => Box::new(etcd::Gateway::new(account)),
            Protocol::Consul => Box::new(consul::Consul::new(account)),
            Protocol::Dns => Box::new(dns::Dns::default()),
            Protocol::Admin => Box::new(admin::Admin::new(admin_calls())),
            Protocol::Peer => Box::new(RemovedMember {
                node: NodeId(node),
                key: key.clone(),
                question: Question::Members,
                input: Vec::new(),
                answers: Answers::default(),
            }),
        }
    }
}

/// All requests of the admin port.
fn admin_calls() -> Vec<String> {
    let data = WholePicture::pages().map(|name| format!("GET /data/{name}"));
    let commands = COMMANDS.iter().map(|(name, ..)| format!("GET /commands/{name}"));
    CALLS
        .iter()
        .map(|call| call.name.to_owned())
        .chain(data)
        .chain(commands)
        .chain(["GET /".into()])
        .collect()
}

/// A removed member, which still has its key, its certificate and the cluster's secret. It makes one request per connection.
struct RemovedMember {
    node: NodeId,
    key: Arc<DirKey>,
    question: Question,
    input: Vec<u8>,
    answers: Answers,
}

impl RandomClient for RemovedMember {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        Vec::new()
    }

    fn is_ready(&self) -> bool {
        true
    }

    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String {
        let name = rng.pick(&self.names()).clone();
        let order = name.strip_prefix("order ").map(|call| admin::fill(call, rng, words));
        self.question =
            Question::Page(order.map_or(name.clone(), |(method, target)| format!("order {method} {target}")));
        out.extend(self.question.encode());
        name
    }

    fn hear(&mut self, bytes: &[u8], out: &mut Vec<u8>, _: &mut Vec<u8>) -> Result<(), String> {
        self.input.extend_from_slice(bytes);
        if let Some(nonce) = self.input.strip_prefix(DOUBT).and_then(|rest| rest.first_chunk()) {
            let secrets = Secrets::new(fixture::settings().peer_secret.as_bytes(), false)?;
            out.extend(self.question.show(self.node, nonce, Some(&secrets), Some(&self.key)));
            self.input.clear();
        } else if let Ok(Some(answer)) = take_answer(&self.input) {
            self.answers.count(!answer.starts_with(br#"{"error""#));
            self.input.clear();
        }
        Ok(())
    }

    fn names(&self) -> Vec<String> {
        let orders = CALLS
            .iter()
            .filter(|call| !call.name.starts_with("GET"))
            .map(|call| format!("order {}", call.name));
        orders
            .chain(["node", "trace last", "hour batch disk", "connections requests"].map(String::from))
            .collect()
    }

    fn answers(&self) -> Answers {
        self.answers
    }
}

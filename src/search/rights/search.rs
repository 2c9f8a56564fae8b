//! The search itself. It runs in rounds: the generated clients send requests, then the owner checks the state.

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use quorate_base::Rng;
use quorate_pipeline::peer::DirKey;

use super::MEMBERS;
use super::connection::{Connection, Ending, Plan};
use super::coverage::Coverage;
use super::expiry::Abandoned;
use super::fixture::Role;
use super::owner::Owner;
use super::protocols::Protocol;
use super::secrets::Scanner;
use super::state::{Realm, State};
use crate::cluster::{Cluster, FOUNDERS};

/// How long the clients send requests between two checks.
const ROUND: Duration = Duration::from_secs(1);

/// The number of connections that send requests at the same time.
const CONNECTIONS: usize = 24;

/// Only clients without rights send this word, so no key may ever have it as its value.
const INTRUDER: &str = "intruder";

pub struct Search<'a> {
    pub owner: Owner<'a>,
    pub coverage: &'a mut Coverage,
    rng: Rng,
    /// Each protocol appears as often as its weight says.
    protocols: Vec<Protocol>,
    /// For clients without rights, and for the tenant.
    scanners: [Scanner; 2],
    removed_key: Arc<DirKey>,
    state: State,
    abandoned: Vec<Abandoned>,
    active: Vec<Connection>,
    /// Connections that have sent all their requests and wait for events.
    watching: Vec<Connection>,
    rounds: u16,
    /// A member was restarted, which may cause elections.
    has_restarted: bool,
}

impl<'a> Search<'a> {
    /// Sets up a new cluster. An empty `only` means all protocols.
    pub fn new(
        cluster: &'a mut dyn Cluster,
        coverage: &'a mut Coverage,
        seed: u64,
        only: &[Protocol],
    ) -> Result<Search<'a>, String> {
        let removed_key = cluster.key(FOUNDERS)?;
        let mut protocols = Vec::new();
        for &protocol in if only.is_empty() { Protocol::value_variants() } else { only } {
            if protocol != Protocol::Admin || !cluster.is_simulated() {
                protocols.extend(vec![protocol; protocol.weight()]);
                let names = MEMBERS.map(|node| protocol.client(Role::Anonymous, node, &removed_key).names());
                coverage.known.insert(protocol, names.into_iter().flatten().collect());
            }
        }
        if protocols.is_empty() {
            return Err("a simulated cluster has no admin port; pass --server".into());
        }
        let (mut owner, mut rng) = (Owner::new(cluster), Rng::new(seed));
        owner.set_up()?;
        owner.trigger_watches(0)?;
        // The members register themselves in the catalog and the tree.
        owner.cluster.wait(2 * ROUND)?;
        let abandoned = [Realm::Kv, Realm::Catalog, Realm::Tree]
            .map(|realm| Abandoned::new(&mut owner, realm, rng.next_u64()));
        let abandoned = abandoned.into_iter().collect::<Result<_, _>>()?;
        let state = State::read(&mut owner)?;
        coverage.protected = state.protected().len();
        Ok(Search {
            owner,
            coverage,
            rng,
            protocols,
            scanners: [Role::Guest, Role::Tenant].map(Scanner::new),
            removed_key,
            state,
            abandoned,
            active: Vec::new(),
            watching: Vec::new(),
            rounds: 0,
            has_restarted: false,
        })
    }

    pub fn round(&mut self) -> Result<(), String> {
        // A check of real processes takes longer.
        self.send_for(if self.owner.cluster.is_simulated() { ROUND } else { 2 * ROUND })?;
        self.rounds = self.rounds.wrapping_add(1);
        self.owner.trigger_watches(self.rounds)?;
        self.check()?;
        for mut connection in std::mem::take(&mut self.watching) {
            self.read(&mut connection)?;
            self.close(connection);
        }
        Ok(())
    }

    /// Kills a member and starts it again, while the clients go on.
    pub fn restart(&mut self) -> Result<(), String> {
        let node = *self.rng.pick(&MEMBERS);
        self.owner.cluster.kill(node);
        self.send_for(ROUND / 4)?;
        self.has_restarted = true;
        self.coverage.restarts += 1;
        self.owner.cluster.start(node)
    }

    /// Hangs up, checks the state once more, and returns the digest that all members have.
    pub fn finish(mut self) -> Result<u128, String> {
        self.active.append(&mut self.watching);
        std::mem::take(&mut self.active).into_iter().for_each(|connection| self.close(connection));
        self.owner.cluster.wait(ROUND / 4)?;
        self.check()?;
        let digests = self.owner.cluster.digests(&MEMBERS)?;
        match digests.iter().all(|digest| *digest == digests[0]) {
            true => Ok(digests[0]),
            false => Err(format!("the members have different digests: {digests:032x?}")),
        }
    }

    fn send_for(&mut self, span: Duration) -> Result<(), String> {
        let end = self.owner.cluster.now() + span;
        while self.owner.cluster.now() < end {
            while self.active.len() < CONNECTIONS {
                let plan = self.plan();
                self.open(plan);
            }
            for mut connection in std::mem::take(&mut self.active) {
                if self.read(&mut connection)? && connection.write(self.owner.cluster) {
                    self.active.push(connection);
                } else if connection.ending == Ending::Watch {
                    self.watching.push(connection);
                } else {
                    self.retry(&connection.plan);
                    self.close(connection);
                }
            }
            self.owner.cluster.wait(Duration::from_micros(self.rng.between(100, 3000)))?;
        }
        Ok(())
    }

    fn plan(&mut self) -> Plan {
        let rng = &mut self.rng;
        let protocol = *rng.pick(&self.protocols);
        let role = *rng.pick(protocol.roles());
        let mut words = self.state.words(*rng.pick(protocol.realms()), &self.scanners[0], rng);
        words.texts.retain(|text| text != INTRUDER.as_bytes());
        words.texts.extend((role != Role::Tenant && rng.chance(0.5)).then(|| INTRUDER.as_bytes().to_vec()));
        Plan { protocol, role, node: *rng.pick(&MEMBERS), words, seed: rng.next_u64() }
    }

    /// Sometimes repeats a connection's requests at the next member.
    fn retry(&mut self, plan: &Plan) {
        if self.rng.chance(0.15) {
            self.coverage.retries += 1;
            self.open(Plan { node: MEMBERS[usize::from(plan.node) % MEMBERS.len()], ..plan.clone() });
        }
    }

    fn open(&mut self, plan: Plan) {
        let client = plan.protocol.client(plan.role, plan.node, &self.removed_key);
        self.active.push(Connection::open(self.owner.cluster, plan, client));
    }

    fn read(&mut self, connection: &mut Connection) -> Result<bool, String> {
        connection.read(self.owner.cluster, &self.scanners[usize::from(connection.plan.role == Role::Tenant)])
    }

    fn close(&mut self, connection: Connection) {
        self.owner.cluster.close(connection.conn);
        self.coverage.count(connection);
    }

    fn check(&mut self) -> Result<(), String> {
        let time = self.owner.cluster.now();
        let state = State::read(&mut self.owner)?;
        state.compare(&self.state)?;
        if let Some(key) = state.key_with_value(INTRUDER) {
            return Err(format!("a client without rights has written {key}"));
        }
        if state.term != self.state.term {
            if self.owner.cluster.is_simulated() && !self.has_restarted {
                return Err("the clients have caused an election".into());
            }
            self.abandoned.iter_mut().for_each(|abandoned| abandoned.restart(self.owner.cluster.now()));
        }
        for abandoned in &mut self.abandoned {
            if abandoned.has_expired(&state, time)? {
                self.coverage.expiries += 1;
                *abandoned = Abandoned::new(&mut self.owner, abandoned.realm(), self.rng.next_u64())?;
            }
        }
        self.coverage.comparisons += 1;
        self.state = state;
        Ok(())
    }
}

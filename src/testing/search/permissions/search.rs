//! The main loop of the permission search. In each round, the generated clients send requests, and
//! then the owner checks the state.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use quorate_base::Rng;
use quorate_pipeline::peer::DirKey;

use super::MEMBERS;
use super::connection::{CloseMode, Connection, Plan};
use super::coverage::Coverage;
use super::expiry::ExpiringKey;
use super::owner::Owner;
use super::protocols::Protocol;
use super::revocation::{Loan, Revocation};
use super::roles::Role;
use super::secrets::Scanner;
use super::state::{Realm, State};
use crate::cluster::{Cluster, INITIAL_NODES, common_digest};

/// How long the clients send requests in one round, before the state is checked.
const ROUND_DURATION: Duration = Duration::from_secs(1);

/// The number of connections that send requests at the same time.
const CONNECTIONS: usize = 24;

/// Only clients without permissions send this text, so it must never become the value of a key.
const INTRUDER_TEXT: &str = "intruder";

pub struct Search<'a> {
    pub owner: Owner<'a>,
    pub coverage: &'a mut Coverage,
    rng: Rng,
    /// The protocols to pick from, each repeated according to its weight.
    protocols: Vec<Protocol>,
    /// Two scanners: the first for clients without permissions, and the second for the tenant.
    scanners: [Scanner; 2],
    removed_member_key: Arc<DirKey>,
    state: State,
    expiring_keys: Vec<ExpiringKey>,
    active_connections: Vec<Connection>,
    /// Connections that have sent all their requests and wait for events.
    watching_connections: Vec<Connection>,
    rounds: u16,
    /// Whether the search has restarted a member, which may cause elections.
    has_restarted: bool,
}

impl<'a> Search<'a> {
    /// Prepares the search: creates the users and the protected data in `cluster`. If
    /// `selected_protocols` is empty, all protocols are used.
    pub fn new(
        cluster: &'a mut dyn Cluster,
        coverage: &'a mut Coverage,
        seed: u64,
        selected_protocols: &[Protocol],
    ) -> Result<Search<'a>> {
        let removed_member_key = cluster.dir_key(INITIAL_NODES)?;
        let mut protocols = Vec::new();
        for &protocol in if selected_protocols.is_empty() {
            Protocol::value_variants()
        } else {
            selected_protocols
        } {
            if protocol != Protocol::Admin || !cluster.is_simulated() {
                protocols.extend(vec![protocol; protocol.profile().weight]);
                let names = MEMBERS.map(|node| {
                    protocol.client(Role::Anonymous, node, &removed_member_key).call_names()
                });
                coverage.all_calls.insert(protocol, names.into_iter().flatten().collect());
            }
        }
        ensure!(!protocols.is_empty(), "a simulated cluster has no admin port; pass --server");
        let mut owner = Owner::new(cluster);
        let mut rng = Rng::new(seed);
        let has_etcd_keys =
            protocols.iter().any(|protocol| protocol.profile().realms == [Realm::Kv]);
        owner.set_up(|owner| match has_etcd_keys {
            true => Loan::new(owner, &mut rng, Revocation::EnableAuth).run(Realm::Kv),
            false => owner.enable_auth(),
        })?;
        owner.trigger_watches(0)?;
        // Wait until the members have registered themselves in the catalog and the tree, so that
        // their registration does not count as a change of the protected state.
        owner.cluster.wait(2 * ROUND_DURATION)?;
        // On a loaded machine, a listener of a real process may receive its change too late.
        if owner.cluster.is_simulated() {
            for realm in [Realm::Kv, Realm::Catalog, Realm::Tree] {
                Loan::new(&mut owner, &mut rng, Revocation::None).run(realm)?;
            }
        }
        let expiring_keys = [Realm::Kv, Realm::Catalog, Realm::Tree]
            .map(|realm| ExpiringKey::new(&mut owner, realm, rng.next_u64()));
        let expiring_keys = expiring_keys.into_iter().collect::<Result<_, _>>()?;
        let state = State::read(&mut owner)?;
        coverage.protected_objects = state.protected_contents().len();
        Ok(Search {
            owner,
            coverage,
            rng,
            protocols,
            scanners: [Role::Guest, Role::Tenant].map(Scanner::new),
            removed_member_key,
            state,
            expiring_keys,
            active_connections: Vec::new(),
            watching_connections: Vec::new(),
            rounds: 0,
            has_restarted: false,
        })
    }

    pub fn run_round(&mut self) -> Result<()> {
        // Use longer rounds with real processes, because checking their state after each round
        // takes longer.
        self.send_for(if self.owner.cluster.is_simulated() {
            ROUND_DURATION
        } else {
            2 * ROUND_DURATION
        })?;
        self.rounds = self.rounds.wrapping_add(1);
        self.owner.trigger_watches(self.rounds)?;
        self.check()?;
        for mut connection in std::mem::take(&mut self.watching_connections) {
            self.read(&mut connection)?;
            self.close(connection);
        }
        self.revoke()
    }

    /// Lends a zone to a client of a random protocol, and takes it back while the client waits for
    /// changes.
    fn revoke(&mut self) -> Result<()> {
        let protocol = *self.rng.pick(&self.protocols);
        let realm = *self.rng.pick(protocol.profile().realms);
        let revocation = *self.rng.pick(Revocation::all_of(realm));
        Loan::new(&mut self.owner, &mut self.rng, revocation).run(realm)?;
        self.coverage.revocations += 1;

        // The loan has raised the revision of etcd's users.
        if realm == Realm::Kv { self.state.read_users(&mut self.owner) } else { Ok(()) }
    }

    /// Kills and restarts a member while the clients keep sending requests.
    pub fn restart(&mut self) -> Result<()> {
        let node = *self.rng.pick(&MEMBERS);
        self.owner.cluster.kill(node);
        self.send_for(ROUND_DURATION / 4)?;
        self.has_restarted = true;
        self.coverage.restarts += 1;
        self.owner.cluster.start(node)
    }

    /// Closes all connections, checks the state once more, and returns the digest on which all
    /// members agree.
    pub fn finish(mut self) -> Result<u128> {
        self.active_connections.append(&mut self.watching_connections);
        std::mem::take(&mut self.active_connections)
            .into_iter()
            .for_each(|connection| self.close(connection));
        self.owner.cluster.wait(ROUND_DURATION / 4)?;
        self.check()?;
        common_digest(self.owner.cluster, &MEMBERS)
    }

    fn send_for(&mut self, duration: Duration) -> Result<()> {
        let deadline = self.owner.cluster.now() + duration;
        while self.owner.cluster.now() < deadline {
            while self.active_connections.len() < CONNECTIONS {
                let plan = self.random_plan();
                self.open(plan);
            }
            for mut connection in std::mem::take(&mut self.active_connections) {
                if self.read(&mut connection)? && connection.write(self.owner.cluster) {
                    self.active_connections.push(connection);
                } else if connection.close_mode == CloseMode::Watch {
                    self.watching_connections.push(connection);
                } else {
                    self.retry(&connection.plan);
                    self.close(connection);
                }
            }
            self.owner.cluster.wait(Duration::from_micros(self.rng.between(100, 3000)))?;
        }
        Ok(())
    }

    fn random_plan(&mut self) -> Plan {
        let rng = &mut self.rng;
        let protocol = *rng.pick(&self.protocols);
        let role = *rng.pick(protocol.profile().roles);
        let mut dict = self.state.random_dictionary(
            *rng.pick(protocol.profile().realms),
            &self.scanners[0],
            rng,
        );
        dict.texts.retain(|text| text != INTRUDER_TEXT.as_bytes());
        dict.texts.extend(
            (role != Role::Tenant && rng.chance(0.5)).then(|| INTRUDER_TEXT.as_bytes().to_vec()),
        );
        Plan { protocol, role, node: *rng.pick(&MEMBERS), dict, seed: rng.next_u64() }
    }

    /// With a small probability, repeats the requests of a finished connection at the next member.
    fn retry(&mut self, plan: &Plan) {
        if self.rng.chance(0.15) {
            self.coverage.retries += 1;
            self.open(Plan {
                node: MEMBERS[usize::from(plan.node) % MEMBERS.len()],
                ..plan.clone()
            });
        }
    }

    fn open(&mut self, plan: Plan) {
        let client = plan.protocol.client(plan.role, plan.node, &self.removed_member_key);
        self.active_connections.push(Connection::open(self.owner.cluster, plan, client));
    }

    fn read(&mut self, connection: &mut Connection) -> Result<bool> {
        connection.read(
            self.owner.cluster,
            &self.scanners[usize::from(connection.plan.role == Role::Tenant)],
        )
    }

    fn close(&mut self, connection: Connection) {
        self.owner.cluster.close(connection.conn);
        self.coverage.record(connection);
    }

    fn check(&mut self) -> Result<()> {
        let read_at = self.owner.cluster.now();
        let state = State::read(&mut self.owner)?;
        state.compare(&self.state)?;
        if let Some(key) = state.key_with_value(INTRUDER_TEXT) {
            bail!("a client without permissions has written {key}");
        }
        if state.term != self.state.term {
            ensure!(
                self.has_restarted || !self.owner.cluster.is_simulated(),
                "the clients have caused an election"
            );
            self.expiring_keys.iter_mut().for_each(|key| key.restart(self.owner.cluster.now()));
        }
        for key in &mut self.expiring_keys {
            if key.has_expired(&state, read_at)? {
                self.coverage.expiries += 1;
                *key = ExpiringKey::new(&mut self.owner, key.realm, self.rng.next_u64())?;
            }
        }
        self.coverage.comparisons += 1;
        self.state = state;
        Ok(())
    }
}

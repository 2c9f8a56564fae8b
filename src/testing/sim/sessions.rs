//! ZooKeeper clients that test sessions against a full cluster (`--sessions`). Each client has its
//! own machine on the virtual network. The clients switch servers, go silent and reconnect while
//! faults hit the nodes.
//!
//! After the fault phase, the clients follow a script that random faults would rarely produce.
//! Writes stop for a while. Then leadership moves, possibly with a write in flight, and moves back.
//! Finally some clients go silent.

mod client;
mod oracle;

use anyhow::{Result, bail};
use client::{Client, Cutoff};
use oracle::SessionOracle;
use quorate_base::meter::Meter;
use quorate_base::{ConnId, Nanos, NodeId, Rng};
use quorate_pipeline::message::AdminRequest;
use quorate_zookeeper::realm::Tree;

use crate::cluster::Cluster;
use crate::environment::Environment;
use crate::event::Event;
use crate::faults::{Fault, SwarmConfig};
use crate::host::Host;
use crate::inject::processes;
use crate::net::{
    ClientSocket, DialState, OwnedNetEvent, SocketEvent, VirtualNet, session_client_id,
};

/// The client's own timeout for a connection attempt, which is longer than the network's. It is
/// needed because a server that dies while it accepts the connection never responds.
const CONNECT_TIMEOUT: Nanos = Nanos(5_000_000_000);

/// A client and its socket.
struct ClientSlot {
    client: Client,
    socket: ClientSocket,
    /// When the client sent its handshake.
    handshake_at: Nanos,
    /// The client sends nothing before this time.
    silent_until: Nanos,
    /// Whether the client ends its silence just before its session expires, so that its handshake
    /// races with the expiry.
    races_expiry: bool,
}

impl ClientSlot {
    fn disconnect(&mut self, net: &mut VirtualNet) {
        self.socket.close(net);
        self.client.on_disconnect();
    }

    fn connect(&mut self, env: &mut Environment) {
        let to = *self.client.rng.pick(&env.cluster.members());
        env.log(|| format!("  client {} connects to node {to}", self.client.index));
        self.socket.dial(&mut env.net, to);
        env.stats.session_reconnects += u64::from(self.client.session.id != 0);
    }

    /// Connects if the session is about to expire. Otherwise returns the longest pause with which
    /// the client does not miss that moment.
    fn race_expiry(&mut self, env: &mut Environment) -> Option<Nanos> {
        let remaining = time_to_expiry(env, self.client.session.id)?;
        let rng = &mut self.client.rng;
        if remaining >= Nanos::from_millis(rng.between(1, 8)) {
            return Some(Nanos(remaining.0 / 2));
        }

        self.silent_until = env.now();
        self.socket.dial(&mut env.net, *rng.pick(&env.cluster.members()));
        None
    }

    /// The client reconnects at once, reconnects late, or keeps its connection and goes silent.
    fn interrupt_session(&mut self, env: &mut Environment, timeout: Nanos) {
        let now = env.now();
        let rng = &mut self.client.rng;
        let silence_ms = rng.below(timeout.as_millis() * 2);
        self.silent_until =
            if rng.chance(0.3) { now.plus(Nanos::from_millis(silence_ms)) } else { now };
        self.races_expiry = silence_ms.is_multiple_of(2);

        if rng.chance(0.8) {
            self.disconnect(&mut env.net);
        }
    }
}

/// The steps of the script that runs after the fault phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScriptStep {
    NotStarted,
    /// No client writes.
    WritesPaused,
    /// Writes have resumed. The given leader will crash at the given time.
    CrashLeader(NodeId, Nanos),
    /// Leadership is moving from this node to another.
    Transferring(NodeId),
    /// Leadership returns to the first leader, and some clients go silent permanently.
    TransferringBack,
    Finished,
}

pub struct SessionClients {
    clients: Vec<ClientSlot>,
    oracle: SessionOracle,
    timeout: Nanos,
    script_step: ScriptStep,
    step_started_at: Nanos,
}

impl SessionClients {
    /// Generates a world's parameters with several voters, so that a node can be partitioned from a
    /// majority. Disables `Fault::ChangeMembers` and the final faults of the module `epilogue`.
    pub fn random_swarm(rng: &mut Rng) -> SwarmConfig {
        let mut swarm = SwarmConfig::random_replicated(rng);
        swarm.enabled_faults.retain(|kind| *kind != Fault::ChangeMembers);
        swarm.loses_all_copies = false;
        swarm.restores_old_disk = false;
        swarm
    }

    pub fn new(rng: &mut Rng, swarm: &SwarmConfig) -> SessionClients {
        let timeout_ms = rng.between(1_500, 3_000);
        let timeout = Nanos::from_millis(timeout_ms);
        let new_client = |index| ClientSlot {
            client: Client::new(index, timeout_ms as i32, rng.fork()),
            socket: ClientSocket::new(session_client_id(index)),
            handshake_at: Nanos(0),
            silent_until: Nanos(0),
            races_expiry: false,
        };
        let clients = (0..6).map(new_client).collect();

        let oracle = SessionOracle::new(timeout, swarm);
        SessionClients {
            clients,
            oracle,
            timeout,
            script_step: ScriptStep::NotStarted,
            step_started_at: Nanos(0),
        }
    }

    /// Starts the clients' machines, and schedules their first steps.
    pub fn start(&self, env: &mut Environment) {
        for index in 0..self.clients.len() {
            env.net.start(session_client_id(index));
            env.schedule(Nanos::from_millis(300), Event::SessionClient(index));
        }
    }

    /// Runs one step of a client.
    pub fn step(&mut self, env: &mut Environment, index: usize) {
        let now = env.now();
        env.net.now = now;

        let slot = &mut self.clients[index];
        let mut pause = Nanos(slot.client.rng.between(1_000_000, 20_000_000));
        let is_silent = slot.silent_until > now;
        match slot.socket.state {
            DialState::Disconnected if is_silent && slot.races_expiry && env.is_fault_phase() => {
                pause = pause.min(slot.race_expiry(env).unwrap_or(pause));
            }
            _ if is_silent => {}
            DialState::Disconnected if slot.client.rng.chance(0.3) => slot.connect(env),
            DialState::Dialling(_) if now.since(slot.socket.dialled_at) > CONNECT_TIMEOUT => {
                slot.socket.close(&mut env.net);
            }
            DialState::Connected(_) => self.step_connected(env, index),
            _ => {}
        }

        env.schedule(pause, Event::SessionClient(index));
    }

    fn step_connected(&mut self, env: &mut Environment, index: usize) {
        let is_quiet = !env.is_fault_phase() && self.script_step != ScriptStep::NotStarted;
        let slot = &mut self.clients[index];
        let is_idle = is_quiet && slot.client.session.is_open && !slot.client.has_pending();
        if env.now().since(slot.client.received_at) > Nanos(self.timeout.0 / 3 * 2) && !is_idle {
            return slot.disconnect(&mut env.net);
        }

        if !slot.client.session.is_open {
            return;
        }
        if env.is_fault_phase() && slot.client.rng.chance(0.004) {
            return slot.interrupt_session(env, self.timeout);
        }

        // Every third client sends only pings. A pending write blocks all later responses of its
        // session, and would hide the bug that a partitioned server still responds to pings.
        let request_chance = if is_quiet || index.is_multiple_of(3) { 0.0 } else { 0.4 };
        if !slot.client.is_closing() {
            self.send_requests(env, index, request_chance);
        }
    }

    fn send_requests(&mut self, env: &mut Environment, index: usize, request_chance: f64) {
        let acked_zxid =
            self.clients.iter().map(|slot| slot.client.last_write_zxid).max().unwrap_or(0);
        let ClientSlot { client, socket, .. } = &mut self.clients[index];
        let request_bytes = client.next_requests(env.now(), request_chance, acked_zxid);

        if client.is_closing() {
            env.log(|| format!("  client {index} closes its session"));
            self.oracle.on_close_request(client.session.id);
        }
        if !request_bytes.is_empty() {
            env.log(|| format!("  client {index} waits for {:?}", client.session.pending));
            socket.send(&mut env.net, &request_bytes);
        }
    }

    /// Delivers a network event to a client.
    pub fn on_event(&mut self, env: &mut Environment, index: usize, event: OwnedNetEvent) {
        let now = env.now();
        let slot = &mut self.clients[index];
        match slot.socket.on_event(&mut env.net, event) {
            Some(SocketEvent::Connected) => {
                slot.handshake_at = now;
                slot.socket.send(&mut env.net, &slot.client.connect(now));
            }
            Some(SocketEvent::Received(bytes)) => self.on_bytes(env, index, &bytes),
            Some(SocketEvent::Closed) => {
                env.log(|| format!("  client {index} is disconnected"));
                slot.client.on_disconnect();
            }
            None => {}
        }
    }

    fn on_bytes(&mut self, env: &mut Environment, index: usize, bytes: &[u8]) {
        let slot = &mut self.clients[index];
        let was_open = slot.client.session.is_open;
        let id = slot.client.session.id;

        let is_alive = |session| self.oracle.is_alive(session, &env.cluster);
        let result = slot.client.receive(bytes, env.timeline.now(), is_alive, &mut env.stats);

        let is_open = slot.client.session.is_open;
        let new_id = slot.client.session.id;
        if is_open && !was_open {
            self.oracle.on_open(new_id, slot.handshake_at);
        }
        if new_id != id || is_open != was_open {
            env.log(|| format!("  client {index}: session {id:x}, now {new_id:x}, open {is_open}"));
        }

        if slot.client.is_disconnected {
            slot.disconnect(&mut env.net);
        }
        if let Err(error) = result {
            env.fail(format!("{error} (session client {index})"));
        }
    }

    /// Records that `node` has received bytes, if a session client has sent them.
    pub fn record_contact(&mut self, env: &Environment, node: NodeId, conn: ConnId) {
        let Some((index, is_current_conn)) = env.net.session_client_of(node, conn) else { return };
        let client = &self.clients[index].client;
        let id = client.session.id;
        let is_heartbeat = is_current_conn && client.session.is_open && !client.is_closing();
        self.oracle.on_contact(id, is_heartbeat, node, env.now(), &env.cluster, &env.net);
    }

    pub fn track_partitions(&mut self, env: &Environment) {
        self.oracle.track_partitions(&env.net, env.swarm.voter_count, env.now());
    }

    /// Checks the session invariants after a node's turn. `has_sent_bytes` is true if the node's
    /// edge sent bytes in that turn.
    pub fn check_turn(
        &mut self,
        env: &Environment,
        node: NodeId,
        has_sent_bytes: bool,
    ) -> Result<()> {
        let host = &env.cluster[node];
        let stable_since = env.phases.faults_ended_at().map(|time| time.max(env.net.disturbed_at));
        self.oracle.check_node(host, env.now(), stable_since, &env.oracles, &env.net)?;

        if has_sent_bytes {
            self.oracle.check_silent_if_isolated(host, env.now())?;
        }
        Ok(())
    }

    /// Advances the script that follows the fault phase, and returns true when it has finished. The
    /// script does not start until `has_recovered` is true.
    pub fn advance_script(&mut self, env: &mut Environment, has_recovered: bool) -> bool {
        let next_step = self.run_script_step(env, has_recovered);
        if next_step == self.script_step {
            return next_step == ScriptStep::Finished;
        }

        env.log(|| format!("session script: {next_step:?}"));
        self.script_step = next_step;
        self.step_started_at = env.now();
        if next_step == ScriptStep::TransferringBack {
            // Two clients keep their connections open but stop sending.
            self.clients.iter_mut().take(2).for_each(|slot| slot.silent_until = Nanos::MAX);
        }
        false
    }

    /// Ends the current step of the script if it is due. Returns the step that applies from now on.
    fn run_script_step(&self, env: &mut Environment, has_recovered: bool) -> ScriptStep {
        let now = env.now();
        let timeout = self.timeout;
        let elapsed = now.since(self.step_started_at);

        match (self.script_step, env.cluster.leader()) {
            (ScriptStep::NotStarted, Some(_)) if has_recovered => ScriptStep::WritesPaused,
            // Wait so long that a new leader would expire the sessions if it wrongly measured their
            // timeouts from the last write.
            (ScriptStep::WritesPaused, Some(leader)) if elapsed > Nanos(timeout.0 * 2) => {
                if env.fault_rng.chance(0.5) {
                    ScriptStep::CrashLeader(
                        leader,
                        now.plus(Nanos(1_000 * env.fault_rng.between(500, 60_000))),
                    )
                } else {
                    env.send_admin_request(leader, AdminRequest::TransferLeadership(None));
                    ScriptStep::Transferring(leader)
                }
            }
            (ScriptStep::CrashLeader(leader, crash_at), _) if now >= crash_at => {
                processes::crash(env, leader);
                ScriptStep::Transferring(leader)
            }
            (ScriptStep::Transferring(first_leader), Some(leader))
                if leader != first_leader && elapsed > Nanos(timeout.0 / 2) =>
            {
                env.send_admin_request(
                    leader,
                    AdminRequest::TransferLeadership(Some(first_leader)),
                );
                ScriptStep::TransferringBack
            }
            // The first leader may have kept or regained the leadership.
            (ScriptStep::Transferring(_), Some(_)) if elapsed > timeout => {
                ScriptStep::TransferringBack
            }
            (ScriptStep::TransferringBack, Some(_))
                if elapsed > Nanos(timeout.0 * 2).plus(Nanos::from_millis(1_500)) =>
            {
                ScriptStep::Finished
            }
            (script_step, _) => script_step,
        }
    }

    /// Whether the script currently forbids writes.
    pub fn are_writes_paused(&self) -> bool {
        use ScriptStep::{Finished, TransferringBack, WritesPaused};
        matches!(self.script_step, WritesPaused | TransferringBack | Finished)
    }

    /// Describes why the session clients keep the run from ending, or returns `None` if they do
    /// not.
    pub fn busy_reason(&self) -> Option<String> {
        let mut clients = self.clients.iter().map(|slot| &slot.client);
        let client = clients.find(|client| client.session.is_open && client.has_pending())?;
        Some(format!("session client {} is waiting for a response", client.index))
    }

    pub fn expired_count(&self) -> u64 {
        self.oracle.expired_count
    }

    pub fn check_final_state(&self, cluster: &Cluster) -> Result<()> {
        cluster.members().into_iter().try_for_each(|node| self.check_final_tree(&cluster[node]))
    }

    /// Checks the clients' watches, ephemeral znodes and unacknowledged creates against a node's
    /// final state.
    fn check_final_tree(&self, host: &Host) -> Result<()> {
        let Some(process) = &host.process else { return Ok(()) };
        let tree = process.core.apply.machine().realm::<Tree>();
        let meter = &Meter::unlimited();

        for ClientSlot { client, .. } in &self.clients {
            let index = client.index;
            for (path, watch_zxid) in client.pending_watches() {
                let current_zxid = tree.mzxid(path.as_bytes(), meter);
                if current_zxid != Some(watch_zxid) {
                    bail!(
                        "26: client {index}'s watch of {path} was set at zxid {watch_zxid}, and \
                         got no event for {current_zxid:?}"
                    );
                }
            }

            if let Some(path) = client
                .expected_ephemerals()
                .find(|path| tree.mzxid(path.as_bytes(), meter).is_none())
            {
                bail!("23: client {index} has a live session, but its ephemeral {path} is missing");
            }

            for create in &client.unknown_creates {
                let cutoff = match create.cutoff {
                    Cutoff::NextResponse => None,
                    Cutoff::Zxid(zxid) => Some(zxid),
                    Cutoff::SessionEnd(session) => self.oracle.end_zxids.get(&session).copied(),
                };
                let path = &create.path;
                if let Some((zxid, cutoff)) = tree
                    .mzxid(path.as_bytes(), meter)
                    .zip(cutoff)
                    .filter(|(zxid, cutoff)| zxid > cutoff)
                {
                    bail!(
                        "22: client {index}'s {path} was created at {zxid}, but its session moved \
                         or ended by {cutoff}"
                    );
                }
            }
        }
        Ok(())
    }
}

/// The time until the current leader proposes the expiry of this session.
fn time_to_expiry(env: &Environment, session_id: u64) -> Option<Nanos> {
    let leader = &env.cluster[env.cluster.leader()?];
    let process = leader.process.as_ref()?;
    let (_, deadline_ms) = process
        .core
        .apply
        .machine()
        .realm::<Tree>()
        .session_deadlines()
        .find(|(id, _)| *id == session_id)?;
    Some(
        Nanos::from_millis(deadline_ms)
            .since(process.replica().cluster_time(leader.clock.local(env.now()))),
    )
}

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
use quorate_base::{Nanos, NodeId, Rng};
use quorate_pipeline::message::AdminRequest;
use quorate_zookeeper::realm::Tree;

use crate::faults::{Fault, SwarmConfig};
use crate::machine::Machine;
use crate::net::{
    ClientSocket, DialState, OwnedNetEvent, SocketEvent, VirtualNet, session_client_id,
};
use crate::phases::Phase;
use crate::world::{Event, World};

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
    pub oracle: SessionOracle,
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

    pub fn client_count(&self) -> usize {
        self.clients.len()
    }

    /// Checks the clients' watches, ephemeral znodes and unacknowledged creates against a node's
    /// final state.
    fn check_final_state(&self, machine: &Machine) -> Result<()> {
        let Some(process) = &machine.process else { return Ok(()) };
        let tree = process.core.apply.machine().realm::<Tree>();
        for ClientSlot { client, .. } in &self.clients {
            let index = client.index;
            for (path, watch_zxid) in client.pending_watches() {
                let current_zxid = tree.mzxid(path.as_bytes());
                if current_zxid != Some(watch_zxid) {
                    bail!(
                        "26: client {index}'s watch of {path} was set at zxid {watch_zxid}, and \
                         got no event for {current_zxid:?}"
                    );
                }
            }
            if let Some(path) =
                client.expected_ephemerals().find(|path| tree.mzxid(path.as_bytes()).is_none())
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
                if let Some((zxid, cutoff)) =
                    tree.mzxid(path.as_bytes()).zip(cutoff).filter(|(zxid, cutoff)| zxid > cutoff)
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

impl World {
    /// Whether the script currently forbids writes.
    pub(crate) fn are_writes_paused(&self) -> bool {
        let step = self.session_clients.as_ref().map(|session_pool| session_pool.script_step);
        matches!(
            step,
            Some(ScriptStep::WritesPaused | ScriptStep::TransferringBack | ScriptStep::Finished)
        )
    }

    /// Describes why the session clients keep the run from ending, or returns `None` if they do
    /// not.
    pub(crate) fn sessions_busy_reason(&self) -> Option<String> {
        let mut clients = self.session_clients.as_ref()?.clients.iter().map(|slot| &slot.client);
        let client = clients.find(|client| client.session.is_open && client.has_pending())?;
        Some(format!("session client {} is waiting for a response", client.index))
    }

    /// The time until the current leader proposes the expiry of this session.
    fn time_to_expiry(&self, session_id: u64) -> Option<Nanos> {
        let leader = &self.machines[self.leader()?];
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
                .since(process.replica().cluster_time(leader.clock.local(self.now))),
        )
    }

    /// Runs one step of a client.
    pub(crate) fn step_session_client(&mut self, index: usize) {
        let Some(mut session_pool) = self.session_clients.take() else { return };
        let member_nodes = self.machines.members();
        let is_quiet =
            self.phase != Phase::Faults && session_pool.script_step != ScriptStep::NotStarted;
        let now = self.now;
        self.net.now = now;
        let timeout = session_pool.timeout;
        let acked_zxid =
            session_pool.clients.iter().map(|slot| slot.client.last_write_zxid).max().unwrap_or(0);
        let slot = &mut session_pool.clients[index];
        // Every third client sends only pings. A pending write blocks all later responses of its
        // session, and would hide the bug that a partitioned server still responds to pings.
        let request_chance = if is_quiet || index.is_multiple_of(3) { 0.0 } else { 0.4 };
        let is_idle = is_quiet && slot.client.session.is_open && !slot.client.has_pending();
        let rng = &mut slot.client.rng;
        let mut pause = Nanos(rng.between(1_000_000, 20_000_000));
        let is_racing = slot.races_expiry && slot.silent_until > now && self.phase == Phase::Faults;
        match slot.socket.state {
            DialState::Disconnected if is_racing => {
                match self.time_to_expiry(slot.client.session.id) {
                    Some(remaining) if remaining < Nanos::from_millis(rng.between(1, 8)) => {
                        slot.silent_until = now;
                        slot.socket.dial(&mut self.net, *rng.pick(&member_nodes));
                    }
                    Some(remaining) => pause = pause.min(Nanos(remaining.0 / 2)),
                    None => {}
                }
            }
            _ if slot.silent_until > now => {}
            DialState::Disconnected if rng.chance(0.3) => {
                let to = *rng.pick(&member_nodes);
                self.log(|| format!("  client {index} connects to node {to}"));
                slot.socket.dial(&mut self.net, to);
                self.stats.session_reconnects += u64::from(slot.client.session.id != 0);
            }
            DialState::Dialling(_) if now.since(slot.socket.dialled_at) > CONNECT_TIMEOUT => {
                slot.socket.close(&mut self.net)
            }
            DialState::Connected(_)
                if now.since(slot.client.received_at) > Nanos(timeout.0 / 3 * 2) && !is_idle =>
            {
                slot.disconnect(&mut self.net);
            }
            DialState::Connected(_)
                if slot.client.session.is_open
                    && self.phase == Phase::Faults
                    && rng.chance(0.004) =>
            {
                // The client reconnects at once, reconnects late, or keeps its connection and goes
                // silent.
                let silence_ms = rng.below(timeout.as_millis() * 2);
                slot.silent_until =
                    if rng.chance(0.3) { now.plus(Nanos::from_millis(silence_ms)) } else { now };
                slot.races_expiry = silence_ms % 2 == 0;
                if rng.chance(0.8) {
                    slot.disconnect(&mut self.net);
                }
            }
            DialState::Connected(_) if slot.client.session.is_open => {
                let was_closing = slot.client.is_closing();
                let request_bytes = if was_closing {
                    Vec::new()
                } else {
                    slot.client.next_requests(now, request_chance, acked_zxid)
                };
                if slot.client.is_closing() && !was_closing {
                    self.log(|| format!("  client {index} closes its session"));
                    session_pool.oracle.on_close_request(slot.client.session.id);
                }
                if !request_bytes.is_empty() {
                    self.log(|| {
                        format!("  client {index} waits for {:?}", slot.client.session.pending)
                    });
                    slot.socket.send(&mut self.net, &request_bytes);
                }
            }
            _ => {}
        }
        self.session_clients = Some(session_pool);
        self.schedule(pause, Event::SessionClient(index));
    }

    /// Delivers a network event to a client.
    pub(crate) fn on_session_client_event(&mut self, index: usize, event: OwnedNetEvent) {
        let Some(mut session_pool) = self.session_clients.take() else { return };
        let now = self.now;
        let slot = &mut session_pool.clients[index];
        match slot.socket.on_event(&mut self.net, event) {
            Some(SocketEvent::Connected) => {
                slot.handshake_at = now;
                slot.socket.send(&mut self.net, &slot.client.connect(now));
            }
            Some(SocketEvent::Received(bytes)) => {
                let was_open = slot.client.session.is_open;
                let id = slot.client.session.id;
                let oracle = &session_pool.oracle;
                let machines = &self.machines;
                let is_alive = |session| oracle.is_alive(session, machines);
                let result = slot.client.receive(&bytes, now, is_alive, &mut self.stats);
                if slot.client.session.is_open && !was_open {
                    session_pool.oracle.on_open(slot.client.session.id, slot.handshake_at);
                }
                if slot.client.session.id != id || slot.client.session.is_open != was_open {
                    let is_open = slot.client.session.is_open;
                    let new_id = slot.client.session.id;
                    self.log(|| {
                        format!("  client {index}: session {id:x}, now {new_id:x}, open {is_open}")
                    });
                }
                if slot.client.is_disconnected {
                    slot.disconnect(&mut self.net);
                }
                if let Err(error) = result {
                    self.fail(format!("{error} (session client {index})"));
                }
            }
            Some(SocketEvent::Closed) => {
                self.log(|| format!("  client {index} is disconnected"));
                slot.client.on_disconnect();
            }
            None => {}
        }
        self.session_clients = Some(session_pool);
    }

    /// Records that `node` has received bytes from the client with the index `from`.
    /// `is_current_conn` is false if the client has closed that connection.
    pub(crate) fn record_session_contact(
        &mut self,
        node: NodeId,
        from: usize,
        is_current_conn: bool,
    ) {
        let Some(session_pool) = &mut self.session_clients else { return };
        let client = &session_pool.clients[from].client;
        let is_heartbeat = is_current_conn && client.session.is_open && !client.is_closing();
        session_pool.oracle.on_contact(
            client.session.id,
            is_heartbeat,
            node,
            self.now,
            &self.machines,
            &self.net,
        );
    }

    /// Checks the session invariants after a node's turn. `has_sent_bytes` is true if the node's
    /// edge sent bytes in that turn.
    pub(crate) fn check_sessions(&mut self, node: NodeId, has_sent_bytes: bool) {
        let Some(session_pool) = &mut self.session_clients else { return };
        let machine = &self.machines[node];
        let stable_since =
            (self.phase != Phase::Faults).then(|| self.faults_ended_at.max(self.net.disturbed_at));
        let mut result = session_pool.oracle.check_node(
            machine,
            self.now,
            stable_since,
            &self.oracles,
            &self.net,
        );
        if has_sent_bytes && result.is_ok() {
            result = session_pool.oracle.check_silent_if_isolated(machine, self.now);
        }
        if let Err(error) = result {
            self.fail(error);
        }
    }

    pub(crate) fn track_partitions(&mut self) {
        if let Some(session_pool) = &mut self.session_clients {
            session_pool.oracle.track_partitions(&self.net, self.swarm.voter_count, self.now);
        }
    }

    pub(crate) fn check_session_clients(&self) -> Result<()> {
        let Some(session_pool) = &self.session_clients else { return Ok(()) };
        self.machines
            .members()
            .into_iter()
            .try_for_each(|node| session_pool.check_final_state(&self.machines[node]))
    }

    /// Advances the script that follows the fault phase, and returns true when it has finished. The
    /// script does not start until `has_recovered` is true.
    pub(crate) fn advance_script(&mut self, has_recovered: bool) -> bool {
        let Some(session_pool) = &self.session_clients else { return has_recovered };
        let now = self.now;
        let timeout = session_pool.timeout;
        let script_step = session_pool.script_step;
        let elapsed = now.since(session_pool.step_started_at);
        let next_step = match (script_step, self.leader()) {
            (ScriptStep::NotStarted, Some(_)) if has_recovered => ScriptStep::WritesPaused,
            // Wait so long that a new leader would expire the sessions if it wrongly measured their
            // timeouts from the last write.
            (ScriptStep::WritesPaused, Some(leader)) if elapsed > Nanos(timeout.0 * 2) => {
                if self.fault_rng.chance(0.5) {
                    ScriptStep::CrashLeader(
                        leader,
                        now.plus(Nanos(1_000 * self.fault_rng.between(500, 60_000))),
                    )
                } else {
                    self.send_admin_request(leader, AdminRequest::TransferLeadership(None));
                    ScriptStep::Transferring(leader)
                }
            }
            (ScriptStep::CrashLeader(leader, crash_at), _) if now >= crash_at => {
                self.crash(leader, false, false);
                ScriptStep::Transferring(leader)
            }
            (ScriptStep::Transferring(first_leader), Some(leader))
                if leader != first_leader && elapsed > Nanos(timeout.0 / 2) =>
            {
                self.send_admin_request(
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
        };
        if next_step == script_step {
            return next_step == ScriptStep::Finished;
        }
        self.log(|| format!("session script: {next_step:?}"));
        let session_pool = self.session_clients.as_mut().expect("checked above");
        session_pool.script_step = next_step;
        session_pool.step_started_at = now;
        if next_step == ScriptStep::TransferringBack {
            // Two clients keep their connections open but stop sending.
            session_pool.clients.iter_mut().take(2).for_each(|slot| slot.silent_until = Nanos::MAX);
        }
        false
    }
}

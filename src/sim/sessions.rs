//! ZooKeeper clients that test sessions against a full cluster (`--sessions`). Each has its own machine on the virtual network.
//! They switch servers, go silent and reconnect while faults hit the nodes.
//!
//! After the fault phase, the clients follow a script that random faults would rarely produce. Writes stop for a while. Then
//! leadership moves, possibly with a write in flight, and moves back. Finally some clients go silent.

mod client;
mod oracle;

use anyhow::{Result, bail};
use client::{Client, Cutoff};
use oracle::SessionOracle;
use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, NodeId, Rng};
use quorate_pipeline::message::AdminRequest;

use crate::faults::{Fault, SwarmConfig};
use crate::machine::Machine;
use crate::net::{OwnedNetEvent, address, session_client_id as machine};
use crate::phases::Phase;
use crate::world::{Event, World};

/// The timeout for connecting, longer than the network's own. It is needed because a server that dies while accepting never
/// responds.
const CONNECT_TIMEOUT: Nanos = Nanos(5_000_000_000);

/// Counts what the clients have seen, to show that a sweep has covered it.
#[derive(Clone, Copy, Debug, Default)]
struct SessionStats {
    replies: u64,
    events: u64,
    missed_events: u64,
    reconnects: u64,
}

/// The state of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DialState {
    Disconnected,
    Dialling(u64),
    Connected(ConnId),
}

struct SessionClient {
    client: Client,
    state: DialState,
    /// When the client sent its handshake.
    handshake_at: Nanos,
    outbox: Vec<u8>,
    sending: bool,
    dials: u64,
    dialled_at: Nanos,
    silent_until: Nanos,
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
    clients: Vec<SessionClient>,
    pub oracle: SessionOracle,
    timeout: Nanos,
    script_step: ScriptStep,
    step_started_at: Nanos,
    stats: SessionStats,
}

impl SessionClients {
    /// Generates a configuration with several voters, so that a node can be partitioned from a majority. It disables
    /// `Fault::ChangeMembers` and the epilogue.
    pub fn random_swarm(rng: &mut Rng) -> SwarmConfig {
        loop {
            let mut swarm = SwarmConfig::random(rng);
            if swarm.voters > 1 {
                swarm.enabled_faults.retain(|kind| *kind != Fault::ChangeMembers);
                (swarm.loses_all_copies, swarm.restores_old_disk) = (false, false);
                return swarm;
            }
        }
    }

    pub fn new(rng: &mut Rng, swarm: &SwarmConfig) -> SessionClients {
        let timeout_ms = rng.between(1_500, 3_000);
        let timeout = Nanos::from_millis(timeout_ms);
        let new_client = |index| SessionClient {
            client: Client::new(index, timeout_ms as i32, rng.fork()),
            state: DialState::Disconnected,
            handshake_at: Nanos(0),
            outbox: Vec::new(),
            sending: false,
            dials: 0,
            dialled_at: Nanos(0),
            silent_until: Nanos(0),
        };
        let clients = (0..6).map(new_client).collect();
        let oracle = SessionOracle::new(timeout, swarm);
        SessionClients {
            clients,
            oracle,
            timeout,
            script_step: ScriptStep::NotStarted,
            step_started_at: Nanos(0),
            stats: SessionStats::default(),
        }
    }

    pub fn client_count(&self) -> usize {
        self.clients.len()
    }

    /// Whether the script currently forbids writes.
    fn are_writes_paused(&self) -> bool {
        matches!(self.script_step, ScriptStep::WritesPaused | ScriptStep::TransferringBack | ScriptStep::Finished)
    }

    /// Describes why the run cannot end yet.
    fn busy_reason(&self) -> Option<String> {
        let busy = self.clients.iter().find(|actor| actor.client.session.is_open && actor.client.has_pending());
        busy.map(|actor| format!("session client {} is waiting for a response", actor.client.index))
    }

    /// Checks the clients' watches, ephemeral znodes and unacknowledged creates against a node's final state.
    fn check_final_state(&self, machine: &Machine) -> Result<()> {
        let Some(process) = &machine.process else { return Ok(()) };
        let tree = process.core.apply.machine().tree();
        for SessionClient { client, .. } in &self.clients {
            let index = client.index;
            for (path, watch_zxid) in client.pending_watches() {
                let current_zxid = tree.mzxid(path.as_bytes());
                if current_zxid != Some(watch_zxid) {
                    bail!(
                        "26: client {index}'s watch of {path} was set at zxid {watch_zxid}, and got no event for {current_zxid:?}"
                    );
                }
            }
            if let Some(path) = client.expected_ephemerals().find(|path| tree.mzxid(path.as_bytes()).is_none()) {
                bail!("23: client {index} has a live session, but its ephemeral {path} is missing");
            }
            for create in &client.unknown_creates {
                let cutoff = match create.cutoff {
                    Cutoff::NextResponse => continue,
                    Cutoff::Zxid(zxid) => zxid,
                    Cutoff::SessionEnd(session) => match self.oracle.end_zxids.get(&session) {
                        Some(&zxid) => zxid,
                        None => continue,
                    },
                };
                if let Some(zxid) = tree.mzxid(create.path.as_bytes()).filter(|&zxid| zxid > cutoff) {
                    bail!(
                        "22: client {index}'s {} was created at {zxid}, but its session had moved or ended by {cutoff}",
                        create.path
                    );
                }
            }
        }
        Ok(())
    }
}

impl World {
    pub(crate) fn are_writes_paused(&self) -> bool {
        self.session_clients.as_ref().is_some_and(|pool| pool.are_writes_paused())
    }

    pub(crate) fn sessions_busy_reason(&self) -> Option<String> {
        self.session_clients.as_ref()?.busy_reason()
    }

    /// Runs one step of a client.
    pub(crate) fn step_session_client(&mut self, index: usize) {
        let Some(mut pool) = self.session_clients.take() else { return };
        let endpoints = self.endpoints();
        let is_quiet = self.phase != Phase::Faults && pool.script_step != ScriptStep::NotStarted;
        let now = self.now;
        self.net.now = now;
        let timeout = pool.timeout;
        let acked_zxid = pool.clients.iter().map(|actor| actor.client.last_write_zxid).max().unwrap_or(0);
        let actor = &mut pool.clients[index];
        // Every third client only pings. A pending write would block all responses, and so hide a partitioned server that
        // responds to pings.
        let request_rate = if is_quiet || index.is_multiple_of(3) { 0.0 } else { 0.4 };
        let idle = is_quiet && actor.client.session.is_open && !actor.client.has_pending();
        let rng = &mut actor.client.rng;
        let pause = Nanos(rng.between(1_000_000, 20_000_000));
        match actor.state {
            _ if actor.silent_until > now => {}
            DialState::Disconnected if rng.chance(0.3) => {
                let to = *rng.pick(&endpoints);
                actor.dials += 1;
                actor.dialled_at = now;
                actor.state = DialState::Dialling(actor.dials);
                self.log(|| format!("  client {index} connects to node {to}"));
                self.net.for_node(machine(index)).dial(actor.dials, address(to));
                pool.stats.reconnects += u64::from(actor.client.session.id != 0);
            }
            DialState::Dialling(_) if now.since(actor.dialled_at) > CONNECT_TIMEOUT => {
                actor.state = DialState::Disconnected
            }
            DialState::Connected(_) if now.since(actor.client.received_at) > Nanos(timeout.0 / 3 * 2) && !idle => {
                self.disconnect_session_client(actor);
            }
            DialState::Connected(_)
                if actor.client.session.is_open && self.phase == Phase::Faults && rng.chance(0.004) =>
            {
                // The client reconnects at once, reconnects late, or keeps its connection and goes silent.
                let silence_ms = rng.below(timeout.as_millis() * 2);
                actor.silent_until = if rng.chance(0.3) { now.plus(Nanos::from_millis(silence_ms)) } else { now };
                if rng.chance(0.8) {
                    self.disconnect_session_client(actor);
                }
            }
            DialState::Connected(_) if actor.client.session.is_open => {
                let was_closing = actor.client.is_closing();
                let out =
                    if was_closing { Vec::new() } else { actor.client.next_requests(now, request_rate, acked_zxid) };
                if actor.client.is_closing() && !was_closing {
                    self.log(|| format!("  client {index} closes its session"));
                    pool.oracle.on_close_request(actor.client.session.id);
                }
                if !out.is_empty() {
                    self.log(|| format!("  client {index} waits for {:?}", actor.client.session.pending));
                    actor.outbox.extend_from_slice(&out);
                    self.flush_session_client(actor);
                }
            }
            _ => {}
        }
        self.session_clients = Some(pool);
        self.schedule(pause, Event::SessionClient(index));
    }

    fn flush_session_client(&mut self, actor: &mut SessionClient) {
        if let DialState::Connected(conn) = actor.state
            && !actor.sending
            && !actor.outbox.is_empty()
        {
            actor.sending = true;
            self.net.for_node(machine(actor.client.index)).send(conn, std::mem::take(&mut actor.outbox));
        }
    }

    fn disconnect_session_client(&mut self, actor: &mut SessionClient) {
        if let DialState::Connected(conn) = actor.state {
            self.net.for_node(machine(actor.client.index)).close(conn);
        }
        actor.state = DialState::Disconnected;
        (actor.sending, actor.outbox) = (false, Vec::new());
        actor.client.on_disconnect();
    }

    /// Delivers a network event to a client.
    pub(crate) fn on_session_client_event(&mut self, index: usize, event: OwnedNetEvent) {
        let Some(mut pool) = self.session_clients.take() else { return };
        let now = self.now;
        self.net.now = now;
        let actor = &mut pool.clients[index];
        match event {
            OwnedNetEvent::Dialled { token, conn } if actor.state == DialState::Dialling(token) => {
                actor.state = DialState::Connected(conn);
                actor.handshake_at = now;
                actor.outbox = actor.client.connect(now);
                self.flush_session_client(actor);
            }
            OwnedNetEvent::Dialled { conn, .. } => self.net.for_node(machine(index)).close(conn),
            OwnedNetEvent::DialFailed { token, .. } if actor.state == DialState::Dialling(token) => {
                actor.state = DialState::Disconnected
            }
            OwnedNetEvent::Sent { conn, .. } if actor.state == DialState::Connected(conn) => {
                actor.sending = false;
                self.flush_session_client(actor);
            }
            OwnedNetEvent::Bytes { conn, bytes } if actor.state == DialState::Connected(conn) => {
                let was_open = actor.client.session.is_open;
                let id = actor.client.session.id;
                let (oracle, machines) = (&pool.oracle, &self.machines);
                let is_alive = |session| oracle.is_alive(session, machines);
                let result = actor.client.receive(&bytes, false, now, is_alive, &mut pool.stats);
                if actor.client.session.is_open && !was_open {
                    pool.oracle.on_open(actor.client.session.id, actor.handshake_at);
                }
                if actor.client.session.id != id || actor.client.session.is_open != was_open {
                    let (open, now) = (actor.client.session.is_open, actor.client.session.id);
                    self.log(|| format!("  client {index}: session {id:x}, now {now:x}, open {open}"));
                }
                if actor.client.is_disconnected() {
                    self.disconnect_session_client(actor);
                }
                if let Err(error) = result {
                    self.fail(error);
                }
            }
            OwnedNetEvent::Closed { conn, .. } if actor.state == DialState::Connected(conn) => {
                self.log(|| format!("  client {index} is disconnected"));
                actor.state = DialState::Disconnected;
                (actor.sending, actor.outbox) = (false, Vec::new());
                actor.client.on_disconnect();
            }
            _ => {}
        }
        self.session_clients = Some(pool);
    }

    /// Records that a node has received bytes from a client. `is_current_conn` is false if the client has already closed that connection.
    pub(crate) fn record_session_contact(&mut self, node: NodeId, from: usize, is_current_conn: bool) {
        let Some(pool) = &mut self.session_clients else { return };
        let client = &pool.clients[from].client;
        let open = is_current_conn && client.session.is_open && !client.is_closing();
        pool.oracle.on_contact(client.session.id, open, node, self.now, &self.machines, &self.net);
    }

    /// Checks the session invariants after a node's turn. `sent_bytes` means that its edge sent bytes in that turn.
    pub(crate) fn check_sessions(&mut self, node: NodeId, sent_bytes: bool) {
        let Some(pool) = &mut self.session_clients else { return };
        let machine = &self.machines[usize::from(node.0) - 1];
        let stable_since = (self.phase != Phase::Faults).then(|| self.faults_ended_at.max(self.net.disturbed_at));
        let mut result = pool.oracle.check_node(machine, self.now, stable_since, &self.oracles, &self.net);
        if sent_bytes && result.is_ok() {
            result = pool.oracle.check_silent_if_isolated(machine, self.now);
        }
        if let Err(error) = result {
            self.fail(error);
        }
    }

    pub(crate) fn track_partitions(&mut self) {
        if let Some(pool) = &mut self.session_clients {
            pool.oracle.track_partitions(&self.net, self.swarm.voters, self.now);
        }
    }

    pub(crate) fn check_session_clients(&self) -> Result<()> {
        let Some(pool) = &self.session_clients else { return Ok(()) };
        self.machines
            .iter()
            .filter(|machine| machine.should_run)
            .try_for_each(|machine| pool.check_final_state(machine))
    }

    pub(crate) fn collect_session_stats(&mut self) {
        let Some(pool) = &self.session_clients else { return };
        let SessionStats { replies, events, missed_events, reconnects } = pool.stats;
        self.stats.session_replies = replies;
        self.stats.session_events = events;
        self.stats.session_missed = missed_events;
        self.stats.session_reconnects = reconnects;
        self.stats.sessions_expired = pool.oracle.expired;
    }

    /// Advances the script and returns true when it has finished. The script starts once the cluster `has_recovered` from the
    /// faults.
    pub(crate) fn advance_script(&mut self, has_recovered: bool) -> bool {
        let Some(pool) = &self.session_clients else { return has_recovered };
        let (now, timeout, script_step) = (self.now, pool.timeout, pool.script_step);
        let elapsed = now.since(pool.step_started_at);
        let next = match (script_step, self.leader()) {
            (ScriptStep::NotStarted, Some(_)) if has_recovered => ScriptStep::WritesPaused,
            // Wait long enough that a new leader would expire the sessions if it counted from the last write.
            (ScriptStep::WritesPaused, Some(leader)) if elapsed > Nanos(timeout.0 * 2) => {
                if self.fault_rng.chance(0.5) {
                    ScriptStep::CrashLeader(leader, now.plus(Nanos(1_000 * self.fault_rng.between(500, 60_000))))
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
                self.send_admin_request(leader, AdminRequest::TransferLeadership(Some(first_leader)));
                ScriptStep::TransferringBack
            }
            // The first leader may have kept or regained the leadership.
            (ScriptStep::Transferring(_), Some(_)) if elapsed > timeout => ScriptStep::TransferringBack,
            (ScriptStep::TransferringBack, Some(_))
                if elapsed > Nanos(timeout.0 * 2).plus(Nanos::from_millis(1_500)) =>
            {
                ScriptStep::Finished
            }
            (script_step, _) => script_step,
        };
        if next == script_step {
            return next == ScriptStep::Finished;
        }
        self.log(|| format!("session script:  {next:?}"));
        let pool = self.session_clients.as_mut().expect("seen above");
        (pool.script_step, pool.step_started_at) = (next, now);
        if next == ScriptStep::TransferringBack {
            // Two clients keep their connections open but stop sending.
            pool.clients.iter_mut().take(2).for_each(|actor| actor.silent_until = Nanos::MAX);
        }
        false
    }
}

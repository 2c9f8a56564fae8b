//! The clients that speak real protocols over the virtual network. The kind of world determines
//! which of them exist.

use anyhow::Result;
use quorate_base::{ConnId, Nanos, NodeId, Rng};

use crate::callers::first_seconds::{Door, FirstSeconds};
use crate::callers::{Callers, CatalogOracle};
use crate::environment::Environment;
use crate::faults::SwarmConfig;
use crate::net::OwnedNetEvent;
use crate::overload::Load;
use crate::sessions::SessionClients;
use crate::state_machine::StateMachineClients;

/// Each method does nothing for a group of clients that the world lacks. `first_seconds` exists
/// only beside `callers`, and `state_machine` and `load` only in their place.
#[derive(Default)]
pub struct DoorClients {
    sessions: Option<Box<SessionClients>>,
    callers: Option<Box<Callers>>,
    first_seconds: Option<Box<FirstSeconds>>,
    state_machine: Option<Box<StateMachineClients>>,
    /// A script controls these clients.
    pub load: Option<Load>,
}

impl DoorClients {
    pub fn add_sessions(&mut self, env: &mut Environment, sessions: SessionClients) {
        env.swarm.has_door_clients = true;
        sessions.start(env);
        self.sessions = Some(Box::new(sessions));
    }

    pub fn add_callers(&mut self, env: &mut Environment, callers: Callers) {
        env.swarm.has_door_clients = true;
        callers.start(env);
        self.callers = Some(Box::new(callers));
    }

    pub fn add_first_seconds(&mut self, env: &mut Environment) {
        let callers = self.callers.as_mut().expect("the callers are added first");
        self.first_seconds = Some(Box::new(FirstSeconds::start(env, callers)));
    }

    pub fn add_state_machine_clients(&mut self, env: &mut Environment, rng: Rng) {
        env.swarm.has_door_clients = true;
        self.state_machine = Some(Box::new(StateMachineClients::start(env, rng)));
    }

    pub fn add_load(&mut self, env: &mut Environment) {
        env.swarm.has_door_clients = true;
        self.load = Some(Load::default());
    }

    // The clients' own events.

    pub fn step_session_client(&mut self, env: &mut Environment, index: usize) {
        if let Some(sessions) = &mut self.sessions {
            sessions.step(env, index);
        }
    }

    pub fn step_caller(&mut self, env: &mut Environment, client_id: usize) {
        if let Some(callers) = &mut self.callers {
            callers.step(env, client_id);
        }
        if let Some(clients) = &mut self.state_machine {
            clients.step(env, client_id);
        }
        if let Some(load) = &mut self.load {
            load.step(env, client_id);
        }
    }

    pub fn step_first_seconds(&mut self, env: &mut Environment) {
        if let Some(first_seconds) = &mut self.first_seconds {
            first_seconds.step(env);
        }
    }

    pub fn on_session_client_event(
        &mut self,
        env: &mut Environment,
        index: usize,
        event: OwnedNetEvent,
    ) {
        if let Some(sessions) = &mut self.sessions {
            sessions.on_event(env, index, event);
        }
    }

    /// Delivers a network event to the reader or the ordinary client with this id.
    pub fn on_caller_event(
        &mut self,
        env: &mut Environment,
        client_id: usize,
        event: OwnedNetEvent,
    ) {
        if let Some(clients) = &mut self.state_machine {
            return clients.on_event(env, client_id, event);
        }
        if let Some(load) = &mut self.load {
            return load.on_event(env, client_id, event);
        }

        let Some(callers) = &mut self.callers else { return };
        match (Door::of_reader(client_id), &mut self.first_seconds) {
            (None, _) => callers.on_event(env, client_id, event),
            (Some(door), Some(first_seconds)) => first_seconds.on_event(env, callers, door, event),
            (Some(_), None) => {}
        }
    }

    // Observing the nodes.

    pub fn on_node_started(&mut self, env: &mut Environment, node: NodeId) {
        let Some(callers) = &mut self.callers else { return };
        callers.update_model(env, node); // Start recording applied batches.

        if let Some(first_seconds) = &mut self.first_seconds {
            first_seconds.on_node_started(env, callers, node);
        }
    }

    /// Records that `node` has received bytes on this connection.
    pub fn on_bytes_received(&mut self, env: &Environment, node: NodeId, conn: ConnId) {
        if let Some(sessions) = &mut self.sessions {
            sessions.record_contact(env, node, conn);
        }
    }

    pub fn track_partitions(&mut self, env: &Environment) {
        if let Some(sessions) = &mut self.sessions {
            sessions.track_partitions(env);
        }
    }

    /// Updates and checks the callers' models after a node's turn.
    pub fn check_models(&mut self, env: &mut Environment, node: NodeId) {
        if let Some(callers) = &mut self.callers {
            callers.update_model(env, node);
            callers.check_catalog(env, node);
            callers.check_recipes(env, node);
        }
    }

    pub fn check_sessions(&mut self, env: &mut Environment, node: NodeId, has_sent_bytes: bool) {
        if let Some(sessions) = &mut self.sessions {
            let result = sessions.check_turn(env, node, has_sent_bytes);
            env.fail_on_error(result);
        }
    }

    /// The oracle for the Consul catalog, if this world has Consul clients.
    pub fn catalog_oracle(&mut self, swarm: &SwarmConfig) -> Option<&mut CatalogOracle> {
        let callers = self.callers.as_mut().filter(|_| swarm.has_consul_clients)?;
        Some(callers.catalog_oracle())
    }

    // The clients' scripts.

    /// Returns true if a scripted outage replaces the random fault that is due.
    pub fn step_outage(&mut self, env: &mut Environment) -> bool {
        self.first_seconds.as_mut().is_some_and(|first_seconds| first_seconds.step_outage(env))
    }

    /// Returns true if the healing phase may end.
    pub fn advance_script(&mut self, env: &mut Environment, has_recovered: bool) -> bool {
        match &mut self.sessions {
            Some(sessions) => sessions.advance_script(env, has_recovered),
            None => has_recovered,
        }
    }

    pub fn are_writes_paused(&self) -> bool {
        self.sessions.as_ref().is_some_and(|sessions| sessions.are_writes_paused())
    }

    pub fn stop_one_server(&mut self, env: &mut Environment, elapsed: Nanos) {
        if let Some(callers) = &mut self.callers {
            callers.stop_one_server(env, elapsed);
        }
    }

    // The end of a run.

    /// Describes why these clients keep the run from ending, or returns `None` if they do not.
    pub fn busy_reason(&self, env: &Environment) -> Option<String> {
        let reason = self.sessions.as_ref().and_then(|sessions| sessions.busy_reason());
        let reason = reason.or_else(|| self.state_machine.as_ref()?.busy_reason());
        reason.or_else(|| self.callers.as_ref()?.busy_reason(env))
    }

    pub fn check_final_state(&self, env: &Environment) -> Result<()> {
        if let Some(sessions) = &self.sessions {
            sessions.check_final_state(&env.cluster)?;
        }
        if let Some(callers) = &self.callers {
            callers.check_final_state(&env.cluster)?;
        }
        if let Some(clients) = &self.state_machine {
            clients.check_final_state(&env.cluster)?;
        }
        Ok(())
    }

    pub fn export_stats(&self, env: &mut Environment) {
        if let Some(sessions) = &self.sessions {
            env.stats.sessions_expired = sessions.expired_count();
        }
        if let Some(callers) = &self.callers {
            callers.export_stats(&mut env.stats);
        }
    }
}

//! Passes the events of a world to the clients of the load.

use std::collections::BTreeMap;

use anyhow::Result;
use quorate_base::{ConnId, Nanos, NodeId};

use super::client::{self, Client, ClientConfig, STEP_INTERVAL};
use crate::environment::Environment;
use crate::event::Event;
use crate::net::{OwnedNetEvent, caller_id};

/// The number of dial tokens of each client.
const TOKENS_PER_CLIENT: u64 = 1 << 40;

#[derive(Default)]
pub struct Load {
    pub clients: Vec<Client>,
    /// The token with which each connection was dialled, by its machine.
    tokens: BTreeMap<(NodeId, ConnId), u64>,
}

impl Load {
    /// Adds a client that connects, and then stays idle. Returns its index.
    pub fn add(&mut self, env: &mut Environment, config: ClientConfig) -> usize {
        if self.clients.iter().all(|client| client.config.address() != config.address()) {
            env.net.start(config.address());
        }

        let index = self.clients.len();
        self.clients.push(Client::new(config, index as u64 * TOKENS_PER_CLIENT));
        let delay = Nanos(env.fault_rng.below(STEP_INTERVAL.0));
        env.schedule(delay, Event::Caller(index));
        index
    }

    pub fn step(&mut self, env: &mut Environment, index: usize) {
        env.net.now = env.now();
        let result = self.clients[index].step(&mut env.net);
        self.check(env, index, result);
        env.schedule(STEP_INTERVAL, Event::Caller(index));
    }

    /// Handles an event for the machine of this caller.
    pub fn on_event(&mut self, env: &mut Environment, caller: usize, event: OwnedNetEvent) {
        let machine = caller_id(caller);
        let token = match event {
            OwnedNetEvent::Dialled { token, conn } => {
                self.tokens.insert((machine, conn), token);
                token
            }
            OwnedNetEvent::DialFailed { token, .. } => token,
            OwnedNetEvent::Bytes { conn, .. }
            | OwnedNetEvent::Sent { conn, .. }
            | OwnedNetEvent::Closed { conn, .. } => self.tokens[&(machine, conn)],
            OwnedNetEvent::Accepted { .. } | OwnedNetEvent::Datagrams { .. } => return,
        };

        let index = (token / TOKENS_PER_CLIENT) as usize;
        let connection_index = client::connection_index(token % TOKENS_PER_CLIENT);
        let result = self.clients[index].on_event(&mut env.net, connection_index, event);
        self.check(env, index, result);
    }

    fn check(&self, env: &mut Environment, index: usize, result: Result<()>) {
        if let Err(error) = result {
            env.fail(format!("{error} (client {index} of {:?})", self.clients[index].config.door));
        }
    }
}

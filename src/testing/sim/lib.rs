//! A deterministic simulator that runs the production stages on a virtual clock, virtual disks and
//! a virtual network.
//!
//! Start with [`run::run`], which runs one seed, and with `World`, which holds one simulated
//! cluster and its clients. A world runs on one thread, takes all its events from one queue, and
//! derives every random choice from its seed. The same seed gives the same trace, byte for byte, so
//! `quorate-sim --seed S --trace` replays a failure.
//!
//! The code has three layers, and none imports a higher one:
//!
//! - `Environment` holds what every world has: the `Timeline` with its clock and events, the
//!   `Cluster` of hosts, the network, the clients of the register realm, and the oracles.
//! - The actors work on the environment: `FaultInjector`, `DoorClients`, `Outsiders` and
//!   `Epilogue`.
//! - `World` passes each event to its actor, and ends the phases. `setup` builds the world of each
//!   scenario.
//!
//! Terms used in this crate:
//!
//! - A *swarm* is the random set of faults and parameters that a seed selects, as in swarm testing.
//! - The *fault phase* is the first phase of a run, in which faults are injected.
//! - A *virtual edge* stands in for the edge stage, and puts requests directly into a node's
//!   channels.
//! - An *oracle* checks an invariant. Failure messages begin with the invariant's number, which
//!   `README.md` explains.
//! - *Clients* use the register realm directly. *Callers* and *session clients* speak real
//!   protocols over the virtual network.

pub mod atlas;
mod callers;
mod clients;
mod cluster;
mod cores;
mod data_loss;
mod datacenters;
pub mod disk;
mod door_clients;
mod durability;
mod environment;
mod epilogue;
mod event;
mod faults;
mod final_checks;
pub mod host;
mod inject;
#[cfg(test)]
mod model_checker;
pub mod net;
mod oracles;
mod outsiders;
mod overload;
mod phases;
pub mod playground;
mod probes;
mod random;
mod resources;
pub mod run;
pub mod scenario;
mod service;
mod sessions;
mod setup;
mod stale_writes;
mod state_machine;
pub mod stats;
mod storage;
#[cfg(test)]
mod tests;
mod timeline;
mod trace_check;
mod turn;
mod world;
mod zk_session;

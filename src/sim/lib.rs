//! A deterministic simulator that runs the production stages on a virtual clock, virtual disks and a virtual network.
//!
//! Start with [`world::World`], which holds one simulated cluster and its clients, and [`run::run`], which runs one seed. A world
//! runs on one thread, takes all its events from one heap, and draws every random choice from its seed. The same seed gives the
//! same trace, byte for byte, so `quorate-sim --seed S --trace` replays a failure.
//!
//! Terms used in this crate:
//!
//! - A *swarm* is the set of faults and parameters that a seed has drawn.
//! - The *storm* is the first phase of a run, in which faults are injected.
//! - An *oracle* checks an invariant. Failure messages begin with the invariant's number, which `README.md` explains.
//! - *Clients* use the register realm directly. *Callers* and *guests* speak real protocols over the virtual network.

pub mod atlas;
pub mod callers;
pub mod clients;
pub mod cores;
pub mod disk;
mod epilogue;
pub mod faults;
mod impostors;
mod inject;
mod lives;
pub mod machine;
pub mod net;
pub mod notes;
pub mod oracles;
mod phases;
mod probes;
pub mod run;
mod schemes;
mod service;
pub mod sessions;
pub mod small;
pub mod strangers;
pub mod tally;
#[cfg(test)]
mod tests;
mod verdict;
pub mod world;
mod zk_session;

//! A deterministic simulator that runs the production stages on a virtual clock, virtual disks and
//! a virtual network.
//!
//! Start with [`run::run`], which runs one seed, and with `World`, which holds one simulated
//! cluster and its clients. A world runs on one thread, takes all its events from one queue, and
//! derives every random choice from its seed. The same seed gives the same trace, byte for byte, so
//! `quorate-sim --seed S --trace` replays a failure.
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
mod consensus;
mod cores;
mod datacenters;
pub mod disk;
mod durability;
mod elections;
mod epilogue;
mod faults;
mod final_checks;
mod impostors;
mod inject;
mod lifecycle;
pub mod machine;
#[cfg(test)]
mod model_checker;
pub mod net;
mod oracles;
mod outsiders;
mod phases;
pub mod playground;
mod probes;
pub mod run;
mod service;
mod sessions;
mod stale_writes;
pub mod stats;
mod storage;
mod targeted_faults;
#[cfg(test)]
mod tests;
mod trace_check;
mod world;
mod zk_session;

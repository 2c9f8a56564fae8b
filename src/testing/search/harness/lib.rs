//! One node with all of its real stages in one thread, for the cost search and the fuzzers.
//! `../README.md` describes both.
//!
//! Start with [`Node`], which takes [`Event`]s and measures each [`Turn`]. [`Host`] adds a memory
//! budget, restarts and backups. The door tests and the simulated clusters of the searches use only
//! [`builder`].

pub mod builder;
mod bystander;
pub mod fixture;
pub mod fuzz;
pub mod heap;
mod host;
mod keys;
mod node;
mod ports;
mod probes;

pub use fixture::{Protocol, Setup};
pub use host::{Action, ApplyBudget, Host, Totals};
pub use node::{Event, Node, ROUND_BYTES, Turn, cpu_time};
pub use ports::MemoryPorts;

//! The executable specification of the consensus protocol. It shares no code with the server.
//!
//! Read `state`, then `steps`, then `safety`. `docs/protocol.md` explains the protocol.
//!
//! [`Cluster::check`] decides whether a node may take a [`Step`], and [`Cluster::apply`] takes it.
//! The model checker in `model` tries all steps of small clusters. The simulator passes the steps
//! of the real replicas to the same two functions.

#[cfg(test)]
mod model;
mod safety;
mod state;
mod steps;

pub use safety::PROPERTIES;
pub use state::{
    ANY_INCARNATION, Cluster, Disk, Entry, Epoch, Log, Loss, Message, Node, Promise, Role, Rule,
    Voters,
};
pub use steps::Step;

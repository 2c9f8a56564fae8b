//! The stages between a client's socket and the replicated state.
//!
//! Start with [`node::Core`], which creates and connects the stages. Then read [`stages::Stages::round`], which runs them.
//!
//! | stage | job |
//! |---|---|
//! | [`edge`] | serves client connections through the doors |
//! | [`order`] | gathers commands into batches and drives the consensus algorithm |
//! | [`store`] | writes the log, the snapshots and the checkpoints |
//! | [`peer`] | exchanges messages with other nodes |
//! | [`apply`] | applies committed batches to the state and answers reads |
//!
//! A stage is a plain struct: its `on_*` methods take input, and `turn` does a bounded amount of work. Stages send each other
//! [`parcel`]s through bounded queues, the [`lane`]s. They use no threads, sockets or files, so the simulator runs the same code.
//!
//! Only [`layout`] decides which stages share a thread. [`station`] is the interface between a thread's event loop and its
//! stages.

pub mod account;
pub mod apply;
pub mod checkpoints;
pub mod edge;
pub mod lane;
pub mod layout;
pub mod node;
pub mod order;
pub mod parcel;
pub mod peer;
pub mod reads_after;
pub mod snapshot_files;
pub mod snapshots;
pub mod stages;
pub mod station;
pub mod store;
pub mod strangers;
pub mod volume;

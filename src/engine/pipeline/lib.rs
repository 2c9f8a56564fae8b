//! The stages between a client's socket and the replicated state.
//!
//! Start with [`node::CoreStages`], which creates and connects the stages. Then read
//! [`stages::Stages::run_round`], which runs them.
//!
//! | stage | job |
//! |---|---|
//! | [`edge`] | serves client connections through the doors, and short reads through the [`gate`] |
//! | [`order`] | gathers commands into batches and drives the consensus algorithm |
//! | [`wal_writer`] | writes the log |
//! | [`peer`] | exchanges messages with other nodes |
//! | [`apply`] | applies committed batches to the state and serves the other reads |
//! | [`checkpoint`](quorate_checkpoint) | writes checkpoints, and reads evicted leaves |
//!
//! A write is batched in `Order::propose_batches`, made durable in `wal_writer/appender.rs`, and
//! committed once a majority has acknowledged it. The documentation of [`order`] lists each step.
//!
//! A stage is a plain struct: its `on_*` methods take input, and `turn` does a bounded amount of
//! work. Stages send each other [`message`]s through bounded queues, the
//! [channels](quorate_base::channel). They use no threads, sockets or files, so the simulator runs
//! the same code.
//!
//! Only [`layout`] decides which stages share a thread. [`stage_group`] is the interface between a
//! thread's event loop and its stages.

pub mod account;
pub mod apply;

pub mod edge;
pub mod gate;
pub mod layout;
pub mod loop_stages;
pub mod message;
pub mod node;
pub mod order;
pub mod peer;
pub mod read_barrier;
pub mod stage_group;
pub mod stages;
pub mod unauthenticated;
pub mod wal_writer;
pub mod workers;

#[cfg(test)]
mod tests;

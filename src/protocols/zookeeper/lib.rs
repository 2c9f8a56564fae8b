//! ZooKeeper's protocol. This crate performs no I/O.
//!
//! [`realm`] holds the znodes and sessions, and [`door`] serves unmodified ZooKeeper clients from
//! it. `README.md` lists the differences from ZooKeeper.

pub mod door;
mod pages;
pub mod realm;

pub use door::Server as ZooKeeper;

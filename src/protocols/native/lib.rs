//! The server's side of quorate's own protocol. This crate performs no I/O.
//!
//! [`door`] serves the realm of `quorate-kv`. The wire format and the client library are the crates
//! `quorate-frames` and `quorate-client`, so that a client need not build the server.

pub mod door;

pub use door::Server as Native;

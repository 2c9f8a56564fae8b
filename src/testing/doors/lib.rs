//! Tests that drive a door through the edge stage and the real state machines, without sockets.
//! They have a crate of their own because the pipeline depends on the doors. Begin with
//! `world::World`.

#![cfg(test)]

mod client;
mod consul;
mod etcd;
mod native;
mod world;
mod worst_case;
mod zk;

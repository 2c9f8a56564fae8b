//! Tests of real `quorate` processes, and of rules for the source. Select a module with `cargo test --test integration MODULE::`.
//!
//! The reason of an ignored test says what runs it. `scripts/test-system root` runs those that begin with "needs root". Those
//! that begin with "manual" name their own command. `scripts/test-system ignored` runs all others.

mod admin_port;
mod attacks;
mod checkpoints;
mod consul_mode;
mod dev;
mod disk;
mod ensemble;
mod equal_states;
mod etcd_mode;
mod failover;
mod faults;
mod high_latency;
mod invalid_data;
mod key_commands;
mod old_releases;
mod operator;
mod partitions;
mod peer_auth;
mod stalled_watchers;
mod startup;
mod tidy;
mod tls;
mod upgrade;

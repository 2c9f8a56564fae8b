//! Tests of real `quorate` processes, and of rules for the source. Select a module with `cargo test --test integration MODULE::`.
//!
//! The `ignore` attribute of a test says how to run the test. If the reason begins with "needs root", use `scripts/test-system
//! root`. If it begins with "manual", the test has its own command. `scripts/test-system ignored` runs all other ignored tests.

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

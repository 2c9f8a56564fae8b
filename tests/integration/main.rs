//! Tests of real `quorate` processes, and checks of the source tree's conventions. Select a module
//! with `cargo test --test integration MODULE::`.
//!
//! The reason in a test's `ignore` attribute says how to run it. If the reason begins with "needs
//! root" or "extended", use `scripts/test-system root` or `extended`. If it begins with "manual",
//! the test has its own command. `scripts/test-system ignored` runs all other ignored tests.

mod admin_port;
mod archive;
mod attacks;
mod checkpoints;
mod configuration;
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
mod limits;
mod lock_command;
mod lost_keys;
mod multiplied_sizes;
mod native_client;
mod old_releases;
mod operator;
mod partitions;
mod peer_auth;
mod placement;
mod slow_members;
mod stalled_watchers;
mod startup;
mod storage;
mod storage_figures;
mod tail;
mod tidy;
mod tls;
mod upgrade;

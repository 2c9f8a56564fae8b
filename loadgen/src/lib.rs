//! loadgen: a load generator for coordination servers.
//!
//! `commands` implements the command line, and `plan` holds the validated parameters of a run.
//! `load` runs the plan with one engine per thread. An engine takes operations from a source, sends
//! them with a protocol from `drivers`, and records their outcomes. `load::mix` runs workload
//! files, and `jobs` contains the multi-step workloads. `record` is the proxy that writes traces,
//! and `load::replay` replays them. The crate `loadgen-trace` has their format and protocols.
//!
//! `hosts` reaches other machines, `cluster` starts the servers, `check` verifies histories, and
//! `results` stores measurements and renders reports. `null` contains servers that return constant
//! responses. `tidy.rs` lists the modules in layers, and checks that each module imports only
//! modules that are listed before it.

mod check;
mod clock;
mod cluster;
mod commands;
mod drivers;
mod hosts;
mod jobs;
mod load;
mod null;
mod plan;
mod record;
mod results;
#[cfg(test)]
mod tidy;
mod types;

pub use commands::{Cli, main};

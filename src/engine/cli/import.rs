//! `quorate import` creates the data directory of a new cluster from another system's data.

mod consul;
mod etcd;
mod zookeeper;

use anyhow::Result;
use quorate_base::Index;
use quorate_runtime::config::Config;
use quorate_api::Machine;

use crate::tools::config_file;
use crate::tools::snapshot_chunks::SnapshotChunks;

#[derive(clap::Subcommand)]
pub enum Import {
    /// A snapshot of Consul.
    Consul(consul::Args),
    /// A snapshot of etcd, a copy of its data file, or a running cluster.
    Etcd(etcd::Args),
    /// A ZooKeeper server's snapshot and transaction log. The server must be stopped, or the files
    /// a copy.
    Zookeeper(zookeeper::Args),
}

pub fn run(import: Import) -> Result<()> {
    match import {
        Import::Consul(args) => consul::run(args),
        Import::Etcd(args) => etcd::run(args),
        Import::Zookeeper(args) => zookeeper::run(args),
    }
}

/// Creates the data directory with `machine` as its initial state. Returns the message for the
/// user.
fn create_data_dir(config: &Config, mut machine: Machine) -> Result<String> {
    let encoder = machine.freeze(Index(1));
    drop(machine);
    let cluster = quorate_runtime::import(config, SnapshotChunks(encoder))?;
    Ok(config_file::ready_message(config, cluster))
}

//! `quorate import` creates the data directory of a new cluster from another system's data.

mod consul;
mod etcd;
mod zookeeper;

use anyhow::Result;

#[derive(clap::Subcommand)]
pub enum Import {
    /// A snapshot of Consul.
    Consul(consul::Args),
    /// A snapshot of etcd, a copy of its data file, or a running cluster.
    Etcd(etcd::Args),
    /// A ZooKeeper server's snapshot and transaction log. The server must be stopped, or the files a copy.
    Zookeeper(zookeeper::Args),
}

pub fn run(import: Import) -> Result<()> {
    match import {
        Import::Consul(args) => consul::run(args),
        Import::Etcd(args) => etcd::run(args),
        Import::Zookeeper(args) => zookeeper::run(args),
    }
}

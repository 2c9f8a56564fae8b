//! `quorate format` creates the data directory of a new node.
//!
//! A founding member may vote from the start. A joining node must not, because it may replace a node that voted before losing its
//! disk. It gets a new incarnation and stays a learner until it is promoted.

use std::path::PathBuf;

use anyhow::Result;
use quorate_runtime as runtime;
use quorate_runtime::config;

use crate::tools::{discovery, serve, zoo_cfg};

#[derive(clap::Args)]
pub struct Args {
    /// The node's configuration file.
    #[arg(long)]
    config: Option<PathBuf>,
    /// A ZooKeeper server's configuration, for settings that neither the flags nor --config give.
    #[arg(long)]
    zoo_cfg: Option<PathBuf>,
    /// Join a cluster that exists already, or replace a member that lost its disk.
    #[arg(long)]
    join: bool,
    /// Succeed without changes if the directory is already formatted. Useful for scripts that run before each start.
    #[arg(long = "ignore-formatted")]
    once: bool,
    #[command(flatten)]
    keys: config::Args,
}

pub fn run(args: Args) -> Result<()> {
    let (mut config, _) = zoo_cfg::load_config(args.zoo_cfg.as_deref(), args.config.as_deref(), args.keys, !args.join)?;
    if args.once && serve::load_owner(&mut config)? {
        println!("{} is already formatted for node {}", config.data_dir.display(), config.node);
        return Ok(());
    }
    if args.join && config.cluster.is_none() {
        config.cluster = Some(discovery::discover_cluster_id(&config)?);
    }
    let (cluster, incarnation) = runtime::format(&config, args.join)?;
    println!("node {} of cluster {cluster} can start in {}", config.node, config.data_dir.display());
    println!("this is its incarnation {incarnation}");
    if args.join {
        println!(
            "start it, then send this to the leader's admin port: POST /member/{}?address=ADDRESS:PORT&incarnation={incarnation}",
            config.node
        );
    }
    Ok(())
}

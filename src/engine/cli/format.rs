//! `quorate format` creates the data directory of a new node.
//!
//! A founding member may vote from the start. A joining node must not vote at first, because it may
//! replace a node that voted before losing its disk. A joining node therefore gets a new
//! incarnation, and stays a learner until it is promoted.

use anyhow::Result;
use quorate_server::Registry;

use crate::config_file::{self, ConfigArgs, ConfigFormat};
use crate::{discovery, serve};

#[derive(clap::Args)]
pub struct Args {
    /// Join a cluster that exists already, or replace a member that lost its disk.
    #[arg(long)]
    join: bool,
    /// Succeed without changes if the directory is already formatted. Useful for scripts that run
    /// before each start.
    #[arg(long)]
    ignore_formatted: bool,
    #[command(flatten)]
    node: ConfigArgs,
}

pub fn run(registry: &Registry, formats: &[ConfigFormat], args: &Args) -> Result<()> {
    let mut config = args.node.load_any_format(registry, formats, !args.join)?.config;
    if args.ignore_formatted && serve::load_owner(&mut config)? {
        println!("{} is already formatted for node {}", config.data_dir.display(), config.node);
        return Ok(());
    }

    if args.join && config.cluster.is_none() {
        config.cluster = Some(discovery::discover_cluster_id(&config)?);
    }
    let (cluster, incarnation) = quorate_server::format(&config, args.join)?;

    println!("{}", config_file::ready_message(&config, cluster));
    println!("this is its incarnation {incarnation}");
    if args.join {
        let id = config.node;
        println!(
            "if node {id} has lost its disk and is still a member, run `quorate member remove {id}`"
        );
        println!(
            "start the node, then run `quorate member add {id} HOST:PORT` and `quorate member \
             promote {id}`"
        );
    }
    Ok(())
}

//! `quorate import consul SNAPSHOT`: makes a file of `consul snapshot save` the initial catalog of a new cluster: nodes,
//! services, checks, keys, prepared queries and coordinates. New indexes are above the old ones.
//!
//! Give every founding member the same file, so that all start from the same state.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use quorate_base::Index;
use quorate_doors::consul::archive::{Importer, Reader};
use quorate_doors::consul::usual_name;
use quorate_drive as drive;
use quorate_drive::config;
use quorate_realms::Machine;
use quorate_realms::catalog::Catalog;
use quorate_realms::catalog::restore::Import;

use crate::tools::import::Chunks;

#[derive(clap::Args)]
pub struct Args {
    /// A file written by `consul snapshot save`.
    file: PathBuf,
    /// Import sessions, too. They keep their locks if their clients renew them in time.
    #[arg(long)]
    sessions: bool,
    /// The node's configuration file.
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    keys: config::Args,
}

pub fn run(args: Args) -> Result<(), String> {
    let config = crate::tools::serve::checked(args.config.as_deref(), args.keys, config::Args::default())?;
    if config.members.len() > 1 && config.cluster.is_none() {
        return Err("cluster: every founding member needs the same name; pass --cluster".into());
    }
    let mut servers: Vec<String> = config.members.iter().map(|(node, _)| usual_name(*node)).collect();
    if servers.is_empty() {
        servers.push(usual_name(config.node));
    }
    let (catalog, importer) = read(
        &args.file,
        Importer::new(&config.doors.consul.datacenters.own, servers, false, args.sessions).without_login(),
    )
    .map_err(|why| format!("{}: {why}", args.file.display()))?;
    let view = Machine::with_catalog(catalog).freeze(Index(1));
    let cluster = drive::import(&config, Chunks(view)).map_err(|e| e.to_string())?;
    println!("{} up to index {}", counted(&importer.taken), importer.last_index);
    if !importer.left_out.is_empty() {
        println!("skipped as unsupported: {}", counted(&importer.left_out));
    }
    println!("node {} of cluster {cluster} can start in {}", config.node, config.data.display());
    Ok(())
}

fn counted(all: &BTreeMap<&'static str, u64>) -> String {
    all.iter().map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
}

fn read(path: &Path, importer: Importer) -> Result<(Catalog, Importer), String> {
    let mut file = File::open(path).map_err(|why| why.to_string())?;
    let (mut reader, mut import) = (Reader::new(importer), Import::default());
    let mut part = vec![0; 64 << 10];
    loop {
        let length = file.read(&mut part).map_err(|why| why.to_string())?;
        if length == 0 {
            break;
        }
        reader.take(&part[..length])?;
        reader.importer.chunk(1).into_iter().for_each(|ops| import.take(&ops));
    }
    reader.check()?;
    reader.importer.chunk(1).into_iter().for_each(|ops| import.take(&ops));
    Ok((import.finish(reader.importer.last_index), reader.importer))
}

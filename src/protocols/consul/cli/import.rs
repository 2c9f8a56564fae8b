//! `quorate import consul SNAPSHOT` imports a file from `consul snapshot save` as the initial
//! catalog of a new cluster. The import covers nodes, services, checks, keys, prepared queries and
//! coordinates. The indexes of later changes continue above the highest imported index.
//!
//! Give every founding member the same file, so that all members start from the same state.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use quorate_api::Machine;
use quorate_base::meter::Meter;
use quorate_consul::door::archive::{ArchiveReader, Importer};
use quorate_consul::door::default_node_name;
use quorate_consul::realm::Catalog;
use quorate_consul::realm::restore::CatalogImporter;

use quorate_cli::Registry;
use quorate_cli::config_file::ConfigArgs;
use quorate_cli::import::create_data_dir;
use quorate_consul::Consul;

#[derive(clap::Args)]
pub struct Args {
    /// A file written by `consul snapshot save`.
    file: PathBuf,
    /// Import sessions, too. They keep their locks if their clients renew them in time.
    #[arg(long)]
    sessions: bool,
    #[command(flatten)]
    node: ConfigArgs,
}

pub fn run(registry: &Registry, args: &Args) -> Result<()> {
    let config = args.node.load(registry)?;
    let mut servers: Vec<String> =
        config.members.iter().map(|(node, _)| default_node_name(*node)).collect();
    if servers.is_empty() {
        servers.push(default_node_name(config.node));
    }

    let datacenter = &config.protocols.get::<Consul>().datacenters.local_name;
    let importer = Importer::new(datacenter, servers, false, args.sessions);
    let (catalog, importer) =
        read_snapshot(&args.file, importer).with_context(|| args.file.display().to_string())?;

    let realms = registry.protocols.realms();
    let ready_message = create_data_dir(&config, Machine::with_realm(&realms, catalog))?;
    println!("{} up to index {}", format_counts(&importer.imported), importer.last_index);
    if !importer.skipped.is_empty() {
        println!("skipped as unsupported: {}", format_counts(&importer.skipped));
    }
    println!("{ready_message}");
    Ok(())
}

fn format_counts(counts: &BTreeMap<&'static str, u64>) -> String {
    counts.iter().map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
}

fn read_snapshot(path: &Path, importer: Importer) -> Result<(Catalog, Importer)> {
    let mut file = File::open(path)?;
    let mut reader = ArchiveReader::new(importer);
    let meter = Meter::unlimited();
    let mut import = CatalogImporter::default();
    let mut buf = vec![0; 64 << 10];

    while let length @ 1.. = file.read(&mut buf)? {
        reader.feed(&buf[..length], &meter)?;
        std::iter::from_fn(|| reader.importer.take_chunk(1))
            .for_each(|ops| import.add_slice(&ops, &meter));
    }

    reader.verify(&meter)?;
    std::iter::from_fn(|| reader.importer.take_chunk(1))
        .for_each(|ops| import.add_slice(&ops, &meter));
    Ok((import.finish(reader.importer.last_index, &meter), reader.importer))
}

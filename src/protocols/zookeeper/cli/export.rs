//! `quorate export zookeeper SNAPSHOT DATADIR` reads the znodes from a file that `quorate snapshot
//! save` has written, and converts them into a snapshot from which a ZooKeeper server can start.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use quorate_api::Meter;
use quorate_zookeeper::realm::Tree;

use quorate_cli::{Registry, private_file, snapshot};

#[derive(clap::Args)]
pub struct Args {
    /// A file written by `quorate snapshot save`.
    file: PathBuf,
    /// `dataDir` of a server without data. Give all members of an ensemble the same snapshot.
    datadir: PathBuf,
}

pub fn run(registry: &Registry, args: &Args) -> Result<()> {
    let version_dir = args.datadir.join("version-2");
    let error_context = || format!("cannot write to {}", version_dir.display());
    fs::create_dir_all(&version_dir).with_context(error_context)?;
    if fs::read_dir(&version_dir).with_context(error_context)?.next().is_some() {
        bail!("{}: there is data already; name another directory", version_dir.display());
    }

    let machine = snapshot::load(&registry.protocols.realms(), &args.file)?;
    let tree = machine.realm::<Tree>();

    let path = version_dir.join(format!("snapshot.{:x}", tree.zxid()));
    let temp_path = version_dir.join("part");
    let write_snapshot = || {
        let mut out = private_file::create(&temp_path)?;
        tree.export(&mut out, &Meter::unlimited())?;
        out.sync_all()?;
        snapshot::publish(&temp_path, &path)
    };
    write_snapshot()
        .inspect_err(|_| drop(fs::remove_file(&temp_path)))
        .with_context(error_context)?;

    let [nodes, _, _, sessions] = tree.stats();
    println!(
        "{}: {nodes} nodes and {sessions} sessions as of zxid 0x{:x}; give the file to ZooKeeper's \
         user, and a server with this dataDir starts from it",
        path.display(),
        tree.zxid()
    );
    Ok(())
}

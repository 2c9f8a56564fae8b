//! `quorate export zookeeper SNAPSHOT DATADIR`: converts the tree in a file of `quorate snapshot save` into a snapshot from which
//! a ZooKeeper server starts.

use std::fs;
use std::path::PathBuf;

use crate::tools::{private_file, snapshot};

#[derive(clap::Args)]
pub struct Args {
    /// A file written by `quorate snapshot save`.
    file: PathBuf,
    /// `dataDir` of a server without data. Give all members of an ensemble the same snapshot.
    datadir: PathBuf,
}

pub fn run(args: &Args) -> Result<(), String> {
    let inner = args.datadir.join("version-2");
    let at = |why: std::io::Error| format!("{}: {why}", inner.display());
    fs::create_dir_all(&inner).map_err(at)?;
    if fs::read_dir(&inner).map_err(at)?.next().is_some() {
        return Err(format!("{}: there is data already; name another directory", inner.display()));
    }
    let (_, _, machine) = snapshot::load(&args.file)?;
    let tree = machine.tree();
    let path = inner.join(format!("snapshot.{:x}", tree.zxid()));
    let part = inner.join("part");
    let write = || {
        let mut out = private_file::create(&part)?;
        tree.export(&mut out)?;
        out.sync_all()?;
        snapshot::publish(&part, &path)
    };
    write().inspect_err(|_| drop(fs::remove_file(&part))).map_err(at)?;
    let [nodes, _, _, sessions] = tree.facts();
    println!(
        "{}: {nodes} nodes and {sessions} sessions as of zxid 0x{:x}; give the file to ZooKeeper's user, and a server with this dataDir starts from it",
        path.display(),
        tree.zxid()
    );
    Ok(())
}

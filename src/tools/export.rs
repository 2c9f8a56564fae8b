//! `quorate export`: writes data for another system. `etcd FILE` saves a running cluster's keys, leases, users and roles, in the
//! format of `etcdctl snapshot save`. `etcdutl snapshot restore` makes an etcd cluster from that file.

mod zookeeper;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::tools::etcd_client::Caller;
use crate::tools::private_file;
use crate::tools::snapshot::publish;

#[derive(clap::Subcommand)]
pub enum Export {
    /// Save a snapshot of a running cluster for etcd.
    Etcd(Args),
    /// Make the data directory of a ZooKeeper server, from a snapshot of quorate.
    Zookeeper(zookeeper::Args),
}

#[derive(clap::Args)]
pub struct Args {
    /// Must not exist.
    file: PathBuf,
    /// The etcd door of one node.
    #[arg(long, default_value = "127.0.0.1:2379", value_name = "ADDRESS:PORT")]
    endpoint: String,
    /// NAME:PASSWORD of a user with the role root, if authentication is on.
    #[arg(long)]
    user: Option<String>,
    /// PEM file of the authorities of the door's certificate, if it uses TLS.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// PEM files of the client certificate for this door, and of its key.
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    tls_cert: Option<PathBuf>,
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

pub fn run(export: Export) -> Result<(), String> {
    match export {
        Export::Etcd(args) => etcd(args),
        Export::Zookeeper(args) => zookeeper::run(&args),
    }
}

fn etcd(args: Args) -> Result<(), String> {
    let (path, part) = (&args.file, args.file.with_added_extension("part"));
    if path.exists() {
        return Err(format!("{}: it exists; name another file", path.display()));
    }
    let bytes = save(&args, &part).and_then(|bytes| {
        publish(&part, path).map_err(|why| format!("{}: {why}", path.display()))?;
        Ok(bytes)
    });
    let bytes = bytes.inspect_err(|_| drop(std::fs::remove_file(&part)))?;
    println!(
        "{}: {bytes} bytes, checksum verified; restore it with `etcdutl snapshot restore`",
        path.display()
    );
    Ok(())
}

/// Writes the snapshot to a file, and returns its length.
fn save(args: &Args, part: &Path) -> Result<u64, String> {
    let endpoint = args.endpoint.split_once("://").map_or(&args.endpoint[..], |(_, place)| place);
    let tls = args.tls_ca.as_deref().map(|ca| (ca, args.tls_cert.as_deref().zip(args.tls_key.as_deref())));
    let user = args
        .user
        .as_ref()
        .map(|user| user.split_once(':').ok_or("--user must be NAME:PASSWORD"))
        .transpose()?;
    let mut caller = Caller::connect(endpoint, tls, user)?;
    let at = |why: io::Error| format!("{}: {why}", part.display());
    let mut out = private_file::create(part).map_err(at)?;
    let length = caller.snapshot(|bytes| out.write_all(bytes).map_err(at))?;
    out.sync_all().map_err(at)?;
    Ok(length)
}

//! `quorate export etcd FILE` saves a running cluster's keys, leases, users and roles in the format
//! of `etcdctl snapshot save`. `etcdutl snapshot restore` creates an etcd cluster from that file.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::client::EtcdClient;
use quorate_cli::nodes::TlsArgs;
use quorate_cli::private_file;
use quorate_cli::snapshot::{publish, temp_path_for};

#[derive(clap::Args)]
pub struct Args {
    /// The output file, which must not exist.
    file: PathBuf,
    /// The etcd client address of one node.
    #[arg(long, default_value = "127.0.0.1:2379", value_name = "ADDRESS:PORT")]
    endpoint: String,
    /// NAME:PASSWORD of a user with the role root, if authentication is on.
    #[arg(long)]
    user: Option<String>,
    #[command(flatten)]
    tls: TlsArgs,
}

pub fn run(args: &Args) -> Result<()> {
    let path = &args.file;
    let temp_path = temp_path_for(&args.file)?;
    let size_bytes = save(args, &temp_path).and_then(|size_bytes| {
        publish(&temp_path, path).with_context(|| path.display().to_string())?;
        Ok(size_bytes)
    });
    let size_bytes = size_bytes.inspect_err(|_| drop(std::fs::remove_file(&temp_path)))?;

    println!(
        "{}: {size_bytes} bytes, checksum verified; restore it with `etcdutl snapshot restore`",
        path.display()
    );
    Ok(())
}

/// Writes the snapshot to a file, and returns its length.
fn save(args: &Args, temp_path: &Path) -> Result<u64> {
    let endpoint =
        args.endpoint.split_once("://").map_or(&args.endpoint[..], |(_, address)| address);
    let user =
        args.user.as_ref().map(|user| user.split_once(':').context("--user must be NAME:PASSWORD"));
    let mut client = EtcdClient::connect(endpoint, args.tls.files(), user.transpose()?)?;

    let error_context = || format!("cannot write {}", temp_path.display());
    let mut file = private_file::create(temp_path).with_context(error_context)?;
    let length = client.snapshot(|bytes| file.write_all(bytes).with_context(error_context))?;
    file.sync_all().with_context(error_context)?;
    Ok(length)
}

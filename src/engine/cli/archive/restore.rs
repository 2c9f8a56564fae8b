//! `quorate archive restore` and `save` turn a past state into a data directory or a snapshot file.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use quorate_api::{Machine, Realms};
use quorate_archive::{Archive, Catalog, Replay, Target};
use quorate_base::Chain;
use quorate_base::checksum::hash128;
use quorate_observe::date;
use quorate_server::Registry;
use quorate_wal::message::Base;

use super::{ArchiveArgs, parse_target};
use crate::config_file::{self, ConfigArgs};
use crate::snapshot;
use crate::snapshot_chunks::SnapshotChunks;

/// More writes than a cluster makes in a week at a million per second.
const BUMP_DEFAULT: u64 = 1_000_000_000_000;

/// Keeps revisions exact in clients whose numbers have 53 bits.
const BUMP_MAX: u64 = 1 << 50;

/// An archive that is younger than this probably has a running archiver.
const GROWING_AGE_MS: u64 = 30_000;

#[derive(clap::Args)]
#[group(skip)]
pub struct StateArgs {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// A time such as 2026-12-31T14:03:00Z on the leader's clock, a batch's number, or `latest`.
    #[arg(long, value_name = "POINT", value_parser = parse_target)]
    at: Target,
    /// Raise revisions, zxids and Consul's indexes by N, and mark older revisions as compacted. No
    /// fencing token then repeats, and watchers read again. 0 keeps them.
    #[arg(long, value_name = "N", default_value_t = BUMP_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u64).range(..=BUMP_MAX))]
    bump_revision: u64,
}

#[derive(clap::Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    state: StateArgs,
    #[command(flatten)]
    node: Box<ConfigArgs>,
}

#[derive(clap::Args)]
pub struct SaveArgs {
    #[command(flatten)]
    state: StateArgs,
    /// The output file, which must not exist.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

struct PastState {
    machine: Machine,
    base: Base,
    summary: String,
}

impl StateArgs {
    fn rebuild(&self, archive: &Archive, catalog: &Catalog, realms: &Realms) -> Result<PastState> {
        let Replay { mut machine, mut base, unix_ms, .. } =
            Replay::to(archive, catalog, realms, self.at)?;

        if self.bump_revision > 0 {
            machine.bump_revisions(self.bump_revision);
            // Members with different states must not have the same chain.
            let seed = [base.chain.0, self.bump_revision.into()].map(u128::to_le_bytes);
            base.chain = Chain(hash128(seed.as_flattened()));
        }

        let summary = format!("the state after batch {} at {}", base.index, date::format(unix_ms));
        Ok(PastState { machine, base, summary })
    }
}

pub fn restore(registry: &Registry, args: &RestoreArgs) -> Result<()> {
    let config = args.node.load(registry)?;
    let (archive, catalog) = args.state.archive.open()?;
    ensure!(
        config.cluster != Some(archive.cluster()),
        "the restored cluster needs a new id, which keeps the old members out; change `cluster`"
    );
    if args.state.at == Target::Latest && config.members.len() > 1 {
        check_has_ended(&archive, &catalog)?;
    }
    quorate_server::check_can_format(&config)?;

    let PastState { mut machine, base, summary } =
        args.state.rebuild(&archive, &catalog, &registry.protocols.realms())?;
    let max_boot = machine.core().max_boot_count();
    let chunks = SnapshotChunks(machine.freeze(base.index));
    drop(machine);

    let cluster = quorate_server::format_from_chunks(&config, base, max_boot, chunks)?;
    println!("{summary}; {}", config_file::ready_message(&config, cluster));
    Ok(())
}

/// While an archive grows, `latest` would give each member another state.
fn check_has_ended(archive: &Archive, catalog: &Catalog) -> Result<()> {
    match archive.end(catalog)? {
        Some(end) if quorate_runtime::wall_ms() < end.unix_ms + GROWING_AGE_MS => bail!(
            "{} may still grow, but all members need the same state; pass --at {} to each",
            archive.location(),
            end.index
        ),
        _ => Ok(()),
    }
}

pub fn save(realms: &Realms, args: &SaveArgs) -> Result<()> {
    snapshot::temp_path_for(&args.to)?;
    let (archive, catalog) = args.state.archive.open()?;
    let PastState { mut machine, base, summary } =
        args.state.rebuild(&archive, &catalog, realms)?;

    snapshot::write_snapshot(&mut machine, archive.cluster(), base, &args.to)?;
    println!("{}: {summary}", args.to.display());
    Ok(())
}

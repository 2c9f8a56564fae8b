//! `quorate archive status` and `verify`.

use anyhow::{Result, ensure};
use quorate_api::Realms;
use quorate_archive::{Period, Target, Verified};
use quorate_observe::date;

use super::{ArchiveArgs, parse_relative_target};

pub fn status(args: &ArchiveArgs) -> Result<()> {
    let (archive, catalog) = args.open()?;
    println!("{}: cluster {}", archive.location(), archive.cluster());
    catalog.bad_manifests.iter().for_each(|bad_object| tracing::warn!("{bad_object}"));

    let periods = archive.periods(&catalog)?;
    ensure!(!periods.is_empty(), "the archive has no snapshot yet; see the archiver's log");
    println!("{}", Vec::from_iter(periods.iter().map(describe_period)).join("\ngap\n"));

    let end = periods[periods.len() - 1].end;
    if archive.end(&catalog)?.is_some_and(|log_end| log_end.run != end.run) {
        println!("gap, until the next snapshot");
    }
    let age_ms = quorate_runtime::wall_ms().saturating_sub(end.unix_ms);
    println!("age: {:.1} s", age_ms as f64 / 1000.0);
    Ok(())
}

fn describe_period(Period { first_snapshot, snapshot_count, end }: &Period) -> String {
    format!(
        "from {} (batch {}) to {} (batch {}), snapshots: {snapshot_count}",
        date::format(first_snapshot.unix_ms),
        first_snapshot.index,
        date::format(end.unix_ms),
        end.index
    )
}

#[derive(clap::Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// Check only what is needed from this point on: a time, a span such as 24h, a batch, or
    /// `latest` [default: the whole archive]
    #[arg(long, value_name = "POINT", value_parser = parse_relative_target)]
    since: Option<Target>,
}

pub fn verify(realms: &Realms, args: &VerifyArgs) -> Result<()> {
    let (archive, catalog) = args.archive.open()?;
    let is_early = |snapshot| args.since.is_some_and(|since| since.includes(snapshot));
    let first = catalog.snapshots.iter().rposition(is_early).unwrap_or(0);

    quorate_archive::verify(
        &archive,
        &catalog,
        &catalog.snapshots[first..],
        realms,
        print_verified,
    )?;
    println!("{}: intact", archive.location());
    Ok(())
}

fn print_verified(verified: &Verified<'_>) {
    let Verified { snapshot, end_index, end_unix_ms, digest, digest_count, has_gap } = verified;
    println!(
        "from {} (batch {}) to {} (batch {end_index}): {digest_count} digests of members match; \
         the last digest is {digest:032x}",
        date::format(snapshot.unix_ms),
        snapshot.index,
        date::format(*end_unix_ms),
    );
    if *has_gap {
        println!("gap");
    }
}

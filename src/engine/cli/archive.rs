//! `quorate archive` follows the log into an archive, looks into the past, and restores a cluster
//! or one prefix.

mod follow;
mod inspect;
pub mod live;
mod past;
mod restore;
mod restore_prefix;

use std::io;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_archive::{Archive, Catalog, Key, Location, Target};
use quorate_base::{Index, parse_duration};
use quorate_observe::date;
use quorate_server::Registry;

use self::live::KeyProtocol;

#[derive(clap::Subcommand)]
pub(crate) enum Action {
    /// Copy the committed log and regular snapshots to an archive, until stopped.
    Follow(follow::Args),
    /// Show the times to which an archive can restore.
    Status(ArchiveArgs),
    /// Replay an archive, and check its chain and its digests.
    Verify(inspect::VerifyArgs),
    /// List the changes under a prefix, with their times and authors.
    Changes(past::ChangesArgs),
    /// Print the keys under a prefix as they were.
    Show(past::ShowArgs),
    /// Write the keys under a prefix back into the running cluster. Shows the plan first.
    RestorePrefix(restore_prefix::Args),
    /// Create a data directory for a new cluster. Run this for each founding member, with the same
    /// --at, cluster and members.
    Restore(restore::RestoreArgs),
    /// Write a past state to a snapshot file, for `snapshot restore` or `export`.
    Save(restore::SaveArgs),
}

#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct ArchiveArgs {
    /// A folder, or s3://BUCKET/PREFIX. A bucket needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY,
    /// and takes AWS_SESSION_TOKEN, AWS_REGION, AWS_ENDPOINT_URL and AWS_CA_BUNDLE.
    archive: Location,
    /// The secret that encrypts the archive, such as the output of `openssl rand -hex 32`.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl ArchiveArgs {
    fn key(&self) -> Result<Option<Key>> {
        self.key_file.as_deref().map(Key::read).transpose()
    }

    fn open(&self) -> Result<(Archive, Catalog)> {
        let archive = Archive::open(&self.archive, self.key()?)?;
        let catalog = archive.catalog()?;
        Ok((archive, catalog))
    }
}

pub(crate) fn run(
    registry: &Registry,
    protocols: &[KeyProtocol],
    action: Action,
) -> Result<ExitCode> {
    crate::serve::init_logging(tracing::Level::INFO, &[]);

    let realms = &registry.protocols.realms();
    let result = match action {
        Action::Follow(args) => follow::run(args),
        Action::Status(args) => inspect::status(&args),
        Action::Verify(args) => inspect::verify(realms, &args),
        Action::Changes(args) => ignore_closed_output(past::list_changes(realms, protocols, &args)),
        Action::Show(args) => ignore_closed_output(past::show(realms, protocols, &args)),
        Action::RestorePrefix(args) => return restore_prefix::run(realms, protocols, &args),
        Action::Restore(args) => restore::restore(registry, &args),
        Action::Save(args) => restore::save(realms, &args),
    };
    result.map(|()| ExitCode::SUCCESS)
}

/// Lets a command end silently when a program such as `head` closes its output. The default action
/// of SIGPIPE would also end it when the store closes a connection.
fn ignore_closed_output(result: Result<()>) -> Result<()> {
    let is_closed = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    match result {
        Err(error) if error.downcast_ref().is_some_and(is_closed) => Ok(()),
        result => result,
    }
}

fn parse_target(text: &str) -> Result<Target> {
    let batch = text.parse().ok().map(|index| Target::Batch(Index(index)));
    batch
        .or_else(|| date::parse(text).map(Target::Time))
        .or((text == "latest").then_some(Target::Latest))
        .context("neither a time such as 2026-12-31T14:03:00Z, nor a batch's number, nor `latest`")
}

/// Like `parse_target`, but also accepts a duration, which means that long ago.
fn parse_relative_target(text: &str) -> Result<Target> {
    let Ok(span) = parse_span(text) else { return parse_target(text) };
    Ok(Target::Time(quorate_runtime::wall_ms().saturating_sub(span.as_millis() as u64)))
}

/// Parses a duration such as `90s` or `1h30m`, or a number of days such as `7d`.
fn parse_span(text: &str) -> Result<Duration> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<NonZeroU16>().ok());
    match days {
        Some(days) => Ok(Duration::from_hours(24 * u64::from(days.get()))),
        None => Ok(Duration::from_nanos(parse_duration(text)?.0)),
    }
}

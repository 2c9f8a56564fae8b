//! `quorate archive restore-prefix` writes past keys back into the running cluster.
//!
//! The plan compares the past keys with the live ones, and each write is conditional on what the
//! plan has seen. The command keeps no state, so a second run continues an interrupted one.

use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use quorate_api::Realms;
use quorate_api::keyspace::{Entry, Selection};
use quorate_archive::{Replay, Target};
use quorate_observe::date;

use super::live::{KeyProtocol, LiveKey, LiveKeys, PutOutcome, Server};
use super::parse_relative_target;
use super::past::{PrefixArgs, Scope};
use crate::error::Hint;
use crate::nodes::{TlsArgs, read_cluster_file};
use crate::output::escape;

/// The number of connections that read or write at once.
const CONNECTIONS_MAX: usize = 8;

/// The exit status if the plan was not carried out completely.
const EXIT_INCOMPLETE: u8 = 3;

#[derive(clap::Args)]
#[group(skip)]
#[command(after_help = "Exit status 3: the plan was only shown, or some of its writes failed.")]
pub struct Args {
    #[command(flatten)]
    prefix: PrefixArgs,
    /// A time such as 2026-12-31T14:03:00Z, a span such as 10m before now, or a batch's number.
    #[arg(long, value_name = "POINT", value_parser = parse_relative_target)]
    at: Target,
    /// Also replace the keys that have another value now.
    #[arg(long)]
    overwrite: bool,
    /// Carry out the plan without a question.
    #[arg(long)]
    yes: bool,
    /// One member's client address for the protocol [default: its usual port on 127.0.0.1]
    #[arg(long, value_name = "ADDRESS:PORT")]
    server: Option<String>,
    /// The cluster.json of a `quorate dev`, from which the server is read.
    #[arg(long, value_name = "FILE", conflicts_with = "server")]
    cluster: Option<PathBuf>,
    /// An etcd user, or a ZooKeeper digest login. QUORATE_USER keeps the password out of the list
    /// of processes. Consul's token comes from CONSUL_HTTP_TOKEN.
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,
    #[command(flatten)]
    tls: TlsArgs,
}

/// A past key.
struct Item {
    entry: Entry,
    /// The number of its ancestors, which must be written first.
    depth: usize,
    /// Whether the key is outside the prefix, and is needed only as an ancestor.
    is_ancestor: bool,
}

enum Step {
    Create,
    Overwrite(LiveKey),
    /// The live key is as it was.
    Equal,
    /// The live key differs and stays, for this reason.
    Keep(&'static str),
    /// The past key belonged to this owner.
    Skip(String),
}

pub fn run(realms: &Realms, protocols: &[KeyProtocol], args: &Args) -> Result<ExitCode> {
    let scope = args.prefix.scope(protocols)?;
    let address = args.address(scope.protocol)?;
    let user = args.user.clone().or_else(|| std::env::var("QUORATE_USER").ok());
    let user = user.as_deref().map(|user| user.split_once(':').context("a user is NAME:PASSWORD"));

    let server = Server { address: &address, tls: args.tls.files(), user: user.transpose()? };
    let connect = || (scope.protocol.connect)(&server);
    // A wrong address or password must not cost a whole replay.
    connect()?;

    let items = read_past(realms, args, scope)?;
    let steps = in_parallel(&items, &connect, |live, item| plan(live, item, args.overwrite))?;
    let plan = Vec::from_iter(items.iter().zip(steps));
    print_plan(&plan)?;

    let mut writes = plan;
    writes.retain(|(_, step)| matches!(step, Step::Create | Step::Overwrite(_)));
    if writes.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    if !args.yes && !confirm(&address)? {
        println!("nothing was written; --yes carries out the plan");
        return Ok(EXIT_INCOMPLETE.into());
    }

    let written = carry_out(&mut writes, &connect).hint("run the command again to continue")?;
    println!("{written} of {} keys written", writes.len());
    Ok(if written == writes.len() { ExitCode::SUCCESS } else { EXIT_INCOMPLETE.into() })
}

impl Args {
    fn address(&self, protocol: &KeyProtocol) -> Result<String> {
        match &self.cluster {
            Some(file) => Ok(read_cluster_file(file, protocol.listener)?.swap_remove(0)),
            None => Ok(self.server.clone().unwrap_or(protocol.default_server.into())),
        }
    }
}

/// Returns the keys under the prefix and their ancestors, in order.
fn read_past(realms: &Realms, args: &Args, scope: Scope<'_>) -> Result<Vec<Item>> {
    let (archive, catalog) = args.prefix.archive.open()?;
    let Replay { machine, base, unix_ms, .. } = Replay::to(&archive, &catalog, realms, args.at)?;
    let point = format!("batch {} at {}", base.index, date::format(unix_ms));

    let entries = scope.read(&machine, Selection::Prefix(scope.prefix))?;
    if entries.is_empty() {
        let prefix = escape(scope.prefix);
        bail!("{prefix} had no keys after {point}; `archive changes` shows when it had some");
    }
    println!("the keys as they were after {point}:");

    let mut ancestors = Vec::new();
    for key in ancestors_of(scope, scope.prefix) {
        ancestors.extend(scope.read(&machine, Selection::Key(key))?);
    }

    let to_item = |entry: Entry| Item {
        depth: ancestors_of(scope, &entry.key).count(),
        is_ancestor: !scope.keyspace.is_under(&entry.key, scope.prefix),
        entry,
    };
    Ok(ancestors.into_iter().rev().chain(entries).map(to_item).collect())
}

fn ancestors_of<'a>(scope: Scope<'a>, key: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    std::iter::successors(scope.keyspace.parent(key), move |&key| scope.keyspace.parent(key))
}

fn plan(live: &mut dyn LiveKeys, item: &Item, may_overwrite: bool) -> Result<Step> {
    if let Some(owner) = &item.entry.owner {
        return Ok(Step::Skip(owner.clone()));
    }

    Ok(match live.get(&item.entry.key)? {
        None => Step::Create,
        Some(_) if item.is_ancestor => Step::Equal,
        Some(LiveKey { protection: Some(reason), .. }) => Step::Keep(reason),
        Some(live_key) if live_key.content == item.entry.content => Step::Equal,
        Some(live_key) if may_overwrite => Step::Overwrite(live_key),
        Some(_) => Step::Keep("it has changed since; --overwrite replaces it"),
    })
}

fn print_plan(plan: &[(&Item, Step)]) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for (item, step) in plan {
        let key = escape(&item.entry.key);
        match step {
            Step::Create => writeln!(out, "create\t{key}")?,
            Step::Overwrite(_) => writeln!(out, "overwrite\t{key}")?,
            Step::Keep(reason) => writeln!(out, "keep\t{key}\t{reason}")?,
            Step::Skip(owner) => writeln!(out, "skip\t{key}\tit belonged to {owner}")?,
            Step::Equal => {}
        }
    }

    let count = |is_kind: fn(&Step) -> bool| plan.iter().filter(|(_, step)| is_kind(step)).count();
    writeln!(
        out,
        "plan: create {}, overwrite {}, keep {}, skip {}; {} are as they were",
        count(|step| matches!(step, Step::Create)),
        count(|step| matches!(step, Step::Overwrite(_))),
        count(|step| matches!(step, Step::Keep(_))),
        count(|step| matches!(step, Step::Skip(_))),
        count(|step| matches!(step, Step::Equal)),
    )?;
    out.flush()
}

/// Asks the operator, if there is a terminal.
fn confirm(address: &str) -> io::Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }

    eprint!("Write these keys to {address}? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "yes"))
}

/// Returns the number of keys that were written.
fn carry_out(writes: &mut [(&Item, Step)], connect: &Connect<'_>) -> Result<usize> {
    writes.sort_by_key(|(item, _)| item.depth);

    let mut written = 0;
    for level in writes.chunk_by(|(first, _), (second, _)| first.depth == second.depth) {
        let outcomes = in_parallel(level, connect, |live, (item, step)| match step {
            Step::Overwrite(live_key) => live.put(&item.entry, Some(live_key)),
            _ => live.put(&item.entry, None),
        })?;

        for ((item, _), outcome) in level.iter().zip(outcomes) {
            let key = escape(&item.entry.key);
            match outcome {
                PutOutcome::Written => written += 1,
                PutOutcome::Conflict => println!("failed\t{key}\tit has changed since the plan"),
                PutOutcome::Refused(reason) => println!("failed\t{key}\t{reason}"),
            }
        }
    }
    Ok(written)
}

type Connect<'a> = dyn Fn() -> Result<Box<dyn LiveKeys>> + Sync + 'a;

/// Calls `request` for each item, on several connections. Returns the results in order.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    connect: &Connect<'_>,
    request: impl Fn(&mut dyn LiveKeys, &T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let run_share = |share: &[T]| -> Result<Vec<R>> {
        let mut live = connect()?;
        share.iter().map(|item| request(&mut *live, item)).collect()
    };

    std::thread::scope(|threads| {
        let shares = items.chunks(items.len().div_ceil(CONNECTIONS_MAX).max(1));
        let running = Vec::from_iter(shares.map(|share| threads.spawn(|| run_share(share))));

        let mut results = Vec::new();
        for thread in running {
            results.extend(thread.join().expect("a request does not panic")?);
        }
        Ok(results)
    })
}

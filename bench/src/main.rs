//! Programs that measure what the machine can do without the server, and the parts of the server alone.

mod append;
mod apply;
mod core;
mod echo;
mod fuzz;
mod hollow;
mod journal;
mod pages;
mod table;
mod tell;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "bench", about = "Floor programs and instruments of quorate")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure the ordered store and the kv realm without a server.
    Table(table::Args),
    /// Measure synced direct writes: ways to sync, two sizes, one to eight in flight.
    Append(append::Args),
    /// Measure a synced log beside writes and reads of pages, and the plain limits of the disk.
    Pages(pages::Args),
    /// Send every frame back, on the server's own loop with nothing behind it: the lower bound for every door.
    Echo(echo::Args),
    /// Send a few bytes on each of thousands of connections, without a server: the lower bound for fan-out.
    Tell(tell::Args),
    /// Apply puts to the state machine alone.
    Apply(apply::Args),
    /// Run three nodes that do the least for a durable write: the limit that the server is measured against.
    Hollow(hollow::Args),
    /// Send commands through three nodes without doors: the cost of agreement, log and state.
    Core(core::Args),
    /// Seal batches of small records, and compare that with plain CRC32C.
    Seal(journal::SealArgs),
    /// Open a log that is kept in memory.
    Recover(journal::RecoverArgs),
    /// Feed damaged input to a decoder.
    Fuzz(fuzz::Args),
}

fn main() {
    let result = match Args::parse().command {
        Command::Table(args) => table::run(args),
        Command::Append(args) => append::run(args),
        Command::Pages(args) => pages::run(args),
        Command::Echo(args) => echo::run(args),
        Command::Tell(args) => tell::run(args),
        Command::Apply(args) => apply::run(args),
        Command::Hollow(args) => hollow::run(args),
        Command::Core(args) => core::run(args),
        Command::Seal(args) => journal::seal(args),
        Command::Recover(args) => journal::recover(args),
        Command::Fuzz(args) => fuzz::run(args),
    };
    if let Err(text) = result {
        eprintln!("bench: {text}");
        std::process::exit(1);
    }
}

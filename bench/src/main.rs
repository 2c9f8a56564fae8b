//! Benchmarks of the machine's raw limits and of individual server components.

mod append;
mod apply;
mod core;
mod cpu_time;
mod delay;
mod echo;
mod fuzz;
mod hollow;
mod table;
mod wal;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(
    name = "bench",
    about = "Benchmarks of the machine's limits and of single components of quorate"
)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure the ordered store and the kv realm without a server.
    Table(table::Args),
    /// Measure synced direct writes for each sync method, with two sizes and one to eight writes in
    /// flight.
    Append(append::Args),
    /// Echo frames on the server's event loop, as a lower bound on the cost of any door.
    Echo(echo::Args),
    /// Apply puts to the state machine alone.
    Apply(apply::Args),
    /// Run three nodes that do the minimum work for a durable write, as a baseline for the server.
    Hollow(hollow::Args),
    /// Send commands through three nodes without doors, to measure the cost of consensus, log and
    /// state machine.
    Core(core::Args),
    /// Seal batches of small records, and compare that with plain CRC32C.
    Seal(wal::SealArgs),
    /// Measure the recovery time of an in-memory log.
    Recover(wal::RecoverArgs),
    /// Delay and drop packets between network namespaces, in place of netem.
    Delay(delay::Args),
    /// Feed damaged input to a decoder.
    Fuzz(fuzz::Args),
}

fn main() {
    let result = match Args::parse().command {
        Command::Table(args) => table::run(args),
        Command::Append(args) => append::run(args),
        Command::Echo(args) => echo::run(args),
        Command::Apply(args) => apply::run(args),
        Command::Hollow(args) => hollow::run(args),
        Command::Core(args) => core::run(args),
        Command::Seal(args) => wal::seal(args),
        Command::Recover(args) => wal::recover(args),
        Command::Delay(args) => delay::run(args),
        Command::Fuzz(args) => fuzz::run(args),
    };
    if let Err(error) = result {
        eprintln!("bench: {error:#}");
        std::process::exit(1);
    }
}

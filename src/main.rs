//! quorate, a replicated coordination server for Linux. This file holds the only list of its
//! protocols. `src/README.md` is the map of all crates.

use std::process::ExitCode;

use quorate_cli::{App, CountingAllocator};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn main() -> ExitCode {
    App::new("quorate")
        .about("A replicated coordination server for Linux")
        .with(quorate_native_cli::plugin())
        .with(quorate_zookeeper_cli::plugin())
        .with(quorate_etcd_cli::plugin())
        .with(quorate_consul_cli::plugin())
        .run()
}

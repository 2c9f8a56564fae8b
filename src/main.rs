use quorate::tools;

#[global_allocator]
static ALLOCATOR: quorate_runtime::budget::CountingAllocator = quorate_runtime::budget::CountingAllocator;

fn main() -> std::process::ExitCode {
    tools::run(tools::Cli::from_args(std::env::args_os())).unwrap_or_else(tools::report_failure)
}

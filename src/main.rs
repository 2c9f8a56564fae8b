#[global_allocator]
static ALLOCATOR: quorate_runtime::budget::CountingAllocator = quorate_runtime::budget::CountingAllocator;

fn main() -> std::process::ExitCode {
    quorate::tools::run(quorate::tools::Cli::from_args(std::env::args_os())).unwrap_or_else(|(status, error)| {
        eprintln!("quorate: {error}");
        status
    })
}

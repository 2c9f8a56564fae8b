use quorate::tools;

#[global_allocator]
static ALLOCATOR: quorate_runtime::budget::CountingAllocator =
    quorate_runtime::budget::CountingAllocator;

fn main() -> std::process::ExitCode {
    tools::main().unwrap_or_else(tools::report_failure)
}

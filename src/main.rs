#[global_allocator]
static ALLOCATOR: quorate_drive::budget::Counting = quorate_drive::budget::Counting;

fn main() -> std::process::ExitCode {
    quorate::tools::run(quorate::tools::Cli::of(std::env::args_os())).unwrap_or_else(|(status, why)| {
        eprintln!("quorate: {why}");
        status
    })
}

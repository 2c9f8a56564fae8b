//! `quorate top` shows a live view of the cluster in a terminal. It polls one member and fails over
//! to another if that member dies.

mod heavy_clients;

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use heavy_clients::HeavyClients;
use quorate_server::admin::json;
use rustix::termios::tcgetwinsize;
use serde_json::Value;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::nodes::AdminTargets;
use crate::signals;
use crate::status::{format_findings, format_members, headline};
use crate::table::{format_millis, format_rate, format_table};

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    nodes: AdminTargets,
    /// Seconds between two updates, 1 or more.
    #[arg(long, default_value_t = 1, value_name = "SECONDS")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    interval: u64,
    /// Show the cluster once, and exit.
    #[arg(long)]
    once: bool,
    /// Print one JSON object for each update.
    #[arg(long)]
    json: bool,
    /// What to rank the clients by.
    #[arg(long, default_value = "work", value_parser = ["work", "requests", "bytes", "memory"])]
    by: String,
    /// The number of rows in each table of clients, keys and requests. JSON has all rows.
    #[arg(long, default_value_t = 5, value_name = "COUNT")]
    rows: usize,
}

/// How often the loop checks for a stop signal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub fn run(mut args: Args) -> Result<()> {
    let mut heavy_clients = HeavyClients::new(&args.by);
    if args.once {
        let overview = fetch_overview(&mut args.nodes, &mut heavy_clients)?;
        return Ok(print_overview(&overview, &args)?);
    }

    let stop_requested = signals::register_flag(&[SIGINT, SIGTERM, SIGHUP])?;
    let screen = (io::stdout().is_terminal() && !args.json).then(Screen::open).transpose()?;

    while !stop_requested.load(Ordering::Relaxed) {
        let started_at = Instant::now();
        let overview = fetch_overview(&mut args.nodes, &mut heavy_clients);
        let result = match (&screen, &overview) {
            (Some(screen), Ok(cluster)) => screen.draw(&render(cluster, args.rows)),
            (Some(screen), Err(error)) => {
                screen.draw(&format!("No node responds; retrying.\n\n{error:#}\n"))
            }
            (None, Ok(cluster)) => print_overview(cluster, &args),
            (None, Err(error)) => writeln!(io::stderr(), "quorate: {error:#}; retrying"),
        };
        if result.is_err() {
            return Ok(()); // The output has been closed.
        }

        while started_at.elapsed() < Duration::from_secs(args.interval)
            && !stop_requested.load(Ordering::Relaxed)
        {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Fetches the status of the cluster, and adds its heaviest clients as the field `top`.
fn fetch_overview(nodes: &mut AdminTargets, heavy_clients: &mut HeavyClients) -> Result<Value> {
    let mut cluster = nodes.overview()?;

    // `overview` has moved the node that responds to the front.
    cluster["top"] = heavy_clients.fetch(&nodes.endpoints()?[0]);
    Ok(cluster)
}

fn print_overview(cluster: &Value, args: &Args) -> io::Result<()> {
    match args.json {
        true => writeln!(io::stdout(), "{cluster}"),
        false => writeln!(io::stdout(), "{}", render(cluster, args.rows)),
    }
}

/// Renders one screen. The findings come before the tables, because the terminal may cut off the
/// bottom.
fn render(cluster: &Value, rows_max: usize) -> String {
    let parts = [
        headline(cluster),
        format_findings(cluster),
        "\n".into(),
        format_members(cluster),
        "\n".into(),
        format_operations(cluster),
        heavy_clients::render(&cluster["top"], rows_max),
    ];
    parts.concat()
}

fn format_operations(cluster: &Value) -> String {
    let row = |operation: &Value| {
        let number = |key: &str| operation[key].as_f64().unwrap_or(0.0);
        let text = |key: &str| operation[key].as_str().unwrap_or_default().replace('_', " ");
        let mut row = vec![text("source"), text("op"), format_rate(number("rate"))];
        row.extend(["p50", "p99", "p999", "max"].map(|key| format_millis(number(key))));
        row
    };

    let rows: Vec<_> = json::items(&cluster["operations"]).map(row).collect();
    if rows.is_empty() {
        return "No client requests in the last ten seconds.\n".into();
    }
    format_table(
        &["protocol", "operation", ">ops/s", ">p50 ms", ">p99 ms", ">p99.9 ms", ">max ms"],
        &rows,
    )
}

/// A guard that switches the terminal to its alternate screen. Dropping it restores the previous
/// content.
struct Screen;

impl Screen {
    fn open() -> io::Result<Screen> {
        io::stdout().write_all(b"\x1b[?1049h\x1b[?25l")?;
        Ok(Screen)
    }

    /// Shows `text` on the screen. To avoid flicker, overwrites the old text without clearing the
    /// screen first.
    fn draw(&self, text: &str) -> io::Result<()> {
        let size =
            tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
        let (rows, columns) =
            size.map_or((24, 80), |size| (size.ws_row.into(), size.ws_col.into()));
        let mut out = io::stdout().lock();
        out.write_all(frame(text, rows, columns).as_bytes())?;
        out.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = io::stdout().write_all(b"\x1b[?25h\x1b[?1049l");
    }
}

/// Returns the terminal output that draws `text`, clipped to `rows` and `columns`. Removes control
/// characters, because parts of the text come from the nodes.
fn frame(text: &str, rows: usize, columns: usize) -> String {
    let clip =
        |line: &str| line.chars().filter(|c| !c.is_control()).take(columns).collect::<String>();
    let lines: Vec<String> = text.lines().take(rows).map(clip).collect();
    format!("\x1b[H{}\x1b[K\x1b[J", lines.join("\x1b[K\r\n"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_frame_keeps_within_the_terminal() {
        let text = "first line\nsecond\x1b[2J line\nthird";
        assert_eq!(frame(text, 2, 9), "\x1b[Hfirst lin\x1b[K\r\nsecond[2J\x1b[K\x1b[J");
    }

    #[test]
    fn operations_are_shown_per_door() {
        let operation = json!({
            "source": "toy_door", "op": "read_local", "rate": 20.0,
            "p50": 0.001, "p99": 0.002, "p999": 0.0021, "max": 0.5,
        });
        let text = format_operations(&json!({ "operations": [operation] }));
        let cells = text.lines().last().unwrap().split("  ").filter(|cell| !cell.is_empty());
        let cells: Vec<&str> = cells.map(str::trim).collect();
        assert_eq!(cells, ["toy door", "read local", "20", "1.00", "2.00", "2.10", "500.00"]);
    }
}

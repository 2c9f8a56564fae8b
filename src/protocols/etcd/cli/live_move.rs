//! `quorate move` moves a live etcd cluster to this cluster, or back. The leader executes each
//! step, and this command shows the progress.

mod status;

use std::io::{BufRead, IsTerminal, Write};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use quorate_cli::nodes::{self, AdminTargets, SETTLE_TIMEOUT};
use quorate_server::admin::json;
use serde_json::Value;

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    step: Step,
    #[command(flatten)]
    nodes: AdminTargets,
}

#[derive(clap::Args)]
struct Confirmation {
    /// Do not prompt for confirmation.
    #[arg(long)]
    yes: bool,
}

#[derive(clap::Args)]
struct PauseLimit {
    /// Roll the step back if it has paused writes for this long.
    #[arg(long, value_name = "MS")]
    #[arg(default_value_t = quorate_etcd::mover::MoveCommand::PAUSE_MAX.as_millis())]
    max_pause_ms: u64,
}

#[derive(clap::Subcommand)]
enum Step {
    /// Examine etcd and this cluster, and measure etcd for a second. Changes nothing.
    Check,
    /// Copy etcd's data, then replicate its changes.
    Start {
        /// Discard the existing copy and load it again.
        #[arg(long)]
        reload: bool,
    },
    /// Show the phase, the lag, the last verification, etcd's clients and the next step.
    Status {
        #[arg(long)]
        json: bool,
    },
    /// Run the steps of a switch without fencing etcd, and predict the write pause.
    Rehearse,
    /// Fence etcd and make this cluster the primary. Changes are then replicated back to etcd.
    Switch {
        /// Switch even if other clients still have watches or keep-alive streams on etcd.
        #[arg(long)]
        ignore_clients: bool,
        /// Confirm that only this cluster can reach etcd's client port. Needed if etcd has users.
        #[arg(long)]
        port_closed: bool,
        /// Confirm that no other client has a certificate with the common name `root`. Needed if
        /// etcd uses client certificates.
        #[arg(long)]
        no_root_cert: bool,
        #[command(flatten)]
        pause: PauseLimit,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Make etcd the primary again. This cluster then replicates from etcd.
    Back {
        #[command(flatten)]
        pause: PauseLimit,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// End the move and leave etcd fenced. This cannot be undone.
    Finish {
        /// End the move while etcd is the primary. Both clusters continue independently, and this
        /// one keeps its copy.
        #[arg(long)]
        detach: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Send a sample of the clients' reads to both systems. Without a flag, show the differences so
    /// far.
    Compare {
        /// Compare one in N reads from now on.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        one_in: Option<u32>,
        /// Stop comparing.
        #[arg(long, conflicts_with = "one_in")]
        stop: bool,
    },
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub fn run(Args { step, nodes }: Args) -> Result<()> {
    let build_query = |flags: &[(&str, bool)]| {
        let set_flags = flags.iter().filter(|(_, is_set)| *is_set);
        set_flags.map(|(name, _)| *name).collect::<Vec<_>>().join("&")
    };

    match step {
        Step::Check => run_command(&nodes, "check").map(|_| println!("nothing blocks a move")),
        Step::Start { reload } => {
            run_command(&nodes, &format!("start?{}", build_query(&[("reload", reload)])))?;
            await_verification(&nodes)
        }
        Step::Status { json: true } => fetch_report(&nodes).map(|report| println!("{report:#}")),
        Step::Status { json: false } => {
            fetch_report(&nodes).map(|report| print!("{}", status::format_status(&report)))
        }
        Step::Rehearse => run_command(&nodes, "rehearse")
            .map(|result| println!("predicted: no writes for {} ms", result["pause_ms"])),
        Step::Switch { ignore_clients, port_closed, no_root_cert, pause, confirmation } => {
            confirmation.confirm("Fence etcd, and make this cluster the primary?")?;
            let flags = build_query(&[
                ("ignore-clients", ignore_clients),
                ("port-closed", port_closed),
                ("no-root-cert", no_root_cert),
            ]);
            let result = run_command(
                &nodes,
                &format!("switch?max-pause-ms={}&{flags}", pause.max_pause_ms),
            )?;
            println!("this cluster is the primary; no writes for {} ms", result["pause_ms"]);
            Ok(())
        }
        Step::Back { pause, confirmation } => {
            confirmation.confirm("Make etcd the primary again?")?;
            run_command(&nodes, &format!("back?max-pause-ms={}", pause.max_pause_ms)).map(
                |result| println!("etcd is the primary; no writes for {} ms", result["pause_ms"]),
            )
        }
        Step::Finish { detach, confirmation } => {
            confirmation.confirm("End the move? This cannot be undone.")?;
            print_seal(&nodes);
            run_command(&nodes, &format!("finish?{}", build_query(&[("detach", detach)])))?;
            println!("the move is over; remove the `move-*` keys from the configuration");
            Ok(())
        }
        Step::Compare { one_in, stop } => {
            if one_in.is_some() || stop {
                run_command(&nodes, &format!("compare?one-in={}", one_in.unwrap_or(0)))?;
            }
            let report = fetch_report(&nodes)?;
            println!("{}", status::format_comparison(&report["compare"]));
            if report["compare"]["differences"] != 0 {
                print!("{}", status::format_differences(&fetch_data(&nodes)?));
            }
            Ok(())
        }
    }
}

impl Confirmation {
    fn confirm(&self, prompt: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            bail!("there is no terminal to ask for a confirmation; pass --yes");
        }
        print!("{prompt} [y/N] ");
        let mut line = String::new();
        std::io::stdout().flush().and_then(|()| std::io::stdin().lock().read_line(&mut line))?;
        if matches!(line.trim(), "y" | "yes") { Ok(()) } else { bail!("nothing was changed") }
    }
}

/// Fetches the leader's report on the move. Retries during an election.
fn fetch_report(nodes: &AdminTargets) -> Result<Value> {
    let started_at = Instant::now();
    loop {
        match nodes::send_command(&nodes.node_with_leader()?.endpoint, "GET", "/move") {
            Ok(report) if report["phase"].is_null() => bail!("{}", json::text(&report["errors"])),
            Err(error)
                if started_at.elapsed() < SETTLE_TIMEOUT
                    && error.to_string().contains("the leader") =>
            {
                std::thread::sleep(4 * POLL_INTERVAL)
            }
            result => return result,
        }
    }
}

fn fetch_data(nodes: &AdminTargets) -> Result<Value> {
    // Prefer the leader, which has applied the latest step. Fall back to another node if the
    // leader's admin address is unknown.
    let node = nodes.leader().or_else(|_| nodes.node_with_leader())?;
    nodes::send_command(&node.endpoint, "GET", "/move/data")
}

/// Prints the credentials of the seal, which is the password protection that the move puts on etcd.
/// The operator needs them to remove that protection if this cluster is lost.
fn print_seal(nodes: &AdminTargets) {
    if let Some(user) = fetch_data(nodes).ok().as_ref().and_then(|data| data["seal"].as_str()) {
        println!(
            "etcd is sealed by a password. Keep it: `etcdctl --user {user} auth disable` removes \
             the seal by hand"
        );
    }
}

/// Starts the move command `target` (its name and query string), and prints its steps until it
/// finishes. Returns the command's report.
fn run_command(nodes: &AdminTargets, target: &str) -> Result<Value> {
    let endpoint = nodes.node_with_leader()?.endpoint;
    let id = nodes::send_command(&endpoint, "POST", &format!("/move/{target}"))?["command"].take();

    let mut step_count = 0;
    let mut note_count = 0;
    loop {
        let command = fetch_report(nodes)?["command"].take();
        if command["id"] != id {
            bail!(
                "the leader has changed during the step; see `quorate move status` for what has \
                 taken effect"
            );
        }

        for step in json::items(&command["steps"]).skip(step_count) {
            step_count += 1;
            println!(
                "{:>9.1} ms  {}",
                step["ms"].as_f64().unwrap_or_default(),
                json::text(&step["name"])
            );
            if step["name"] == "preparing the seal" {
                print_seal(nodes);
            }
        }
        for note in json::items(&command["notes"]).skip(note_count) {
            note_count += 1;
            println!("{}", json::text(note));
        }

        match command["error"].as_str() {
            Some(error) => bail!("{error}"),
            None if command["done"] == true => return Ok(command),
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Prints the progress of copying etcd's data, until the copy has been verified.
fn await_verification(nodes: &AdminTargets) -> Result<()> {
    let mut last_line = String::new();
    let mut printed_at = Instant::now();
    loop {
        let report = fetch_report(nodes)?;
        if let Some(error) = report["verification"]["failure"].as_str() {
            bail!("verification has failed: {error}");
        }
        let line = status::summary(&report);
        if report["verification"]["equal"] == true && !report["lag"]["ms"].is_null()
            || report["phase"] == "none"
        {
            println!("{line}");
            return Ok(());
        }
        let line = format!("{line}\n{}", json::text(&report["errors"]));
        if line != last_line && printed_at.elapsed() >= Duration::from_secs(1) {
            println!("{}", line.trim_end());
            last_line = line;
            printed_at = Instant::now();
        }
        std::thread::sleep(2 * POLL_INTERVAL);
    }
}

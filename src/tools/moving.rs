//! `quorate move`: moves a live etcd cluster to this one, and back. The leader carries out each step, and this command shows its
//! progress.

mod status;

use std::io::{BufRead, IsTerminal, Write};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::tools::nodes::{self, Nodes, SETTLES};

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    step: Step,
}

#[derive(clap::Args)]
struct Consent {
    /// Do not ask before the step.
    #[arg(long)]
    yes: bool,
}

#[derive(clap::Args)]
struct Pause {
    /// Undo the step when it has held writes for this long.
    #[arg(long, value_name = "MS", default_value_t = quorate_mover::Order::PAUSE_MAX.as_millis())]
    max_pause_ms: u64,
}

#[derive(clap::Subcommand)]
enum Step {
    /// Examine etcd and this cluster. Changes nothing.
    Check(Nodes),
    /// Load etcd's data, and follow it.
    Start {
        /// Discard the copy, and load it anew.
        #[arg(long)]
        again: bool,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Show the phase, the lag, the last proof, etcd's clients and the next step.
    Status {
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Run the steps of a switch without the fence, and predict the pause.
    Rehearse(Nodes),
    /// Fence etcd, and let this cluster lead. etcd then follows it.
    Switch {
        /// Switch although other clients still have watches on etcd.
        #[arg(long)]
        leave_clients: bool,
        /// Confirm that only this cluster can reach etcd's client port. Needed if etcd has authentication on.
        #[arg(long)]
        port_closed: bool,
        #[command(flatten)]
        pause: Pause,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Let etcd lead again. This cluster then follows it.
    Back {
        #[command(flatten)]
        pause: Pause,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Forget etcd, and leave it fenced. This cannot be undone.
    Finish {
        /// End the move while etcd leads: both clusters go on separately, and this one keeps its copy.
        #[arg(long)]
        detach: bool,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Send a sample of the clients' reads to both systems. Without a flag, show the differences so far.
    Compare {
        /// Compare one of N reads from now on.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        one_in: Option<u32>,
        /// Stop comparing.
        #[arg(long, conflicts_with = "one_in")]
        stop: bool,
        #[command(flatten)]
        nodes: Nodes,
    },
}

const LOOK: Duration = Duration::from_millis(50);

pub fn run(args: Args) -> Result<(), String> {
    let query = |flags: &[(&str, bool)]| {
        flags.iter().filter(|flag| flag.1).map(|flag| flag.0).collect::<Vec<_>>().join("&")
    };
    match args.step {
        Step::Check(nodes) => order(&nodes, "check").map(|_| println!("nothing stands in the way of a move")),
        Step::Start { again, nodes } => {
            order(&nodes, &format!("start?{}", query(&[("again", again)])))?;
            await_proof(&nodes)
        }
        Step::Status { json: true, nodes } => report(&nodes).map(|report| println!("{report:#}")),
        Step::Status { nodes, .. } => report(&nodes).map(|report| print!("{}", status::text(&report))),
        Step::Rehearse(nodes) => {
            order(&nodes, "rehearse").map(|done| println!("predicted: no writes for {} ms", done["pause_ms"]))
        }
        Step::Switch { leave_clients, port_closed, pause, consent, nodes } => {
            consent.ask("Fence etcd, and let this cluster lead?")?;
            let flags = query(&[("leave-clients", leave_clients), ("port-closed", port_closed)]);
            let done = order(&nodes, &format!("switch?max-pause-ms={}&{flags}", pause.max_pause_ms))?;
            println!("this cluster leads; no writes for {} ms", done["pause_ms"]);
            Ok(())
        }
        Step::Back { pause, consent, nodes } => {
            consent.ask("Let etcd lead again?")?;
            order(&nodes, &format!("back?max-pause-ms={}", pause.max_pause_ms))
                .map(|done| println!("etcd leads; no writes for {} ms", done["pause_ms"]))
        }
        Step::Finish { detach, consent, nodes } => {
            consent.ask("End the move? This cannot be undone.")?;
            print_seal(&nodes);
            order(&nodes, &format!("finish?{}", query(&[("detach", detach)])))?;
            println!("the move is over; remove the `move-*` keys from the configuration");
            Ok(())
        }
        Step::Compare { one_in, stop, nodes } => {
            if one_in.is_some() || stop {
                order(&nodes, &format!("compare?one-in={}", one_in.unwrap_or(0)))?;
            }
            let report = report(&nodes)?;
            println!("{}", status::comparison(&report["compare"]));
            if report["compare"]["differences"] != 0 {
                print!("{}", status::differences(&data(&nodes)?));
            }
            Ok(())
        }
    }
}

impl Consent {
    fn ask(&self, question: &str) -> Result<(), String> {
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err("there is no terminal to ask for a confirmation; pass --yes".into());
        }
        print!("{question} [y/N] ");
        let mut line = String::new();
        std::io::stdout()
            .flush()
            .and_then(|()| std::io::stdin().lock().read_line(&mut line))
            .map_err(|why| why.to_string())?;
        if matches!(line.trim(), "y" | "yes") { Ok(()) } else { Err("nothing was changed".into()) }
    }
}

/// The leader's report. Waits through an election.
fn report(nodes: &Nodes) -> Result<Value, String> {
    let begin = Instant::now();
    loop {
        match nodes::order(&nodes.led()?.door, "GET", "/move") {
            Ok(report) if report["phase"].is_null() => return Err(status::word(&report["trouble"]).into()),
            Err(why) if begin.elapsed() < SETTLES && why.contains("the leader") => {
                std::thread::sleep(4 * LOOK)
            }
            result => return result,
        }
    }
}

fn data(nodes: &Nodes) -> Result<Value, String> {
    // The leader has applied the latest step, but only its own door may be known.
    let node = nodes.leader().or_else(|_| nodes.led())?;
    nodes::order(&node.door, "GET", "/move/data")
}

/// Without this password, etcd could not be opened again if this cluster were lost.
fn print_seal(nodes: &Nodes) {
    if let Some(user) = data(nodes).ok().as_ref().and_then(|data| data["seal"].as_str()) {
        println!(
            "etcd is sealed by a password. Keep it: `etcdctl --user {user} auth disable` removes the seal by hand"
        );
    }
}

/// Gives an order, and prints its steps until it is done.
fn order(nodes: &Nodes, target: &str) -> Result<Value, String> {
    let id = nodes::order(&nodes.led()?.door, "POST", &format!("/move/{target}"))?["order"].take();
    let mut printed = (0, 0);
    loop {
        let order = report(nodes)?["order"].take();
        if order["id"] != id {
            return Err(
                "the leader has changed during the step; see `quorate move status` for what has taken effect"
                    .into(),
            );
        }
        for step in status::list(&order["steps"]).iter().skip(printed.0) {
            println!("{:>9.1} ms  {}", step["ms"].as_f64().unwrap_or_default(), status::word(&step["what"]));
            if step["what"] == "preparing the seal" {
                print_seal(nodes);
            }
        }
        status::list(&order["notes"])
            .iter()
            .skip(printed.1)
            .for_each(|note| println!("{}", status::word(note)));
        printed = (status::list(&order["steps"]).len(), status::list(&order["notes"]).len());
        match order["error"].as_str() {
            Some(why) => return Err(why.to_owned()),
            None if order["done"] == true => return Ok(order),
            None => std::thread::sleep(LOOK),
        }
    }
}

/// Shows the progress of a load until the copy is proven.
fn await_proof(nodes: &Nodes) -> Result<(), String> {
    let (mut shown, mut shown_at) = (String::new(), Instant::now());
    loop {
        let report = report(nodes)?;
        if let Some(why) = report["proof"]["failure"].as_str() {
            return Err(format!("the proof has failed: {why}"));
        }
        let line = status::summary(&report);
        if report["proof"]["equal"] == true && !report["lag"]["ms"].is_null() || report["phase"] == "none" {
            println!("{line}");
            return Ok(());
        }
        let line = format!("{line}\n{}", status::word(&report["trouble"]));
        if line != shown && shown_at.elapsed() >= Duration::from_secs(1) {
            println!("{}", line.trim_end());
            (shown, shown_at) = (line, Instant::now());
        }
        std::thread::sleep(2 * LOOK);
    }
}

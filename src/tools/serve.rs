//! `quorate serve`: runs one node until TERM.

use std::fmt::Debug;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use quorate_base::Rights;
use quorate_drive as drive;
use quorate_drive::config::{self, Config};
use quorate_observe::audit;
use quorate_observe::lines::{self, Line};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::Context;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Layer, Registry, reload};

use crate::tools::zoo_cfg;

#[derive(clap::Args)]
pub struct Args {
    /// TOML file with the flags below as keys; a flag wins.
    #[arg(long)]
    config: Option<PathBuf>,
    /// A ZooKeeper server's configuration, for settings that neither the flags nor --config give.
    #[arg(long)]
    zoo_cfg: Option<PathBuf>,
    #[command(flatten)]
    keys: config::Args,
}

impl Args {
    fn checked(&self) -> Result<(Config, Vec<String>), String> {
        zoo_cfg::checked(self.zoo_cfg.as_deref(), self.config.as_deref(), self.keys.clone(), false)
    }
}

pub fn run(args: Args) -> Result<(), String> {
    drive::use_huge_pages();
    let (config, warnings) = args.checked()?;
    log(config.log);
    for warning in warnings {
        tracing::warn!("zoo.cfg: {warning}");
    }
    let at_start = config.clone();
    let reread = args
        .config
        .clone()
        .map(|file| drive::Reread { file, read: Box::new(move || again(&args, &at_start)) });
    drive::serve(config, reread).map_err(|e| e.to_string())
}

/// Reads the file again for a running node. Only the rights at the admin door and the log level are applied.
fn again(args: &Args, at_start: &Config) -> Result<Rights, String> {
    let (config, _) = args.checked()?;
    // On loopback all clients have all rights by default. That must not apply to a door that still listens elsewhere.
    if (config.admin, &config.tls) != (at_start.admin, &at_start.tls) {
        return Err("the configuration changes the address or certificates of the admin door; restart the node to apply these \
            and the new rights"
            .into());
    }
    if let Some(levels) = LEVELS.get() {
        levels.reload(targets(config.log)).map_err(|why| why.to_string())?;
    }
    tracing::info!(
        "the configuration was read again: admin rights and the log level apply now, all other settings after a restart"
    );
    Ok(config.rights)
}

/// Changes the log level of the running process.
static LEVELS: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// The audit log is written at any level.
fn targets(level: Level) -> Targets {
    Targets::new().with_default(level).with_target(audit::TARGET, Level::INFO)
}

/// Starts the log of this process, on standard error.
pub fn log(level: Level) {
    let (levels, handle) = reload::Layer::new(targets(level));
    let _ = LEVELS.set(handle);
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .with_target(false);
    tracing_subscriber::registry().with(levels).with(lines).with(RecentLines).init();
}

/// Keeps the newest lines for the admin door.
struct RecentLines;

impl<S: Subscriber> Layer<S> for RecentLines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (mut text, mut at) = (String::new(), String::new());
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => text.insert_str(0, &format!("{value:?}")),
            name => text.push_str(&format!(" {name}={value:?}")),
        });
        let _ = SystemTime.format_time(&mut Writer::new(&mut at));
        lines::put(Line { level: *event.metadata().level(), at, text });
    }
}

/// Raises the limit on open files as far as this process may.
pub fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let files = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
}

/// Reads keys of this command from a file that a flag of another command names.
pub fn keys_in(file: &Path, flag: &str) -> Result<config::Args, String> {
    let at = |why: String| format!("{}: {why}; check {flag}", file.display());
    let text = std::fs::read_to_string(file).map_err(|why| at(why.to_string()))?;
    config::Args::from_toml(&text).map_err(|why| at(why.to_string()))
}

/// Whether the data directory already belongs to a node. Then settings for the founding of the cluster have no effect.
pub fn has_owner(config: &mut Config) -> Result<bool, String> {
    let owner = drive::owner(config).map_err(|e| e.to_string())?;
    if let Some(node) = owner {
        (config.node, config.cluster) = (node, None);
    }
    Ok(owner.is_some())
}

/// Merges the flags, the file, and the settings of ZooKeeper's file, in this order of precedence, and checks them.
pub fn checked(file: Option<&Path>, keys: config::Args, zoo: config::Args) -> Result<Config, String> {
    let said = match file {
        None => keys.or(zoo),
        Some(file) => {
            let text = std::fs::read_to_string(file)
                .map_err(|e| format!("cannot read {}: {e}; check --config", file.display()))?;
            let from_file = config::Args::from_toml(&text).map_err(|e| format!("{}: {e}", file.display()))?;
            keys.or(from_file).or(zoo)
        }
    };
    let online = std::thread::available_parallelism().map_or(1, usize::from);
    said.check(online).map_err(|e| match file {
        Some(file) => format!("{}: {e}", file.display()),
        None => e.to_string(),
    })
}

//! `quorate serve` runs one node until SIGTERM.

use std::fmt::{self, Debug};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail};
use quorate_observe::audit;
use quorate_observe::recent_log::{self, LogLine};
use quorate_runtime as runtime;
use quorate_runtime::config::{self, Config};
use quorate_runtime::{ExitStatus, Reloader, ServeError, StartError};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::Context;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Layer, Registry, reload};

use crate::tools::{error, zoo_cfg};

#[derive(clap::Args)]
pub struct Args {
    /// TOML file with the flags below as keys. Flags override the file.
    #[arg(long)]
    config: Option<PathBuf>,
    /// A ZooKeeper server's configuration, for settings that neither the flags nor --config give.
    #[arg(long)]
    zoo_cfg: Option<PathBuf>,
    #[command(flatten)]
    keys: config::Args,
}

impl Args {
    fn load_config(&self) -> Result<(Config, Vec<String>)> {
        zoo_cfg::load_config(self.zoo_cfg.as_deref(), self.config.as_deref(), self.keys.clone(), false)
    }
}

pub fn run(args: Args) -> Result<()> {
    runtime::use_huge_pages();
    let (config, warnings) = args.load_config().context(InvalidConfig)?;
    init_logging(config.log);
    for warning in warnings {
        tracing::warn!("zoo.cfg: {warning}");
    }
    let initial_config = config.clone();
    let reloader = args
        .config
        .clone()
        .map(|file| Reloader::new(vec![file], move || reload_config(&args, &initial_config).map_err(error::message)));
    Ok(runtime::serve(config, reloader.into_iter().collect())?)
}

/// An error context which shows that a node cannot start until its settings are corrected.
#[derive(Debug)]
pub struct InvalidConfig;

impl fmt::Display for InvalidConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid configuration")
    }
}

/// Prints the error of a command that runs a node, and returns the exit status of the process.
pub fn report_exit(result: Result<()>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    let status = match (error.downcast_ref::<ServeError>(), error.downcast_ref::<StartError>()) {
        (Some(error), _) => error.exit_status(),
        (_, Some(error)) => error.exit_status(),
        _ if error.is::<InvalidConfig>() => ExitStatus::InvalidConfig,
        _ => ExitStatus::Failure,
    };
    eprintln!("quorate: {}", error::message(error));
    ExitCode::from(status as u8)
}

/// Reloads the configuration of a running node. Only the admin permissions and the log level take effect.
fn reload_config(args: &Args, initial_config: &Config) -> Result<()> {
    let (config, _) = args.load_config()?;
    // Reject the reload if the admin address or the TLS settings have changed. A new loopback address would grant all permissions
    // by default, while the admin port still listens on the old address.
    if (config.admin, &config.tls) != (initial_config.admin, &initial_config.tls) {
        bail!(
            "the configuration changes the address or certificates of the admin port; restart the node to apply these and the \
             new permissions"
        );
    }
    if let Some(filter) = LOG_FILTER.get() {
        filter.reload(targets(config.log))?;
    }
    initial_config.permissions.replace(config.permissions.current());
    tracing::info!(
        "the configuration was reloaded: admin permissions and the log level apply now, all other settings after a restart"
    );
    Ok(())
}

/// The handle for changing the log level at run time.
static LOG_FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Returns the log filter for `level`. Audit events are logged regardless of the level. The HTTP client never logs, because
/// its requests contain tokens.
fn targets(level: Level) -> Targets {
    Targets::new().with_default(level).with_target(audit::TARGET, Level::INFO).with_target("ureq", LevelFilter::OFF)
}

/// Sets up logging to standard error.
pub fn init_logging(level: Level) {
    let (filter, handle) = reload::Layer::new(targets(level));
    let _ = LOG_FILTER.set(handle);
    let stderr_layer = tracing_subscriber::fmt::layer()
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .with_target(false);
    tracing_subscriber::registry().with(filter).with(stderr_layer).with(RecentLines).init();
}

/// A tracing layer that keeps the most recent log lines for the admin port.
struct RecentLines;

impl<S: Subscriber> Layer<S> for RecentLines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (mut text, mut time) = (String::new(), String::new());
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => text.insert_str(0, &format!("{value:?}")),
            name => text.push_str(&format!(" {name}={value:?}")),
        });
        let _ = SystemTime.format_time(&mut Writer::new(&mut time));
        recent_log::push(LogLine { level: *event.metadata().level(), time, text });
    }
}

/// Raises the soft limit on open files to the hard limit.
pub fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// Returns whether the data directory is already formatted. If so, sets `config.node` to the id on disk, and clears
/// `config.cluster` so that the cluster id on disk applies.
pub fn load_owner(config: &mut Config) -> Result<bool> {
    let owner = runtime::data_dir_owner(config)?;
    if let Some(node) = owner {
        config.node = node;
        config.cluster = None;
    }
    Ok(owner.is_some())
}

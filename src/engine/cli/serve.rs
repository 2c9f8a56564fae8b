//! `quorate serve` runs one node until SIGTERM.

use std::fmt::Debug;
use std::io::IsTerminal;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail};
use quorate_observe::audit;
use quorate_observe::recent_log::{self, LogLine};
use quorate_runtime as runtime;
use quorate_runtime::ExitStatus;
use quorate_server::config::Config;
use quorate_server::{Registry, Reloader, ServeError, StartError};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::Context;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Layer, reload};

use crate::config_file::{ConfigArgs, ConfigFormat, LoadedConfig};
use crate::error;

pub(crate) fn run(registry: &Registry, formats: &[ConfigFormat], args: ConfigArgs) -> Result<()> {
    runtime::use_huge_pages();

    let file = args.config.clone();
    let registry = registry.clone();
    let formats = formats.to_vec();
    let load = move || args.load_any_format(&registry, &formats, false);
    let LoadedConfig { config, warnings } = load().context(InvalidConfig)?;
    init_logging(config.log, &warnings);

    let initial_config = config.clone();
    let reload = move || {
        let result = load().and_then(|loaded| apply_reloaded(&loaded.config, &initial_config));
        result.map_err(error::message)
    };
    let reloader = file.map(|file| Reloader::new(vec![file], reload));
    Ok(quorate_server::serve(config, reloader.into_iter().collect())?)
}

/// An error context that marks an error as a mistake in the node's settings.
#[derive(Debug, thiserror::Error)]
#[error("invalid configuration")]
pub struct InvalidConfig;

/// Sets the exit status for the error of a command that runs a node.
pub(crate) fn add_exit_status(error: anyhow::Error) -> anyhow::Error {
    let status = match (error.downcast_ref::<ServeError>(), error.downcast_ref::<StartError>()) {
        (Some(error), _) => error.exit_status(),
        (_, Some(error)) => error.exit_status(),
        _ if error.is::<InvalidConfig>() => ExitStatus::InvalidConfig,
        _ => ExitStatus::Failure,
    };
    error::with_status(error, status as u8)
}

/// Applies a new configuration to a running node. Only the admin permissions and the log level take
/// effect.
fn apply_reloaded(config: &Config, initial_config: &Config) -> Result<()> {
    // Reject the reload if the admin address or the TLS settings have changed. The admin port would
    // keep listening on the old address, but get the permissions of the new one, and the defaults
    // for a loopback address are far more generous.
    if (config.admin, &config.tls) != (initial_config.admin, &initial_config.tls) {
        bail!(
            "the configuration changes the address or certificates of the admin port; restart the \
             node to apply these and the new permissions"
        );
    }

    if let Some(filter) = LOG_FILTER.get() {
        filter.reload(log_filter(config.log))?;
    }
    initial_config.permissions.replace(config.permissions.current());
    tracing::info!(
        "the configuration was reloaded: admin permissions and the log level apply now, all other \
         settings after a restart"
    );
    Ok(())
}

/// The handle for changing the log level at run time.
static LOG_FILTER: OnceLock<reload::Handle<Targets, tracing_subscriber::Registry>> =
    OnceLock::new();

/// Returns the log filter for `level`. Audit events are logged regardless of the level. The HTTP
/// client `ureq` is silenced, because its log lines would show requests that contain tokens.
fn log_filter(level: Level) -> Targets {
    Targets::new()
        .with_default(level)
        .with_target(audit::TARGET, Level::INFO)
        .with_target("ureq", LevelFilter::OFF)
}

/// Sets up logging to standard error, and then logs `warnings`, which were collected before logging
/// was available.
pub fn init_logging(level: Level, warnings: &[String]) {
    let (filter, handle) = reload::Layer::new(log_filter(level));
    let _ = LOG_FILTER.set(handle);

    let stderr_layer = tracing_subscriber::fmt::layer()
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .with_target(false);
    tracing_subscriber::registry().with(filter).with(stderr_layer).with(RecentLines).init();

    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
}

/// A tracing layer that keeps the most recent log lines for the admin port.
struct RecentLines;

impl<S: Subscriber> Layer<S> for RecentLines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        let mut time = String::new();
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

/// Returns whether the data directory is already formatted. If so, sets `config.node` to the node
/// id on disk, and clears `config.cluster`, so that the cluster id on disk applies.
pub fn load_owner(config: &mut Config) -> Result<bool> {
    let owner = quorate_server::data_dir_owner(config)?;
    if let Some(node) = owner {
        config.node = node;
        config.cluster = None;
    }
    Ok(owner.is_some())
}

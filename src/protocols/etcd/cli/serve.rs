//! `quorate etcd` runs a node as a drop-in replacement for etcd, with etcd's flags, environment
//! variables and configuration file.
//!
//! | module | purpose |
//! |---|---|
//! | `raw_settings` | reads flags, environment variables and the file, in order of precedence |
//! | `flags` | lists each flag and its effect |
//! | `settings`, `urls` | convert the settings into a configuration |
//! | `join` | finds the cluster of a node without data |
//! | `force_new_cluster` | `--force-new-cluster` |
//! | `gateway` | the commands `gateway` and `grpc-proxy` |

mod flags;
mod force_new_cluster;
mod gateway;
mod join;
mod raw_settings;
mod self_signed;
mod settings;
mod urls;

use anyhow::{Context, Result, anyhow, bail};
use flags::{Effect, FLAGS};
use quorate_cli::{config_file, serve};
use quorate_etcd::door::VERSION;
use quorate_runtime::{self as runtime};
use quorate_server::Registry;
use quorate_server::config::Config;
use raw_settings::{EarlyExit, RawSettings};
use settings::{Settings, StartupPlan};

/// The exit status of etcd for an invalid command line.
const USAGE_EXIT_CODE: i32 = 2;

pub fn run(registry: &Registry, args: &[String]) -> Result<()> {
    if let Some((command, gateway_args)) =
        args.split_first().filter(|(first, _)| matches!(&***first, "gateway" | "grpc-proxy"))
    {
        return gateway::run(command, gateway_args);
    }

    runtime::use_huge_pages();
    let mut plan = match build_plan(registry, args) {
        Ok(plan) => plan,
        Err(error) => {
            exit_early(error.downcast().map_err(|error| error.context(serve::InvalidConfig))?);
            return Ok(());
        }
    };
    serve::init_logging(plan.config.log, &plan.warnings);

    prepare_data_dir(&mut plan)?;
    for (options, hosts, years) in std::mem::take(&mut plan.certs_to_generate) {
        self_signed::generate(&options.cert, &options.key, hosts, years)?;
    }

    match quorate_server::serve(plan.config, Vec::new()) {
        // etcd exits with status 0, and existing service units rely on that.
        Err(quorate_server::ServeError::Removed) => Ok(()),
        result => Ok(result?),
    }
}

fn exit_early(reason: EarlyExit) {
    match reason {
        EarlyExit::Help => print!("{}", help()),
        EarlyExit::Version => {
            println!("etcd Version: {VERSION}\nquorate {}, in its place", env!("CARGO_PKG_VERSION"))
        }
        EarlyExit::Usage(error) => {
            eprintln!("{error}\n`quorate etcd --help` lists the flags.");
            std::process::exit(USAGE_EXIT_CODE);
        }
    }
}

/// Builds the node configuration from etcd flags and the environment. `quorate import etcd` calls
/// this function.
pub fn build_config(registry: &Registry, args: &[String]) -> Result<Config> {
    Ok(build_plan(registry, args)?.config)
}

fn build_plan(registry: &Registry, args: &[String]) -> Result<StartupPlan> {
    let environment: Vec<(String, String)> = std::env::vars_os()
        .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let raw_values = raw_settings::read(args, &environment, |path| std::fs::read_to_string(path))?;
    let (settings, mut warnings) = apply_settings(raw_values)?;

    let extra_args = config_file::read_args_file(
        registry,
        settings.extra_config.as_deref(),
        "--quorate-config",
    )?;
    let mut plan = settings.into_plan(registry, extra_args)?;
    warnings.append(&mut plan.warnings);
    Ok(StartupPlan { warnings, ..plan })
}

/// Converts raw values into `Settings`. Also returns warnings for flags that have no effect.
fn apply_settings(raw_values: RawSettings) -> Result<(Settings, Vec<String>)> {
    let mut settings = Settings::new();
    let mut warnings = Vec::new();
    let mut ignored_flags = Vec::new();

    for (flag, value) in raw_values.values {
        match flag.effect {
            Effect::Set(setter) => {
                setter(&mut settings, &value).with_context(|| format!("--{}={value}", flag.name))?
            }
            _ if value == flag.default => {}
            Effect::Ignored => ignored_flags.push(flag.name.to_owned()),
            Effect::Unsupported(hint) => {
                warnings.push(format!("--{} has no effect: {hint}", flag.name))
            }
            Effect::Rejected(hint) => bail!("--{} is not supported: {hint}", flag.name),
        }
    }

    if !ignored_flags.is_empty() {
        warnings.push(format!(
            "ignoring tuning flags that do not apply: --{}",
            ignored_flags.join(", --")
        ));
    }
    if !raw_values.unknown_names.is_empty() {
        warnings
            .push(format!("ignoring unknown settings: {}", raw_values.unknown_names.join(", ")));
    }
    Ok((settings, warnings))
}

/// Ensures that the data directory belongs to this node. Formats an empty directory after checking
/// with the other members.
fn prepare_data_dir(plan: &mut StartupPlan) -> Result<()> {
    let data_dir = plan.config.data_dir.clone();
    force_new_cluster::complete(&data_dir)?;
    if serve::load_owner(&mut plan.config)? {
        return if plan.force_new_cluster { force_new_cluster::run(plan) } else { Ok(()) };
    }
    if data_dir.join("member/wal").exists() || data_dir.join("member/snap").exists() {
        return Err(etcd_data_error(plan).context(serve::InvalidConfig));
    }

    if plan.is_joining {
        let (cluster, node) = join::find_cluster(plan)?;
        plan.config.node = node;
        plan.config.cluster = Some(cluster);
    } else {
        join::check_founder(plan)?;
    }

    let (cluster, _) = quorate_server::format(&plan.config, plan.is_joining)?;
    let data_dir = data_dir.display();
    let node = plan.config.node;
    tracing::info!(
        "{data_dir} was empty, and has been formatted for node {node} of cluster {cluster}"
    );
    Ok(())
}

fn etcd_data_error(plan: &StartupPlan) -> anyhow::Error {
    let data_dir = plan.config.data_dir.display();
    let cluster_hint =
        if plan.peer_urls.is_empty() { "" } else { ", on every member with the same file" };
    anyhow!(
        "{data_dir} holds data that etcd wrote, so the node will not start there. Import \
         it{cluster_hint}: `quorate import etcd {data_dir}/member/snap/db -- FLAGS`, with the \
         flags of this command, then start again"
    )
}

fn help() -> String {
    let names = |matches: fn(&Effect) -> bool| {
        let names = FLAGS
            .iter()
            .filter(|flag| matches(&flag.effect))
            .map(|flag| format!("  --{}\n", flag.name));
        names.collect::<String>()
    };

    format!(
        "Runs a node in etcd's place, with etcd's own flags, ETCD_ variables or --config-file.\n\n\
         These are supported:\n{}\nThese are rejected, with an error that names an alternative:\n\
         {}\nAll other etcd flags are accepted and reported as having no effect.\n\
         --quorate-config names a file with keys of `quorate serve`, such as disk, admin and \
         peer-secret.\n",
        names(|effect| matches!(effect, Effect::Set(_))),
        names(|effect| matches!(effect, Effect::Rejected(_)))
    )
}

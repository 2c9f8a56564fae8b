//! `quorate consul agent` runs a server or a client agent as a drop-in replacement for Consul, with
//! Consul's flags and configuration files.
//!
//! | module | purpose |
//! |---|---|
//! | `raw_settings` | reads the command line and the files |
//! | `keys` | lists each key and its effect |
//! | `settings` | converts the settings into a configuration |
//! | `tls` | converts the TLS settings |
//! | `register` | registers the services and checks from a server's configuration files |
//! | `client` | the client agent |

mod client;
mod keys;
mod raw_settings;
mod register;
mod settings;
mod tls;
mod values;

use std::os::unix::fs::DirBuilderExt;

use anyhow::{Context, Result, anyhow, bail};
use keys::KEYS;
use quorate_cli::{config_file, error, serve};
use quorate_consul::Consul;
use quorate_consul::door::VERSION;
use quorate_runtime::{self as runtime};
use quorate_server::Registry;
use raw_settings::HelpRequested;
use settings::{Settings, StartupPlan};

pub fn run(registry: &Registry, args: &[String]) -> Result<()> {
    let flags = match args.split_first() {
        Some((command, flags)) if command == "agent" => flags,
        Some((command, _)) if matches!(&**command, "version" | "--version" | "-version" | "-v") => {
            println!("Consul v{VERSION}\nquorate {}, in its place", env!("CARGO_PKG_VERSION"));
            return Ok(());
        }
        _ => bail!(
            "the only supported Consul command is `agent`; for the others use Consul's own \
             program, which works with this server"
        ),
    };

    let (settings, warnings) = match read_settings(flags) {
        Ok(settings_and_warnings) => settings_and_warnings,
        Err(error) if error.is::<HelpRequested>() => {
            print!("{}", help());
            return Ok(());
        }
        Err(error) => return Err(error.context(serve::InvalidConfig)),
    };

    if settings.is_server || settings.is_dev {
        runtime::use_huge_pages();
        let plan = build_plan(registry, settings, warnings).context(serve::InvalidConfig)?;
        run_server(plan, flags.to_vec())
    } else {
        let config = client::AgentConfig::from_settings(settings, warnings);
        run_client(config.context(serve::InvalidConfig)?, flags.to_vec())
    }
}

/// Runs a client agent. A reload reads `flags` and their files again.
fn run_client(config: client::AgentConfig, flags: Vec<String>) -> Result<()> {
    serve::init_logging(config.log_level, &config.warnings);
    let reload_config = move || {
        let (settings, warnings) = read_settings(&flags)?;
        client::AgentConfig::from_settings(settings, warnings)
    };
    client::run(config, Box::new(reload_config))
}

/// Runs a server. A reload reads `flags` and their files again.
fn run_server(mut plan: StartupPlan, flags: Vec<String>) -> Result<()> {
    serve::init_logging(plan.config.log, &plan.warnings);
    if plan.is_ephemeral {
        // Fail if the directory already exists, because another user may have created it to gain
        // access to the data.
        let result = std::fs::DirBuilder::new().mode(0o700).create(&plan.config.data_dir);
        result.with_context(|| format!("cannot create {}", plan.config.data_dir.display()))?;
    }
    prepare_data_dir(&mut plan)?;

    let secrets = plan.config.protocols.get::<Consul>().secrets.clone();
    let registrar = register::start(plan.endpoint, secrets.admin, plan.definitions);
    let token = secrets.default;
    let registry = plan.config.registry.clone();
    let reload = move || -> Result<()> {
        let (settings, warnings) = read_settings(&flags)?;
        let plan = build_plan(&registry, settings, warnings)?;
        token.set(&plan.config.protocols.get::<Consul>().secrets.default.get());
        registrar
            .send(plan.definitions)
            .map_err(|_| anyhow!("there is no HTTP port to register services"))
    };

    let data_dir = plan.config.data_dir.clone();
    let reloader =
        quorate_server::Reloader::new(Vec::new(), move || reload().map_err(error::message));
    let result = quorate_server::serve(plan.config, vec![reloader]);
    if plan.is_ephemeral {
        let _ = std::fs::remove_dir_all(data_dir);
    }
    Ok(result?)
}

/// Returns the settings, and a warning for each setting that has no effect.
fn read_settings(flags: &[String]) -> Result<(Settings, Vec<String>)> {
    let mut settings = Settings::new();
    let warnings = raw_settings::read(flags)?.apply(&mut settings)?;
    Ok((settings, warnings))
}

fn build_plan(
    registry: &Registry,
    settings: Settings,
    mut warnings: Vec<String>,
) -> Result<StartupPlan> {
    let extra_args =
        config_file::read_args_file(registry, settings.extra_config.as_deref(), "-quorate-config")?;
    let mut plan = settings.into_plan(registry, extra_args)?;
    warnings.append(&mut plan.warnings);
    Ok(StartupPlan { warnings, ..plan })
}

/// Ensures that the data directory belongs to this server. Formats an empty directory.
fn prepare_data_dir(plan: &mut StartupPlan) -> Result<()> {
    let data_dir = plan.config.data_dir.clone();
    if serve::load_owner(&mut plan.config)? {
        return Ok(());
    }

    if data_dir.join("raft").is_dir() || data_dir.join("serf").is_dir() {
        let path = data_dir.display();
        let error = anyhow!(
            "{path} holds data that Consul wrote, so the server will not start there. While Consul \
             still runs, run `consul snapshot save FILE`, then `quorate import consul FILE --data \
             NEW`, and start this again with -data-dir NEW"
        );
        return Err(error.context(serve::InvalidConfig));
    }

    let (cluster, _) = quorate_server::format(&plan.config, false)?;
    tracing::info!(
        "{} was empty, and has been formatted for cluster {cluster}",
        data_dir.display()
    );
    Ok(())
}

fn help() -> String {
    let format_keys = |matches: fn(&keys::Effect) -> bool| {
        let keys = KEYS.iter().filter(|key| matches(&key.effect));
        let names = keys.map(|key| match (key.path, key.flag) {
            (path, "") => format!("  {path}\n"),
            ("", flag) => format!("  -{flag}\n"),
            (path, flag) => format!("  -{flag}, {path}\n"),
        });
        names.collect::<String>()
    };

    format!(
        "Runs a server (-server) or a client agent in Consul's place, with Consul's own flags and \
         agent files (-config-file, -config-dir).\n\n\
         These are supported, as flags or in files:\n{}\nThese are rejected, with an error that \
         names an alternative:\n\
         {}\nAll other Consul settings are accepted and reported as having no effect. \
         -quorate-config names a file with keys of `quorate serve`.\n",
        format_keys(|effect| matches!(effect, keys::Effect::Set(_))),
        format_keys(|effect| matches!(effect, keys::Effect::Rejected(_)))
    )
}

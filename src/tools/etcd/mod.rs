//! `quorate etcd`: runs a node in etcd's place, with etcd's own flags, variables and configuration file.
//!
//! | file | owns |
//! |---|---|
//! | `raw_settings` | reads flags, variables and the file, and decides which applies |
//! | `flags` | the table: what each flag sets |
//! | `settings`, `urls` | converts them into a configuration |
//! | `join` | finds the cluster of a node without data |
//! | `force` | `--force-new-cluster` |
//! | `gateway` | the commands `gateway` and `grpc-proxy` |

mod flags;
mod force;
mod gateway;
mod join;
mod raw_settings;
mod self_signed;
mod settings;
mod urls;

use flags::{Effect, FLAGS};
use quorate_doors::etcd::VERSION;
use quorate_drive as drive;
use quorate_drive::config::Config;
use raw_settings::{RawSettings, Stop};
use settings::{Plan, Settings};

use crate::tools::serve;

/// The exit status of etcd for an invalid command line.
const USAGE: i32 = 2;

pub fn run(args: &[String]) -> Result<(), String> {
    if let Some((command, rest)) =
        args.split_first().filter(|(first, _)| matches!(&***first, "gateway" | "grpc-proxy"))
    {
        return gateway::run(command, rest);
    }
    drive::use_huge_pages();
    let mut plan = match plan(args) {
        Ok(plan) => plan,
        Err(Stop::Help) => {
            print!("{}", help());
            return Ok(());
        }
        Err(Stop::Version) => {
            println!("etcd Version: {VERSION}\nquorate {}, in its place", env!("CARGO_PKG_VERSION"));
            return Ok(());
        }
        Err(Stop::Usage(why)) => {
            eprintln!("{why}\n`quorate etcd --help` lists the flags.");
            std::process::exit(USAGE);
        }
        Err(Stop::Refused(why)) => return Err(why),
    };
    serve::log(plan.config.log);
    for warning in &plan.warnings {
        tracing::warn!("{warning}");
    }
    settle(&mut plan)?;
    for (paths, hosts, years) in std::mem::take(&mut plan.made) {
        self_signed::make(&paths.cert, &paths.key, hosts, years)?;
    }
    drive::serve(plan.config, None).map_err(|e| e.to_string())
}

/// The configuration from these flags and the environment, for an import.
pub fn configuration(args: &[String]) -> Result<Config, String> {
    plan(args).map(|plan| plan.config).map_err(|stop| match stop {
        Stop::Usage(why) | Stop::Refused(why) => why,
        Stop::Help | Stop::Version => "expected the flags of `quorate etcd` after --".into(),
    })
}

fn plan(args: &[String]) -> Result<Plan, Stop> {
    let environment: Vec<(String, String)> = std::env::vars_os()
        .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let raw = raw_settings::read(args, &environment, |path| std::fs::read_to_string(path))?;
    let (settings, mut warnings) = set(raw).map_err(Stop::Refused)?;
    let more = settings
        .more
        .as_deref()
        .map(|file| serve::keys_in(file, "--quorate-config"))
        .transpose()
        .map_err(Stop::Refused)?
        .unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut plan = settings.plan(more, cores).map_err(Stop::Refused)?;
    warnings.append(&mut plan.warnings);
    Ok(Plan { warnings, ..plan })
}

/// Applies the values to the settings. Returns warnings for those without an effect.
fn set(raw: RawSettings) -> Result<(Settings, Vec<String>), String> {
    let (mut settings, mut warnings, mut idle) = (Settings::default(), Vec::new(), Vec::new());
    for (flag, value) in raw.values {
        match flag.effect {
            Effect::Sets(set) => {
                set(&mut settings, &value).map_err(|why| format!("--{}={value}: {why}", flag.name))?;
            }
            _ if value == flag.usual => {}
            Effect::Nothing => idle.push(flag.name.to_owned()),
            Effect::Lacks(instead) => warnings.push(format!("--{} has no effect: {instead}", flag.name)),
            Effect::Refused(instead) => return Err(format!("--{} is refused: {instead}", flag.name)),
        }
    }
    if !idle.is_empty() {
        warnings.push(format!("ignoring tuning flags that do not apply: --{}", idle.join(", --")));
    }
    if !raw.unknown.is_empty() {
        warnings.push(format!("ignoring unknown settings: {}", raw.unknown.join(", ")));
    }
    Ok((settings, warnings))
}

/// Makes sure that the data directory belongs to this node. Formats an empty one, unless members object.
fn settle(plan: &mut Plan) -> Result<(), String> {
    let data = plan.config.data.clone();
    force::complete(&data)?;
    if serve::has_owner(&mut plan.config)? {
        return if plan.forces { force::run(plan) } else { Ok(()) };
    }
    if data.join("member/wal").exists() || data.join("member/snap").exists() {
        return Err(was_etcds(plan));
    }
    if plan.joins {
        let (cluster, node) = join::find(plan)?;
        (plan.config.node, plan.config.cluster) = (node, Some(cluster));
    } else {
        join::check_founder(plan)?;
    }
    let (cluster, _) = drive::format(&plan.config, plan.joins).map_err(|e| e.to_string())?;
    tracing::info!(
        "{} was empty, and has been formatted for node {} of cluster {cluster}",
        data.display(),
        plan.config.node
    );
    Ok(())
}

fn was_etcds(plan: &Plan) -> String {
    let data = plan.config.data.display();
    let everybody = match plan.others.is_empty() {
        true => "",
        false => ", on every member with the same file",
    };
    format!(
        "{data} holds data that etcd wrote, so the node will not start there. Import it{everybody}: `quorate import etcd \
         {data}/member/snap/db -- FLAGS`, with the flags of this command, then start again"
    )
}

fn help() -> String {
    let names = |wanted: fn(&Effect) -> bool| {
        let names =
            FLAGS.iter().filter(|flag| wanted(&flag.effect)).map(|flag| format!("  --{}\n", flag.name));
        names.collect::<String>()
    };
    format!(
        "Runs a node in etcd's place, with etcd's own flags, ETCD_ variables or --config-file.\n\n\
         These are supported:\n{}\nThese are refused, with an error that names an alternative:\n\
         {}\nAll other etcd flags are accepted and reported as having no effect.\n\
         --quorate-config names a file with keys of `quorate serve`, such as disk, admin and peer-secret.\n",
        names(|effect| matches!(effect, Effect::Sets(_))),
        names(|effect| matches!(effect, Effect::Refused(_)))
    )
}

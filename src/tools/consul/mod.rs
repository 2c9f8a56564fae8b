//! `quorate consul agent`: runs a server or a client agent in Consul's place, with Consul's own flags and agent files.
//!
//! | file | owns |
//! |---|---|
//! | `raw_settings` | reads the command line and the files |
//! | `keys` | the table: what each key sets |
//! | `settings` | converts them into a configuration |
//! | `tls` | the same for certificates |
//! | `register` | the services and checks that the files of a server define |
//! | `client` | the client agent |

mod client;
mod keys;
mod raw_settings;
mod register;
mod settings;
mod tls;

use keys::KEYS;
use quorate_doors::consul::VERSION;
use quorate_drive as drive;
use raw_settings::Stop;
use settings::{Plan, Settings};
use std::os::unix::fs::DirBuilderExt;

use crate::tools::serve;

pub fn run(args: &[String]) -> Result<(), String> {
    let flags = match args.split_first() {
        Some((command, flags)) if command == "agent" => flags,
        Some((command, _)) if matches!(&**command, "version" | "--version" | "-version" | "-v") => {
            println!("Consul v{VERSION}\nquorate {}, in its place", env!("CARGO_PKG_VERSION"));
            return Ok(());
        }
        _ => {
            return Err("the only supported Consul command is `agent`; for the others use Consul's own program, which works \
                with this server"
                .into());
        }
    };
    let (settings, warnings) = match read(flags) {
        Ok(read) => read,
        Err(Stop::Help) => {
            print!("{}", help());
            return Ok(());
        }
        Err(Stop::Refused(why)) => return Err(why),
    };
    let flags = flags.to_vec();
    let reread =
        move || read(&flags).map_err(|stop| if let Stop::Refused(why) = stop { why } else { help() });
    if !settings.is_server && !settings.is_dev {
        let plan = client::Plan::of(settings, warnings)?;
        serve::log(plan.log);
        plan.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        return client::run(
            plan,
            Box::new(move || reread().and_then(|(settings, warnings)| client::Plan::of(settings, warnings))),
        );
    }
    drive::use_huge_pages();
    let mut plan = plan(settings, warnings)?;
    serve::log(plan.config.log);
    for warning in &plan.warnings {
        tracing::warn!("{warning}");
    }
    if plan.forgets {
        // This fails if another user has prepared the directory.
        let created = std::fs::DirBuilder::new().mode(0o700).create(&plan.config.data);
        created.map_err(|error| format!("cannot create {}: {error}", plan.config.data.display()))?;
    }
    settle(&mut plan)?;
    let secrets = plan.config.doors.consul.secrets.clone();
    let (registrar, token) = (register::begin(plan.at, secrets.admin, plan.definitions), secrets.default);
    let reload = move || {
        let (settings, warnings) = reread()?;
        let plan = self::plan(settings, warnings)?;
        token.set(&plan.config.doors.consul.secrets.default.get());
        registrar.send(plan.definitions).map_err(|_| "there is no HTTP port to register services".to_owned())
    };
    let data = plan.config.data.clone();
    let ended = drive::serve_with(plan.config, None, Some(drive::Reloader::new(Vec::new(), reload)))
        .map_err(|why| why.to_string());
    if plan.forgets {
        let _ = std::fs::remove_dir_all(data);
    }
    ended
}

/// Returns the settings, and warnings about those without an effect.
fn read(flags: &[String]) -> Result<(Settings, Vec<String>), Stop> {
    let mut settings = Settings::default();
    let warnings = raw_settings::read(flags)?.apply(&mut settings).map_err(Stop::Refused)?;
    Ok((settings, warnings))
}

fn plan(settings: Settings, mut warnings: Vec<String>) -> Result<Plan, String> {
    let more = settings.more.as_deref().map(|file| serve::keys_in(file, "-quorate-config")).transpose()?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut plan = settings.plan(more.unwrap_or_default(), cores)?;
    warnings.append(&mut plan.warnings);
    Ok(Plan { warnings, ..plan })
}

/// Makes sure that the data directory belongs to this server. Formats an empty one.
fn settle(plan: &mut Plan) -> Result<(), String> {
    let data = plan.config.data.clone();
    if serve::has_owner(&mut plan.config)? {
        return Ok(());
    }
    if data.join("raft").is_dir() || data.join("serf").is_dir() {
        let shown = data.display();
        return Err(format!(
            "{shown} holds data that Consul wrote, so the server will not start there. While Consul still runs, run `consul \
             snapshot save FILE`, then `quorate import consul FILE --data NEW`, and start this again with -data-dir NEW"
        ));
    }
    let (cluster, _) = drive::format(&plan.config, false).map_err(|why| why.to_string())?;
    tracing::info!("{} was empty, and has been formatted for cluster {cluster}", data.display());
    Ok(())
}

fn help() -> String {
    let flags = |wanted: fn(&keys::Effect) -> bool| {
        let all = KEYS.iter().filter(|key| wanted(&key.effect));
        let names = all.map(|key| match (key.path, key.flag) {
            (path, "") => format!("  {path}\n"),
            ("", flag) => format!("  -{flag}\n"),
            (path, flag) => format!("  -{flag}, {path}\n"),
        });
        names.collect::<String>()
    };
    format!(
        "Runs a server (-server) or a client agent in Consul's place, with Consul's own flags and agent files (-config-file, -config-dir).\n\n\
         These are supported, as flags or in files:\n{}\nThese are refused, with an error that names an alternative:\n\
         {}\nAll other Consul settings are accepted and reported as having no effect. -quorate-config names a file with keys \
         of `quorate serve`.\n",
        flags(|effect| matches!(effect, keys::Effect::Sets(_))),
        flags(|effect| matches!(effect, keys::Effect::Refused(_)))
    )
}

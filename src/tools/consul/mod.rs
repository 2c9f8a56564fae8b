//! `quorate consul agent`: runs a server in Consul's place, with Consul's own flags and agent files.
//!
//! | file | owns |
//! |---|---|
//! | `raw_settings` | reads the command line and the files |
//! | `keys` | the table: what each key sets |
//! | `settings` | converts them into a configuration |
//! | `tls` | the same for certificates |
//! | `register` | the services and checks that the files define |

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
    drive::use_huge_pages();
    let mut plan = match plan(flags) {
        Ok(plan) => plan,
        Err(Stop::Help) => {
            print!("{}", help());
            return Ok(());
        }
        Err(Stop::Refused(why)) => return Err(why),
    };
    serve::log(plan.config.log);
    for warning in &plan.warnings {
        tracing::warn!("{warning}");
    }
    settle(&mut plan)?;
    let (registrar, flags) = (register::begin(plan.at, plan.definitions), flags.to_vec());
    let reload = move || match self::plan(&flags) {
        Ok(plan) => registrar
            .send(plan.definitions)
            .map_err(|_| "there is no HTTP port to register services".to_owned()),
        Err(Stop::Refused(why)) => Err(why),
        Err(Stop::Help) => Ok(()),
    };
    let data = plan.config.data.clone();
    let ended = drive::serve_with(plan.config, None, Some(drive::Reloader::new(Vec::new(), reload)))
        .map_err(|why| why.to_string());
    if plan.forgets {
        let _ = std::fs::remove_dir_all(data);
    }
    ended
}

fn plan(flags: &[String]) -> Result<Plan, Stop> {
    let raw = raw_settings::read(flags)?;
    let mut settings = Settings::default();
    let mut warnings = raw.apply(&mut settings).map_err(Stop::Refused)?;
    let more = settings
        .more
        .as_deref()
        .map(|file| serve::keys_in(file, "-quorate-config"))
        .transpose()
        .map_err(Stop::Refused)?
        .unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut plan = settings.plan(more, cores).map_err(Stop::Refused)?;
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
        "Runs a server in Consul's place, with Consul's own flags and agent files (-config-file, -config-dir).\n\n\
         These are supported, as flags or in files:\n{}\nThese are refused, with an error that names an alternative:\n\
         {}\nAll other Consul settings are accepted and reported as having no effect. -quorate-config names a file with keys \
         of `quorate serve`.\n",
        flags(|effect| matches!(effect, keys::Effect::Sets(_))),
        flags(|effect| matches!(effect, keys::Effect::Refused(_)))
    )
}

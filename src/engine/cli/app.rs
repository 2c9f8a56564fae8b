//! Builds the command line from the engine's commands and those of the plug-ins, and runs it.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{ArgMatches, FromArgMatches, Subcommand};
use quorate_api::RealmId;
use quorate_server::Registry;
use quorate_state_machine::StateMachine;

use crate::archive::live::KeyProtocol;
use crate::config_file::{self, ConfigArgs, ConfigFormat};
use crate::plugin::{CommandKind, Commands, HelperProgram, Plugin};
use crate::{
    archive, dev, doctor, error, format, inspect, lost, manual, member, serve, snapshot,
    state_machine, status, top, trace, transfer, weight,
};

#[derive(Subcommand)]
enum Command {
    /// Run one node.
    Serve(Box<ConfigArgs>),
    /// Create the data directory of a new node.
    Format(Box<format::Args>),
    /// Run one or more nodes on this machine, for development and benchmarks.
    Dev(dev::Args),
    /// Show all members and their problems, as one of them sees the cluster; exit status 3 if there
    /// are warnings.
    Status(status::Args),
    /// Show which disk, node or queue delayed slow writes.
    Trace(trace::Args),
    /// Show the cluster's status, latency, heaviest clients and hottest keys live. Switches to
    /// another member if its node fails.
    Top(top::Args),
    /// Show or change the shares that clients get of a busy node.
    Weight(weight::Args),
    /// Check that this host can run a node, and suggest remedies. The exit status is the same as
    /// for `status`.
    Doctor(Box<doctor::Args>),
    /// List, add, promote and remove members.
    Member(member::Args),
    /// Transfer leadership to another node.
    Transfer(transfer::Args),
    /// Save, check and restore the whole state; make regular backups.
    #[command(subcommand)]
    Snapshot(snapshot::Action),
    /// Back up continuously; look into the past, and restore a cluster or one prefix.
    #[command(subcommand)]
    Archive(archive::Action),
    /// List the keys of which no member has an intact copy, or drop them; exit status 3 if keys are
    /// lost.
    Lost(lost::Args),
    /// Write a backup of all that is readable in a damaged data directory, and list the rest; exit
    /// status 3 if data is missing.
    Salvage(snapshot::salvage::Args),
    /// Examine a node's log.
    #[command(subcommand)]
    Log(Log),
    /// Print a shell completion script.
    Completions(manual::Completions),
    /// Generate a man page for each command.
    Man(manual::Man),
}

#[derive(Subcommand)]
enum Log {
    /// Print segments, batches, superblock and any damage. Changes nothing.
    Inspect(inspect::Args),
}

/// A server program: the engine's commands, and a list of plug-ins.
///
/// The program must also install [`CountingAllocator`](crate::CountingAllocator) as its global
/// allocator, because a node measures its memory with it.
pub struct App {
    name: &'static str,
    about: Option<&'static str>,
    registry: Registry,
    commands: Vec<Commands>,
    config_formats: Vec<ConfigFormat>,
    key_protocols: Vec<KeyProtocol>,
    dev_settings: dev::PluginSettings,
    exit_status_help: String,
    helper_programs: Vec<HelperProgram>,
}

impl App {
    pub fn new(name: &'static str) -> App {
        App {
            name,
            about: None,
            registry: Registry::default(),
            commands: Vec::new(),
            config_formats: Vec::new(),
            key_protocols: Vec::new(),
            dev_settings: dev::PluginSettings::default(),
            exit_status_help: String::new(),
            helper_programs: Vec::new(),
        }
    }

    /// Sets the first line of `--help`.
    pub fn about(self, about: &'static str) -> App {
        App { about: Some(about), ..self }
    }

    /// Adds a plug-in. Flags, ports and metrics appear in the order of these calls.
    pub fn with(mut self, plugin: Plugin) -> App {
        self.registry.protocols = (plugin.add_protocols)(self.registry.protocols);
        self.registry.blocker_files.extend(plugin.blocker_file);
        self.registry.setup_hooks.extend(plugin.set_up_node);

        self.commands.extend(plugin.commands);
        self.config_formats.extend(plugin.config_format);
        self.key_protocols.extend(plugin.keys);
        self.dev_settings.config += plugin.dev_config;
        self.dev_settings.flags.extend(plugin.dev_flags);
        self.exit_status_help += plugin.exit_status_help;
        self.helper_programs.extend(plugin.helper_program);
        self
    }

    /// Adds a state machine, a port for its clients, and the subcommands `command` and `query`.
    ///
    /// The log and the checkpoints store `id`, so it must be the same on all members, and must
    /// never change.
    ///
    /// # Panics
    ///
    /// If `id` is one of the reserved ids from 0 to 15, or if the app already has a state machine.
    pub fn state_machine<S: StateMachine>(mut self, id: RealmId) -> App {
        self.registry.protocols = quorate_state_machine::register::<S>(self.registry.protocols, id);
        self.with(state_machine::plugin())
    }

    /// Runs what this process's command line asks for, and returns its exit status.
    pub fn run(self) -> ExitCode {
        let mut args: Vec<OsString> = std::env::args_os().collect();
        let program = args.first().cloned().unwrap_or_default();

        let result = match self.helper_programs.iter().find(|helper| program == helper.name) {
            Some(helper) => (helper.run)(),
            None => {
                if let Some(name) = self.server_command_named(Path::new(&program)) {
                    args.insert(1, name.into());
                }
                self.dispatch(&reject_urls(self.command()).get_matches_from(args))
            }
        };

        result.unwrap_or_else(|error| {
            let (status, error) = error::split_status(error);
            eprintln!("{}: {}", self.name, error::message(error));
            status
        })
    }

    /// Returns the definition of the whole command line.
    pub fn command(&self) -> clap::Command {
        let exit_status_help = format!(
            "Exit status: 0 success; 1 failure; 2 wrong arguments.\n{}`status` and `doctor`: 0 \
             healthy; 1 clients are affected, or no node responds; 3 working, but needs attention.",
            self.exit_status_help
        );
        let root = clap::Command::new(self.name)
            .version(env!("CARGO_PKG_VERSION"))
            .about(self.about)
            .after_help(exit_status_help);
        config_file::add_protocol_flags(with_subcommands(root, self.subcommands()), &self.registry)
    }

    /// Returns all subcommands, in the order of `--help`.
    fn subcommands(&self) -> Vec<clap::Command> {
        let format_flags = self.config_formats.iter().map(|format| format.flag.clone());
        let engine = Command::augment_subcommands(clap::Command::default());

        let mut commands = Vec::new();
        for command in engine.get_subcommands().cloned() {
            match command.get_name() {
                "serve" => {
                    commands.push(command.args(format_flags.clone()));
                    commands.extend(self.definitions(CommandKind::Server));
                }
                "format" => {
                    commands.push(command.args(format_flags.clone()));
                    commands.extend(self.group(CommandKind::Import, "import", IMPORT_ABOUT));
                    commands.extend(self.definitions(CommandKind::Migration));
                    commands.extend(self.group(CommandKind::Export, "export", EXPORT_ABOUT));
                }
                "dev" => {
                    commands.push(command);
                    commands.extend(self.definitions(CommandKind::Client));
                }
                "completions" => commands.push(command.after_help(manual::install_help(self.name))),
                _ => commands.push(command),
            }
        }
        commands
    }

    fn definitions(&self, kind: CommandKind) -> Vec<clap::Command> {
        let commands = self.commands.iter().filter(|commands| commands.kind() == kind);
        commands.flat_map(Commands::definitions).collect()
    }

    /// Returns a command that holds all commands of `kind`, unless there are none.
    fn group(
        &self,
        kind: CommandKind,
        name: &'static str,
        about: &'static str,
    ) -> Option<clap::Command> {
        let mut commands = self.definitions(kind);
        commands.sort_by(|first, second| first.get_name().cmp(second.get_name()));

        let group = clap::Command::new(name).about(about);
        (!commands.is_empty()).then(|| with_subcommands(group, commands))
    }

    fn find(&self, kinds: &[CommandKind], name: &str) -> Option<&Commands> {
        let mut commands = self.commands.iter();
        commands.find(|commands| kinds.contains(&commands.kind()) && commands.contains(name))
    }

    /// Returns the file name of `program` if a plug-in has a server command of that name.
    fn server_command_named<'a>(&self, program: &'a Path) -> Option<&'a str> {
        let name = program.file_name()?.to_str()?;
        self.find(&[CommandKind::Server], name).map(|_| name)
    }

    fn dispatch(&self, matches: &ArgMatches) -> Result<ExitCode> {
        use CommandKind::{Client, Export, Import, Migration, Server};
        let (kinds, parent_matches): (&[CommandKind], _) = match matches.subcommand() {
            Some(("import", group_matches)) => (&[Import], group_matches),
            Some(("export", group_matches)) => (&[Export], group_matches),
            _ => (&[Server, Migration, Client], matches),
        };

        let name = parent_matches.subcommand_name().expect("a subcommand is required");
        let Some(commands) = self.find(kinds, name) else {
            let command = Command::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
            return self.run_engine_command(command);
        };

        if commands.kind() == Client {
            restore_sigpipe();
        }
        let result = commands.run(&self.registry, parent_matches);
        if commands.kind() == Server { result.map_err(serve::add_exit_status) } else { result }
    }

    fn run_engine_command(&self, command: Command) -> Result<ExitCode> {
        if command.only_prints() {
            restore_sigpipe();
        }

        let registry = &self.registry;
        let formats = &self.config_formats;
        let realms = || registry.protocols.realms();
        let result = match command {
            Command::Status(args) => return status::run(args),
            Command::Lost(args) => return lost::run(&args),
            Command::Salvage(args) => return snapshot::salvage::run(&realms(), &args),
            Command::Doctor(args) => return doctor::run(registry, &args),
            Command::Archive(action) => return archive::run(registry, &self.key_protocols, action),
            Command::Serve(args) => {
                serve::run(registry, formats, *args).map_err(serve::add_exit_status)
            }
            Command::Format(args) => format::run(registry, formats, &args),
            Command::Dev(args) => dev::run(self.name, registry, &self.dev_settings, &args),
            Command::Trace(args) => trace::run(&args),
            Command::Top(args) => top::run(args),
            Command::Member(args) => member::run(&args),
            Command::Transfer(args) => transfer::run(&args),
            Command::Weight(args) => weight::run(&args),
            Command::Snapshot(action) => snapshot::run(registry, action),
            Command::Log(Log::Inspect(args)) => inspect::run(&realms(), &args),
            Command::Completions(args) => args.run(self.command()),
            Command::Man(args) => args.run(self.command()),
        };
        result.map(|()| ExitCode::SUCCESS)
    }
}

const IMPORT_ABOUT: &str = "Import data from another system";
const EXPORT_ABOUT: &str = "Export data for another system";

impl Command {
    fn only_prints(&self) -> bool {
        use Command::{Completions, Log, Member, Status, Top, Trace};
        matches!(self, Completions(_) | Log(_) | Member(_) | Status(_) | Top(_) | Trace(_))
    }
}

/// Makes `parent` require one of `commands`, and list them in this order.
fn with_subcommands(parent: clap::Command, commands: Vec<clap::Command>) -> clap::Command {
    let commands = commands.into_iter().zip(0..).map(|(command, rank)| command.display_order(rank));
    parent.subcommands(commands).subcommand_required(true).arg_required_else_help(true)
}

/// Makes each argument of `command` and its subcommands that takes a path reject a URL.
fn reject_urls(command: clap::Command) -> clap::Command {
    let check_path = |arg: clap::Arg| {
        let is_path = arg.get_value_parser().type_id() == TypeId::of::<PathBuf>();
        if is_path {
            arg.value_parser(PathBufValueParser::new().try_map(quorate_base::local_path))
        } else {
            arg
        }
    };
    command.mut_args(check_path).mut_subcommands(reject_urls)
}

/// Restores the default SIGPIPE action for commands that only print, so that they exit silently
/// when piped into a program such as `head`. Servers and commands that write to child processes
/// need `EPIPE` instead.
fn restore_sigpipe() {
    // SAFETY: no other thread runs yet, and the default action needs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Subcommand)]
    enum Toy {
        /// Read a toy's file.
        Toy(ConfigArgs),
    }

    fn command_names(app: &App) -> Vec<String> {
        app.command().get_subcommands().map(|command| command.get_name().to_owned()).collect()
    }

    #[test]
    fn the_command_line_is_consistent() {
        reject_urls(App::new("toy").command()).debug_assert();
    }

    #[test]
    fn a_plugin_adds_commands_by_their_kind() {
        assert_eq!(command_names(&App::new("toy"))[..3], ["serve", "format", "dev"]);

        let commands = vec![
            Commands::new(CommandKind::Import, |_, _: Toy| Ok(ExitCode::from(7))),
            Commands::new(CommandKind::Server, |_, _: Toy| Ok(ExitCode::from(8))),
        ];
        let app = App::new("test").with(Plugin { commands, ..Plugin::default() });
        assert_eq!(command_names(&app)[..5], ["serve", "toy", "format", "import", "dev"]);
        assert_eq!(app.server_command_named(Path::new("/bin/toy")), Some("toy"));

        let run = |args: &[&str]| app.dispatch(&app.command().get_matches_from(args)).unwrap();
        assert_eq!(run(&["test", "import", "toy"]), ExitCode::from(7));
        assert_eq!(run(&["test", "toy", "--node", "2"]), ExitCode::from(8));
    }
}

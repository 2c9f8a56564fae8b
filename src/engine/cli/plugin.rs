//! What a protocol adds to a program.

use std::process::{ExitCode, Termination};

use anyhow::Result;
use clap::{ArgMatches, Subcommand};
use quorate_api::Protocols;
use quorate_server::{Registry, SetupHook};

use crate::archive::live::KeyProtocol;
use crate::config_file::ConfigFormat;

/// A protocol with its commands, files and threads. Only `add_protocols` is needed; take the rest
/// from `Plugin::default()`.
///
/// A protocol declares its configuration keys, listeners, realms and admin pages itself, so the
/// plug-in holds only what needs a real process.
pub struct Plugin {
    /// Appends the plug-in's protocols to the list.
    pub add_protocols: fn(Protocols) -> Protocols,
    pub commands: Vec<Commands>,
    /// Adds services for the protocols, threads, admin routes and dashboard pages to a node.
    pub set_up_node: Option<SetupHook>,
    /// Lets `archive` show and restore the protocol's keys.
    pub keys: Option<KeyProtocol>,

    /// The configuration file of the server that this protocol replaces.
    pub config_format: Option<ConfigFormat>,
    /// The subdirectory in which that server keeps its data. A file of this name keeps it out of a
    /// node's data directory.
    pub blocker_file: Option<&'static str>,

    /// Lines that `dev` writes to the configuration of each new node.
    pub dev_config: &'static str,
    /// Flags with which `dev` starts each node.
    pub dev_flags: &'static [&'static str],

    /// Lines of `--help` about the exit statuses of `commands`.
    pub exit_status_help: &'static str,
    pub helper_program: Option<HelperProgram>,
}

impl Default for Plugin {
    fn default() -> Plugin {
        Plugin {
            add_protocols: |protocols| protocols,
            commands: Vec::new(),
            set_up_node: None,
            keys: None,
            config_format: None,
            blocker_file: None,
            dev_config: "",
            dev_flags: &[],
            exit_status_help: "",
            helper_program: None,
        }
    }
}

/// A child process for which a command executes this binary again, under another program name.
pub struct HelperProgram {
    pub name: &'static str,
    pub run: fn() -> Result<ExitCode>,
}

/// What a command does. This decides where `--help` lists it, and how it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// Runs a node, and fails with the exit statuses of `serve`. A binary that has the name of this
    /// command runs it.
    Server,
    /// A subcommand of `import`.
    Import,
    /// Moves data from or to a running system.
    Migration,
    /// A subcommand of `export`.
    Export,
    /// Acts as a client. It exits silently when its output is closed.
    Client,
}

type RunFn = Box<dyn Fn(&Registry, &ArgMatches) -> Result<ExitCode>>;

/// One or more subcommands of the same kind.
pub struct Commands {
    kind: CommandKind,
    define: fn(clap::Command) -> clap::Command,
    has_name: fn(&str) -> bool,
    run: RunFn,
}

impl Commands {
    /// Adds a subcommand for each variant of `S`. One that flattens
    /// [`ConfigArgs`](crate::config_file::ConfigArgs) also gets the flags of all protocols.
    pub fn new<S: Subcommand + 'static, T: Termination + 'static>(
        kind: CommandKind,
        run: fn(&Registry, S) -> Result<T>,
    ) -> Commands {
        let run = move |registry: &Registry, matches: &ArgMatches| {
            let command = S::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
            run(registry, command).map(T::report)
        };
        Commands {
            kind,
            define: S::augment_subcommands,
            has_name: S::has_subcommand,
            run: Box::new(run),
        }
    }

    pub(crate) fn kind(&self) -> CommandKind {
        self.kind
    }

    pub(crate) fn definitions(&self) -> Vec<clap::Command> {
        (self.define)(clap::Command::default()).get_subcommands().cloned().collect()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        (self.has_name)(name)
    }

    /// Runs the subcommand that `parent_matches` holds.
    pub(crate) fn run(&self, registry: &Registry, parent_matches: &ArgMatches) -> Result<ExitCode> {
        (self.run)(registry, parent_matches)
    }
}

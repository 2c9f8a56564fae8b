//! The client of a user's state machine, and the subcommands `command` and `query`, which use it.

mod client;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
pub use client::{Client, ClientError};
use quorate_state_machine::{DEFAULT_ADDRESS, LISTENER_NAME};

use crate::error::with_status;
use crate::nodes::{TlsArgs, read_cluster_file};
use crate::plugin::{CommandKind, Commands, Plugin};

const EXIT_UNKNOWN: u8 = 4;

#[derive(clap::Subcommand)]
enum Action {
    /// Send a command to the state machine, and print its reply.
    Command(Request),
    /// Send a query to the state machine, and print its reply.
    Query {
        #[command(flatten)]
        request: Request,
        /// Use the server's own state, which may be old. This needs no quorum.
        #[arg(long)]
        local: bool,
    },
}

#[derive(clap::Args)]
struct Request {
    /// The request. Several words are joined with spaces, and a single `-` stands for the bytes on
    /// standard input.
    #[arg(required = true, allow_negative_numbers = true)]
    words: Vec<OsString>,
    /// The addresses at which the nodes listen for clients.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    #[arg(default_values_t = [DEFAULT_ADDRESS.to_string()])]
    servers: Vec<String>,
    /// The cluster.json that `dev` has written, from which these addresses are read.
    #[arg(long, value_name = "FILE", conflicts_with = "servers")]
    cluster: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsArgs,
}

/// Returns the plug-in with the subcommands.
pub(crate) fn plugin() -> Plugin {
    Plugin {
        commands: vec![Commands::new(CommandKind::Client, |_, action| run(action))],
        exit_status_help: "`command`: 4 the outcome is unknown.\n",
        ..Plugin::default()
    }
}

fn run(action: Action) -> Result<()> {
    let (Action::Command(request) | Action::Query { request, .. }) = &action;
    let mut client = request.client()?;
    let body = request.body()?;

    let result = match action {
        Action::Command(_) => client.command(body),
        Action::Query { local: false, .. } => client.query(body),
        Action::Query { local: true, .. } => client.local_query(body),
    };
    let mut reply = result.map_err(|error| match error {
        ClientError::OutcomeUnknown { .. } => with_status(error.into(), EXIT_UNKNOWN),
        _ => error.into(),
    })?;

    reply.push(b'\n');
    io::stdout().write_all(&reply).context("cannot print the reply")
}

impl Request {
    fn client(&self) -> Result<Client> {
        let client = match &self.cluster {
            Some(file) => Client::new(read_cluster_file(file, LISTENER_NAME)?),
            None => Client::new(&self.servers),
        };

        match self.tls.files() {
            Some((ca, identity)) => Ok(client.with_tls(ca, identity)?),
            None => Ok(client),
        }
    }

    fn body(&self) -> Result<Vec<u8>> {
        if self.words != ["-"] {
            return Ok(self.words.join(OsStr::new(" ")).into_vec());
        }

        let mut body = Vec::new();
        io::copy(&mut io::stdin(), &mut body).context("cannot read standard input")?;
        Ok(body)
    }
}

//! The `put` and `del` commands.

use std::io::Read;
use std::process::ExitCode;

use anyhow::Result;
use quorate_client::{self as client, Client, Delete};
use serde_json::json;

use crate::keys::{EXIT_NO_MATCH, OutputFormat, key_range, parse_lease_id, print_line};

#[derive(clap::Args)]
#[group(skip)]
pub struct Put {
    key: String,
    /// The value; without it, standard input is read.
    value: Option<String>,
    /// Attach the key to this lease.
    #[arg(long, value_name = "LEASE", value_parser = parse_lease_id)]
    lease: Option<u64>,
}

impl Put {
    pub fn run(self, client: &mut Client, format: OutputFormat) -> Result<ExitCode> {
        let mut value = Vec::new();
        match self.value {
            Some(text) => value = text.into(),
            None => _ = std::io::stdin().read_to_end(&mut value)?,
        }
        let put = client::Put {
            key: self.key.into(),
            value,
            lease: self.lease.unwrap_or(0),
            ..Default::default()
        };
        let (revision, _) = client.put_with(put)?;
        if format.json {
            print_line(json!({ "revision": revision }).to_string().as_bytes())?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

#[derive(clap::Args)]
#[group(skip)]
pub struct Del {
    key: String,
    /// Delete all keys with this prefix.
    #[arg(long)]
    prefix: bool,
}

impl Del {
    pub fn run(&self, client: &mut Client, format: OutputFormat) -> Result<ExitCode> {
        let (key, end) = key_range(&self.key, self.prefix);
        let response = client.delete_range(Delete { key, end, ..Delete::default() })?;
        if format.json {
            let output = json!({ "deleted": response.count, "revision": response.revision });
            print_line(output.to_string().as_bytes())?;
        }
        Ok(if response.count == 0 { EXIT_NO_MATCH.into() } else { ExitCode::SUCCESS })
    }
}

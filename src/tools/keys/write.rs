//! `put`, `del`.

use std::io::Read;
use std::process::ExitCode;

use quorate_client::{self as client, Client, Delete};
use serde_json::json;

use super::{Done, Form, NO, lease_id, print, range_of};

#[derive(clap::Args)]
#[group(skip)]
pub struct Put {
    key: String,
    /// The value; without it, standard input is read.
    value: Option<String>,
    /// Delete the key when this lease ends.
    #[arg(long, value_name = "LEASE", value_parser = lease_id)]
    lease: Option<u64>,
}

impl Put {
    pub fn run(self, client: &mut Client, form: Form) -> Done {
        let mut value = Vec::new();
        match self.value {
            Some(text) => value = text.into(),
            None => _ = std::io::stdin().read_to_end(&mut value)?,
        }
        let put =
            client::Put { key: self.key.into(), value, lease: self.lease.unwrap_or(0), ..Default::default() };
        let (revision, _) = client.put_with(put)?;
        if form.json {
            print(json!({ "revision": revision }).to_string().as_bytes())?;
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
    pub fn run(&self, client: &mut Client, form: Form) -> Done {
        let (key, end) = range_of(&self.key, self.prefix);
        let deleted = client.delete_range(Delete { key, end, ..Delete::default() })?;
        if form.json {
            let said = json!({ "deleted": deleted.count, "revision": deleted.revision });
            print(said.to_string().as_bytes())?;
        }
        Ok(if deleted.count == 0 { NO.into() } else { ExitCode::SUCCESS })
    }
}

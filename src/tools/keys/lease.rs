//! `lease grant | renew | show | revoke | list`.

use std::process::ExitCode;

use quorate_client::{Client, Grant};
use serde_json::json;

use super::{Done, Form, lease_id, print};

#[derive(clap::Subcommand)]
pub enum Lease {
    /// Grant a lease, and print its id.
    Grant { seconds: u64 },
    /// Renew a lease: its time starts again.
    Renew {
        #[arg(value_parser = lease_id)]
        lease: u64,
    },
    /// Show the time left, and the keys attached to it.
    Show {
        #[arg(value_parser = lease_id)]
        lease: u64,
    },
    /// End a lease now, and delete its keys.
    Revoke {
        #[arg(value_parser = lease_id)]
        lease: u64,
    },
    /// Print all leases.
    List,
}

impl Lease {
    pub fn run(&self, client: &mut Client, form: Form) -> Done {
        match *self {
            Lease::Grant { seconds } => {
                let (lease, granted) = client.grant(Grant { lease: 0, ttl_s: seconds })?;
                say(
                    form,
                    &format!("{lease:x}"),
                    &json!({ "lease": format!("{lease:x}"), "seconds": granted }),
                )?;
            }
            Lease::Renew { lease } => {
                let left = client.keep_alive(lease)?.left_ms;
                say(form, "", &json!({ "left_ms": left }))?;
            }
            Lease::Show { lease } => {
                let found = client.lease(lease, true)?;
                let keys: Vec<_> = found.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
                let mut text = format!("{:.1} of {} s left", found.left_ms as f64 / 1e3, found.granted_s);
                keys.iter().for_each(|key| text += &format!("\n{key}"));
                say(
                    form,
                    &text,
                    &json!({ "left_ms": found.left_ms, "seconds": found.granted_s, "keys": keys }),
                )?;
            }
            Lease::Revoke { lease } => {
                let deleted = client.revoke(lease)?;
                say(form, "", &json!({ "deleted": deleted }))?;
            }
            Lease::List => {
                for lease in client.leases()? {
                    say(form, &format!("{lease:x}"), &json!({ "lease": format!("{lease:x}") }))?;
                }
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn say(form: Form, text: &str, object: &serde_json::Value) -> std::io::Result<()> {
    match form.json {
        true => print(object.to_string().as_bytes()),
        false if text.is_empty() => Ok(()),
        false => print(text.as_bytes()),
    }
}

//! The `lease` command, with its subcommands `grant`, `renew`, `show`, `revoke` and `list`.

use std::process::ExitCode;

use anyhow::Result;
use quorate_client::{Client, Grant};
use serde_json::json;

use crate::keys::{OutputFormat, parse_lease_id, print_line};

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    pub action: Lease,
}

#[derive(clap::Subcommand)]
pub enum Lease {
    /// Grant a lease, and print its id.
    Grant { seconds: u64 },
    /// Renew a lease, which resets its TTL.
    Renew {
        #[arg(value_parser = parse_lease_id)]
        lease: u64,
    },
    /// Show a lease's remaining time and attached keys.
    Show {
        #[arg(value_parser = parse_lease_id)]
        lease: u64,
    },
    /// Revoke a lease and delete its keys.
    Revoke {
        #[arg(value_parser = parse_lease_id)]
        lease: u64,
    },
    /// Print all leases.
    List,
}

impl Lease {
    pub fn run(&self, client: &mut Client, format: OutputFormat) -> Result<ExitCode> {
        match *self {
            Lease::Grant { seconds } => {
                let (lease, granted_s) = client.grant(Grant { lease: 0, ttl_s: seconds })?;
                let id = format!("{lease:x}");
                print_result(format, &id, &json!({ "lease": id, "seconds": granted_s }))?;
            }
            Lease::Renew { lease } => {
                let remaining_ms = client.keep_alive(lease)?.remaining_ms;
                print_result(format, "", &json!({ "left_ms": remaining_ms }))?;
            }
            Lease::Show { lease } => {
                let info = client.lease(lease, true)?;
                let keys: Vec<_> =
                    info.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
                let mut text =
                    format!("{:.1} of {} s left", info.remaining_ms as f64 / 1e3, info.granted_s);
                keys.iter().for_each(|key| text += &format!("\n{key}"));

                let object = json!({
                    "left_ms": info.remaining_ms,
                    "seconds": info.granted_s,
                    "keys": keys,
                });
                print_result(format, &text, &object)?;
            }
            Lease::Revoke { lease } => {
                let deleted_count = client.revoke(lease)?;
                print_result(format, "", &json!({ "deleted": deleted_count }))?;
            }
            Lease::List => {
                for lease in client.leases()? {
                    print_result(
                        format,
                        &format!("{lease:x}"),
                        &json!({ "lease": format!("{lease:x}") }),
                    )?;
                }
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn print_result(
    format: OutputFormat,
    text: &str,
    object: &serde_json::Value,
) -> std::io::Result<()> {
    match format.json {
        true => print_line(object.to_string().as_bytes()),
        false if text.is_empty() => Ok(()),
        false => print_line(text.as_bytes()),
    }
}

//! The flags, the output and the exit statuses that all commands on keys share.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow};
use quorate_base::prefix_range_end;
use quorate_client::{Client, Config, Error, Kv, Tls};
use serde_json::{Map, Value, json};

use quorate_cli::nodes::{TlsArgs, read_cluster_file};
use quorate_cli::output::insert_bytes;

/// The exit status if there is no such key, or a condition does not hold.
pub const EXIT_NO_MATCH: u8 = 3;
/// The exit status for a write whose outcome is unknown.
pub const EXIT_UNKNOWN: u8 = 4;

/// The arguments of one command, followed by those that all commands on keys share.
#[derive(clap::Args)]
#[group(skip)]
pub struct Args<T: clap::Args> {
    #[command(flatten)]
    pub command: T,
    #[command(flatten)]
    pub servers: ConnectArgs,
    #[command(flatten)]
    pub format: OutputFormat,
}

#[derive(clap::Args)]
pub struct ConnectArgs {
    /// Native client addresses of the cluster's nodes, tried in turn [default: 127.0.0.1:7411]
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS:PORT", global = true)]
    server: Vec<String>,
    /// The cluster.json of a `quorate dev`, from which the servers are read.
    #[arg(long, value_name = "FILE", conflicts_with = "server", global = true)]
    cluster: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsArgs,
    /// Seconds to wait for a response, including retries on other servers.
    #[arg(long, default_value_t = 10, value_name = "SECONDS", global = true)]
    pub timeout: u64,
}

#[derive(clap::Args, Clone, Copy)]
pub struct OutputFormat {
    /// Print one JSON object per line. Keys and values that are not UTF-8 are printed as
    /// `key_base64` and `value_base64`.
    #[arg(long, global = true)]
    pub json: bool,
}

/// Whether the failed request may have taken effect.
pub fn is_outcome_unknown(error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<Error>();
    error.is_some_and(|error| error.is_ambiguous() && !matches!(error, Error::Unreachable { .. }))
}

impl ConnectArgs {
    pub fn connect(&self) -> Result<Client> {
        Ok(Client::connect(self.config()?)?)
    }

    pub fn config(&self) -> Result<Config> {
        let servers = match &self.cluster {
            Some(file) => read_cluster_file(file, "native")?,
            None if self.server.is_empty() => vec!["127.0.0.1:7411".to_owned()],
            None => self.server.clone(),
        };
        let mut config = Config::new(servers).timeout(Duration::from_secs(self.timeout));
        if let Some((ca, client_cert)) = self.tls.files() {
            config = config.tls(Tls::load(ca, client_cert)?);
        }
        Ok(config)
    }
}

pub fn key_range(key: &str, is_prefix: bool) -> (Vec<u8>, Vec<u8>) {
    match (key, is_prefix) {
        ("", true) => (vec![0], vec![0]),
        (key, true) => (key.into(), prefix_range_end(key.as_bytes())),
        (key, false) => (key.into(), Vec::new()),
    }
}

/// Writes raw bytes and a newline to standard output.
pub fn print_line(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    out.write_all(b"\n")
}

pub fn kv_to_json(kv: &Kv, with_value: bool) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &kv.key);
    if with_value {
        insert_bytes(&mut object, "value", &kv.value);
    }
    let Kv { modified, created, version, lease, .. } = kv;
    for (name, number) in [("modified", modified), ("created", created), ("version", version)] {
        object.insert(name.into(), json!(number));
    }
    if *lease != 0 {
        object.insert("lease".into(), format!("{lease:x}").into());
    }
    object.into()
}

/// Parses a hexadecimal lease id, as etcdctl prints it.
pub fn parse_lease_id(text: &str) -> Result<u64> {
    u64::from_str_radix(text, 16).map_err(|_| anyhow!("a lease id is a hexadecimal number"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_empty_prefix_selects_all_keys() {
        assert_eq!(key_range("", true), (vec![0], vec![0]));
    }

    #[test]
    fn binary_data_is_shown_in_base64() {
        let kv = Kv { key: b"k".into(), value: vec![0xff], lease: 26, ..Kv::default() };
        let value = kv_to_json(&kv, true);
        assert_eq!(["key", "value_base64", "lease"].map(|name| &value[name]), ["k", "/w==", "1a"]);
    }
}

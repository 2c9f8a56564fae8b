//! Writes an archive for support. Secrets are removed from all its files.

use std::io::Write;
use std::path::{Path, PathBuf};

use quorate_drive::config::Config;
use quorate_wire::tar;
use serde_json::{Value, json};

use super::secrets::Scrubber;
use crate::tools::private_file;

/// Only the end of a log file is included.
const LOG_MAX: usize = 16 << 20;

/// `pages` are those of the admin door, by their paths.
pub fn write(
    to: &Path,
    config: &Config,
    own: Option<&Path>,
    findings: &Value,
    pages: &[(&str, String)],
    logs: &[PathBuf],
) -> Result<(), String> {
    let of = |file: &Path, why: std::io::Error| format!("{}: {why}", file.display());
    let read = |file: &Path| std::fs::read(file).map_err(|why| of(file, why));
    let doctor = json!({ "version": env!("CARGO_PKG_VERSION"), "node": config.node.0, "findings": findings });
    let mut parts = vec![("doctor.json".to_owned(), format!("{doctor:#}\n"))];
    let own = own.map(read).transpose()?.unwrap_or_default();
    let own = String::from_utf8_lossy(&own).into_owned();
    let scrubber = Scrubber::new(config, &own);
    parts.push(("configuration.toml".into(), own));
    for (path, text) in pages {
        let ending = if text.starts_with('{') { "json" } else { "txt" };
        parts.push((format!("{}.{ending}", path.trim_start_matches('/')), text.clone()));
    }
    for (nth, log) in logs.iter().enumerate() {
        let bytes = read(log)?;
        let end = &bytes[bytes.len().saturating_sub(LOG_MAX)..];
        parts.push((format!("log-{}.txt", nth + 1), String::from_utf8_lossy(end).into_owned()));
    }
    let mut archive = Vec::new();
    for (name, text) in parts {
        let text = scrubber.clean(&text);
        tar::put_head(&mut archive, &format!("quorate-doctor/{name}"), text.len() as u64);
        archive.extend_from_slice(text.as_bytes());
        archive.resize(archive.len() + tar::padding(text.len() as u64), 0);
    }
    archive.extend_from_slice(&tar::END);
    let file = private_file::create(to);
    file.and_then(|mut file| file.write_all(&archive)).map_err(|why| of(to, why))
}

//! Writes the support bundle: an archive with diagnostics that a user can attach to a bug report.
//! Secrets are removed from it.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use quorate_base::tar;
use quorate_server::config::Config;
use serde_json::{Value, json};

use super::secrets::Redactor;
use crate::private_file;

/// The archive includes at most this many bytes from the end of each log file.
const LOG_BYTES_MAX: usize = 16 << 20;

/// Writes the archive. `pages` holds responses from the admin port, each with its URL path.
pub fn write(
    archive_path: &Path,
    config: &Config,
    config_file: Option<&Path>,
    findings: &Value,
    pages: &[(&str, String)],
    logs: &[PathBuf],
) -> Result<()> {
    let read = |file: &Path| {
        std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))
    };

    let version = env!("CARGO_PKG_VERSION");
    let report = json!({ "version": version, "node": config.node.0, "findings": findings });
    let mut entries = vec![("doctor.json".to_owned(), format!("{report:#}\n"))];

    let config_file = config_file.map(read).transpose()?.unwrap_or_default();
    let config_file = String::from_utf8_lossy(&config_file).into_owned();
    let redactor = Redactor::new(config, &config_file);
    entries.push(("configuration.toml".into(), config_file));

    for (path, text) in pages {
        let extension = if text.starts_with('{') { "json" } else { "txt" };
        entries.push((format!("{}.{extension}", path.trim_start_matches('/')), text.clone()));
    }
    for (index, log) in logs.iter().enumerate() {
        let bytes = read(log)?;
        let tail = &bytes[bytes.len().saturating_sub(LOG_BYTES_MAX)..];
        entries
            .push((format!("log-{}.txt", index + 1), String::from_utf8_lossy(tail).into_owned()));
    }

    let mut archive = Vec::new();
    for (name, text) in entries {
        let text = redactor.redact(&text);
        tar::put_header(&mut archive, &format!("quorate-doctor/{name}"), text.len() as u64);
        archive.extend_from_slice(text.as_bytes());
        archive.resize(archive.len() + tar::padding(text.len() as u64), 0);
    }
    archive.extend_from_slice(&tar::END_MARKER);

    let file = private_file::create(archive_path);
    file.and_then(|mut file| file.write_all(&archive))
        .with_context(|| format!("cannot write {}", archive_path.display()))
}

//! Removes passwords, secrets and keys from texts for the archive.

use std::fs;
use std::path::PathBuf;

use quorate_drive::config::Config;
use regex::Regex;

const LEFT_OUT: &str = "(left out)";

/// Values whose names suggest secrets, credentials in URLs, and private keys in PEM form.
const PATTERNS: [&str; 3] = [
    r#"(?i)([\w.-]*(?:passw|passphrase|secret|token|credential|authorization|zk-super|superdigest)[\w.-]*\\?["']?\s*[:=]\s*)(?:(?:bearer|basic)\s+)?(?:"[^"\n]*"|'[^'\n]*'|\[[^\]]*\]|[^\s,}]+)"#,
    r"(://)[^\s/@]+@",
    r"()(?s:-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\z))",
];

pub struct Scrubber {
    patterns: [Regex; 3],
    /// Lines of the secret files that the configuration names.
    known: Vec<String>,
}

impl Scrubber {
    /// `file` is the text of the configuration. Every file that it names is treated as secret, even if it is not in use.
    pub fn new(config: &Config, file: &str) -> Scrubber {
        let secret = config.peer_secret.iter().map(|(file, _)| file.clone());
        let keys = config.tls.iter().map(|(paths, _)| paths.key.clone());
        let table: toml::Table = file.parse().unwrap_or_default();
        let named = table.values().filter_map(|value| value.as_str()).map(PathBuf::from);
        let known = secret.chain(keys).chain(named).filter_map(|file| fs::read_to_string(file).ok());
        // A key may appear without its first and last line.
        let lines: Vec<String> = known
            .flat_map(|text| text.lines().map(|line| line.trim().to_owned()).collect::<Vec<_>>())
            .filter(|line| line.len() >= 16 && !line.starts_with("-----"))
            .collect();
        Scrubber {
            patterns: PATTERNS.map(|pattern| Regex::new(pattern).expect("a test reads it")),
            known: lines,
        }
    }

    pub fn clean(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.known {
            text = text.replace(secret, LEFT_OUT);
        }
        for pattern in &self.patterns {
            text = pattern.replace_all(&text, format!("${{1}}{LEFT_OUT}")).into_owned();
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use quorate_drive::config::Args;

    use super::*;

    #[test]
    fn secrets_are_redacted_and_other_text_is_kept() {
        let scrubber = Scrubber::new(&Args::default().check(1).unwrap(), "");
        for text in [
            "zk-super = \"super:hunter2\"",
            "login password=hunter2 of ann",
            r#"{"token": "hunter2", "node": 1}"#,
            r#"said "{\"password\":\"hunter2\"}""#,
            "Authorization: Bearer hunter2",
            "from https://ann:hunter2@example.org/",
            "-----BEGIN EC PRIVATE KEY-----\nhunter2\nhunter2\n-----END EC PRIVATE KEY-----",
            "cut short: -----BEGIN PRIVATE KEY-----\nhunter2\n",
        ] {
            let clean = scrubber.clean(text);
            assert!(clean.contains(LEFT_OUT) && !clean.contains("hunter2"), "{text}: {clean}");
        }
        for text in ["members = [\"1=10.0.0.1:7400\"]", "quorate_commit_index 5", "node 1 leads: epoch 7"] {
            assert_eq!(scrubber.clean(text), text);
        }
    }
}

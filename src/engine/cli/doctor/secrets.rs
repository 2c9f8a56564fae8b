//! Removes passwords, secrets and keys from the texts that go into a support bundle.

use std::fs;
use std::path::PathBuf;

use quorate_server::config::Config;
use regex::Regex;

const REDACTED: &str = "(left out)";

/// The patterns that match secrets: values whose names suggest a secret, credentials in URLs, and
/// private keys in PEM form.
const PATTERNS: [&str; 3] = [
    concat!(
        r"(?i)([\w.-]*",
        r"(?:passw|passphrase|secret|token|credential|authorization|zk-super|superdigest)",
        r#"[\w.-]*\\?["']?\s*[:=]\s*)"#,
        r#"(?:(?:bearer|basic)\s+)?(?:"[^"\n]*"|'[^'\n]*'|\[[^\]]*\]|[^\s,}]+)"#,
    ),
    r"(://)[^\s/@]+@",
    r"()(?s:-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\z))",
];

pub struct Redactor {
    patterns: [Regex; 3],
    /// The lines of the secret files that the configuration refers to.
    secrets: Vec<String>,
}

impl Redactor {
    /// Creates a redactor. `config_text` is the content of the configuration file. The content of
    /// every file that it refers to is treated as secret, even if the node does not use that file.
    pub fn new(config: &Config, config_text: &str) -> Redactor {
        let secret = config.peer_secret.iter().map(|(file, _)| file.clone());
        let keys = config.tls.iter().map(|(paths, _)| paths.key.clone());
        let table: toml::Table = config_text.parse().unwrap_or_default();
        let referenced_files = table.values().filter_map(|value| value.as_str()).map(PathBuf::from);
        let contents = secret
            .chain(keys)
            .chain(referenced_files)
            .filter_map(|file| fs::read_to_string(file).ok());

        // Match single lines, because a key may appear without its PEM header and footer.
        let secrets = contents
            .flat_map(|text| text.lines().map(|line| line.trim().to_owned()).collect::<Vec<_>>())
            .filter(|line| line.len() >= 16 && !line.starts_with("-----"))
            .collect();
        Redactor {
            patterns: PATTERNS.map(|pattern| Regex::new(pattern).expect("the patterns are valid")),
            secrets,
        }
    }

    pub fn redact(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.secrets {
            text = text.replace(secret, REDACTED);
        }
        for pattern in &self.patterns {
            text = pattern.replace_all(&text, format!("${{1}}{REDACTED}")).into_owned();
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use quorate_server::config::RawConfig;

    use super::*;

    #[test]
    fn secrets_are_redacted_and_other_text_is_kept() {
        let redactor = Redactor::new(
            &RawConfig::new(&Default::default()).check(quorate_server::detect_topology()).unwrap(),
            "",
        );
        for text in [
            "zk-super-digest = \"super:hunter2\"",
            "login password=hunter2 of ann",
            r#"{"token": "hunter2", "node": 1}"#,
            r#"said "{\"password\":\"hunter2\"}""#,
            "Authorization: Bearer hunter2",
            "from https://ann:hunter2@example.org/",
            "-----BEGIN EC PRIVATE KEY-----\nhunter2\nhunter2\n-----END EC PRIVATE KEY-----",
            "cut short: -----BEGIN PRIVATE KEY-----\nhunter2\n",
        ] {
            let redacted_text = redactor.redact(text);
            assert!(
                redacted_text.contains(REDACTED) && !redacted_text.contains("hunter2"),
                "{text}: {redacted_text}"
            );
        }
        for text in
            ["members = [\"1=10.0.0.1:7400\"]", "quorate_commit_index 5", "node 1 leads: epoch 7"]
        {
            assert_eq!(redactor.redact(text), text);
        }
    }
}

//! Reads the settings from flags in Go's syntax, from environment variables, or from a file.
//!
//! As in etcd, a configuration file overrides all other settings, and setting both a flag and its
//! environment variable is an error.

use anyhow::{Context, Result, bail};
use yaml_rust2::{Yaml, YamlLoader};

use crate::serve::flags::{FLAGS, Flag, ValueKind, find};
use quorate_cli::error::Hint;

/// A reason to exit without starting the server.
#[derive(Debug, thiserror::Error)]
pub enum EarlyExit {
    #[error("the flags include --help")]
    Help,
    #[error("the flags include --version")]
    Version,
    /// The command line is invalid.
    #[error("{0}")]
    Usage(String),
}

/// The flags that were given, each with its value as text.
#[derive(Default)]
pub struct RawSettings {
    pub values: Values,
    /// The names of the environment variables and file keys that match no flag.
    pub unknown_names: Vec<String>,
}

const CONFIG_FILE_FLAG: &str = "config-file";

pub fn read(
    args: &[String],
    environment: &[(String, String)],
    read_file: impl Fn(&str) -> std::io::Result<String>,
) -> Result<RawSettings> {
    let (values, path_from_flag) = parse_command_line(args)?;
    let path_from_env = environment.iter().find(|(key, _)| *key == env_name(CONFIG_FILE_FLAG));
    if let Some(path) = path_from_flag
        .or(path_from_env.map(|(_, path)| path.clone()))
        .filter(|path| !path.is_empty())
    {
        let settings =
            read_file(&path).map_err(anyhow::Error::from).and_then(|text| from_yaml(&text));
        return settings.with_context(|| format!("cannot read {path}")).hint("check --config-file");
    }

    let mut settings = RawSettings { values, unknown_names: Vec::new() };
    let flag_count = settings.values.len();
    for (key, value) in environment.iter().filter(|(key, _)| key.starts_with("ETCD_")) {
        let env_names =
            |flag: &Flag| [env_name(flag.name), env_name(&format!("experimental-{}", flag.name))];
        match FLAGS.iter().find(|flag| env_names(flag).contains(key)) {
            Some(flag)
                if settings.values[..flag_count]
                    .iter()
                    .any(|(other, _)| other.name == flag.name) =>
            {
                bail!(
                    "--{} and {key} are both given; unset the variable or leave out the flag",
                    flag.name
                );
            }
            Some(_) if value.is_empty() => {}
            Some(flag) => settings.values.push((flag, normalize(flag, value.clone())?)),
            None => settings.unknown_names.push(key.clone()),
        }
    }
    Ok(settings)
}

fn env_name(name: &str) -> String {
    format!("ETCD_{}", name.to_ascii_uppercase().replace('-', "_"))
}

type Values = Vec<(&'static Flag, String)>;

/// Parses `-flag`, `--flag=value` and `--flag value`. Returns the path of the configuration file
/// separately.
fn parse_command_line(args: &[String]) -> Result<(Values, Option<String>)> {
    let mut values = Vec::new();
    let mut path = None;
    let mut rest = args.iter();

    while let Some(arg) = rest.next() {
        let Some(flag_text) = arg.strip_prefix('-').filter(|rest| !rest.is_empty()) else {
            bail!("{arg:?} is not a valid flag");
        };
        let flag_text = flag_text.strip_prefix('-').unwrap_or(flag_text);
        if flag_text.is_empty() {
            match rest.next() {
                Some(stray_arg) => bail!("{stray_arg:?} is not a valid flag"),
                None => break,
            }
        }
        if flag_text.starts_with(['-', '=']) {
            bail!(EarlyExit::Usage(format!("bad flag syntax: {arg}")));
        }

        let (name, inline_value) = flag_text
            .split_once('=')
            .map_or((flag_text, None), |(name, value)| (name, Some(value.to_owned())));
        let flag = match name {
            "help" | "h" => bail!(EarlyExit::Help),
            "version" => bail!(EarlyExit::Version),
            CONFIG_FILE_FLAG => None,
            _ => Some(find(name).ok_or_else(|| {
                EarlyExit::Usage(format!("flag provided but not defined: -{name}"))
            })?),
        };

        let value = match inline_value {
            Some(value) => value,
            None if flag.is_some_and(|flag| flag.value_kind == ValueKind::Bool) => {
                "true".to_owned()
            }
            None => rest
                .next()
                .cloned()
                .ok_or_else(|| EarlyExit::Usage(format!("flag needs an argument: -{name}")))?,
        };

        match flag {
            None => path = Some(value),
            Some(flag) => {
                values.retain(|(other, _): &(&Flag, String)| other.name != flag.name);
                values.push((
                    flag,
                    normalize(flag, value).map_err(|error| EarlyExit::Usage(error.to_string()))?,
                ));
            }
        }
    }
    Ok((values, path))
}

/// Normalizes a boolean value to `true` or `false`.
fn normalize(flag: &Flag, value: String) -> Result<String> {
    match (flag.value_kind, &value[..]) {
        (ValueKind::Text | ValueKind::Duration, _) => Ok(value),
        (ValueKind::Bool, "1" | "t" | "T" | "true" | "TRUE" | "True") => Ok("true".into()),
        (ValueKind::Bool, "0" | "f" | "F" | "false" | "FALSE" | "False") => Ok("false".into()),
        (ValueKind::Bool, _) => {
            bail!("invalid boolean value {value:?} for -{}: parse error", flag.name)
        }
    }
}

/// Parses a configuration file. Its keys are the flag names, except in the nested sections for TLS
/// and discovery.
fn from_yaml(text: &str) -> Result<RawSettings> {
    let documents = YamlLoader::load_from_str(text).context("it is not valid YAML")?;
    let mut settings = RawSettings::default();
    let keys = match documents.into_iter().next() {
        None | Some(Yaml::Null) => return Ok(settings),
        Some(Yaml::Hash(keys)) => keys,
        Some(_) => bail!("it is not a mapping of keys to values"),
    };

    for (key, value) in keys {
        let Some(key) = key.into_string() else { continue };
        let prefix = match &key[..] {
            "client-transport-security" => "",
            "peer-transport-security" => "peer-",
            "discovery-config" => "discovery-",
            _ => {
                settings.add_yaml_value(&key, &key, value)?;
                continue;
            }
        };

        let Yaml::Hash(section) = value else { bail!("{key} is not a mapping of keys to values") };
        for (name, value) in section {
            let Some(name) = name.into_string() else { continue };
            let flag = match (&name[..], prefix) {
                ("allowed-cn", "peer-") => "peer-cert-allowed-cn".to_owned(),
                ("allowed-hostname", "peer-") => "peer-cert-allowed-hostname".to_owned(),
                ("allowed-cn" | "allowed-hostname", "") => format!("client-cert-{name}"),
                _ => format!("{prefix}{name}"),
            };
            settings.add_yaml_value(&flag, &format!("{key}.{name}"), value)?;
        }
    }
    Ok(settings)
}

impl RawSettings {
    fn add_yaml_value(&mut self, name: &str, display_name: &str, value: Yaml) -> Result<()> {
        let Some(flag) = find(name) else {
            self.unknown_names.push(display_name.to_owned());
            return Ok(());
        };
        let Some(text) = yaml_to_string(value) else { bail!("{display_name} has no plain value") };
        if !text.is_empty() {
            let text =
                if flag.value_kind == ValueKind::Duration { format!("{text}ns") } else { text };
            self.values.push((flag, normalize(flag, text)?));
        }
        Ok(())
    }
}

/// Converts a scalar or a list into the text of a flag value. Returns `None` for other values.
fn yaml_to_string(value: Yaml) -> Option<String> {
    match value {
        Yaml::Real(text) | Yaml::String(text) => Some(text),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(is_on) => Some(is_on.to_string()),
        Yaml::Null => Some(String::new()),
        Yaml::Array(items) => {
            Some(items.into_iter().map(yaml_to_string).collect::<Option<Vec<_>>>()?.join(","))
        }
        Yaml::Hash(_) | Yaml::Alias(_) | Yaml::BadValue => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The flags with their values, or the error message. An unknown setting appears as
    /// `("?", NAME)`.
    type ParseResult = Result<Vec<(&'static str, String)>, String>;

    fn parse_args(args: &[&str], environment: &[(&str, &str)], file: &str) -> ParseResult {
        let args: Vec<String> = args.iter().map(|arg| arg.to_string()).collect();
        let environment: Vec<_> =
            environment.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        let settings = read(&args, &environment, |_| Ok(file.to_owned())).map_err(|error| {
            match error.downcast() {
                Ok(EarlyExit::Usage(text)) => format!("usage: {text}"),
                Ok(exit) => exit.to_string(),
                Err(error) => error.to_string(),
            }
        })?;
        let unknown_names = settings.unknown_names.into_iter().map(|name| ("?", name));
        Ok(settings
            .values
            .into_iter()
            .map(|(flag, value)| (flag.name, value))
            .chain(unknown_names)
            .collect())
    }

    fn ok_pairs(pairs: &[(&'static str, &str)]) -> ParseResult {
        Ok(pairs.iter().map(|(name, value)| (*name, value.to_string())).collect())
    }

    #[test]
    fn go_flag_syntax_is_parsed() {
        let args = [
            "-name",
            "a",
            "--name=b",
            "--client-cert-auth",
            "--data-dir",
            "-d",
            "-peer-client-cert-auth=F",
        ];
        let expected = [
            ("name", "b"),
            ("client-cert-auth", "true"),
            ("data-dir", "-d"),
            ("peer-client-cert-auth", "false"),
        ];
        assert_eq!(parse_args(&args, &[], ""), ok_pairs(&expected));
        let result = parse_args(&["--experimental-initial-corrupt-check=true"], &[], "");
        assert_eq!(result, ok_pairs(&[("initial-corrupt-check", "true")]));
    }

    /// A command line that etcd rejects is rejected with etcd's error message.
    #[test]
    fn flags_that_etcd_rejects_are_rejected() {
        let usage_error = |text: &str| Err(format!("usage: {text}"));
        assert_eq!(
            parse_args(&["--nonsense=1"], &[], ""),
            usage_error("flag provided but not defined: -nonsense")
        );
        assert_eq!(parse_args(&["--name"], &[], ""), usage_error("flag needs an argument: -name"));
        assert_eq!(parse_args(&["---name"], &[], ""), usage_error("bad flag syntax: ---name"));
        let parse_error = "invalid boolean value \"perhaps\" for -client-cert-auth: parse error";
        assert_eq!(parse_args(&["--client-cert-auth=perhaps"], &[], ""), usage_error(parse_error));
        for stray in [&["stray"][..], &["--client-cert-auth", "true"], &["--", "x"], &["-"]] {
            let result = parse_args(stray, &[], "");
            assert!(matches!(result, Err(error) if error.contains("not a valid flag")));
        }
        assert_eq!(parse_args(&["--version"], &[], ""), Err(EarlyExit::Version.to_string()));
        assert_eq!(parse_args(&["-h"], &[], ""), Err(EarlyExit::Help.to_string()));
    }

    #[test]
    fn environment_variables_supply_missing_flags() {
        let environment =
            [("ETCD_NAME", "a"), ("ETCD_PORT", "tcp://"), ("ETCD_DATA_DIR", ""), ("HOME", "/")];
        let result = parse_args(&["--log-level=warn"], &environment, "");
        assert_eq!(result, ok_pairs(&[("log-level", "warn"), ("name", "a"), ("?", "ETCD_PORT")]));
        let result = parse_args(&["--name=b"], &environment, "");
        assert!(matches!(result, Err(error) if error.contains("ETCD_NAME")));
    }

    #[test]
    fn a_configuration_file_overrides_all_other_settings() {
        let file = "name: 'a b'\nheartbeat-interval: 100\nwatch-progress-notify-interval: \
            5000000000\nlog-outputs: [stderr]\n\
            listen-client-urls: http://a:1,http://b:2 # two\nwal-dir:\nodd: 1\n\
            client-transport-security:\n  client-cert-auth: true\npeer-transport-security:\n  \
            cert-file: p.pem\n";
        let expected = [
            ("name", "a b"),
            ("heartbeat-interval", "100"),
            ("watch-progress-notify-interval", "5000000000ns"),
            ("log-outputs", "stderr"),
            ("listen-client-urls", "http://a:1,http://b:2"),
            ("client-cert-auth", "true"),
            ("peer-cert-file", "p.pem"),
            ("?", "odd"),
        ];
        let result =
            parse_args(&["--name=x", "--config-file", "f"], &[("ETCD_LOG_LEVEL", "odd")], file);
        assert_eq!(result, ok_pairs(&expected));
        assert_eq!(
            parse_args(&[], &[("ETCD_CONFIG_FILE", "f")], "{\"name\": \"j\"}"),
            ok_pairs(&[("name", "j")])
        );
        assert!(
            parse_args(&["--config-file=f"], &[], "a: [\n").unwrap_err().contains("not valid YAML")
        );
    }
}

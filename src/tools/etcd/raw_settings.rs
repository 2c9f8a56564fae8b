//! Reads the settings: flags in Go's syntax, environment variables, or a file; and decides which apply.
//!
//! As in etcd, a configuration file replaces all other settings, and a flag whose variable is also set is refused.

use yaml_rust2::{Yaml, YamlLoader};

use crate::tools::etcd::flags::{FLAGS, Flag, ValueKind, find};

/// Why the server does not start.
#[derive(Debug, PartialEq, Eq)]
pub enum Stop {
    Help,
    Version,
    /// The command line is invalid.
    Usage(String),
    Refused(String),
}

/// Each flag with its value as text.
#[derive(Debug, Default)]
pub struct RawSettings {
    pub values: Vec<(&'static Flag, String)>,
    /// Unknown variables and keys.
    pub unknown: Vec<String>,
}

impl std::fmt::Debug for Flag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

const FILE: &str = "config-file";

pub fn read(
    args: &[String],
    environment: &[(String, String)],
    file: impl Fn(&str) -> std::io::Result<String>,
) -> Result<RawSettings, Stop> {
    let (values, from_flag) = command_line(args)?;
    let from_variable =
        || environment.iter().find(|(key, _)| *key == variable(FILE)).map(|(_, path)| path.clone());
    if let Some(path) = from_flag.or_else(from_variable).filter(|path| !path.is_empty()) {
        let at = |why: String| Stop::Refused(format!("{path}: {why}; check --{FILE}"));
        let text = file(&path).map_err(|why| at(format!("cannot be read: {why}")))?;
        return from_yaml(&text).map_err(at);
    }
    let mut raw = RawSettings { values, unknown: Vec::new() };
    let typed = raw.values.len();
    for (key, value) in environment.iter().filter(|(key, _)| key.starts_with("ETCD_")) {
        match FLAGS.iter().find(|flag| variable(flag.name) == *key || variable(&old(flag.name)) == *key) {
            Some(flag) if raw.values[..typed].iter().any(|(typed, _)| typed.name == flag.name) => {
                return Err(Stop::Refused(format!(
                    "--{} and {key} are both given; unset the variable or leave out the flag",
                    flag.name
                )));
            }
            Some(_) if value.is_empty() => {}
            Some(flag) => raw.values.push((flag, checked(flag, value.clone()).map_err(Stop::Refused)?)),
            None => raw.unknown.push(key.clone()),
        }
    }
    Ok(raw)
}

fn variable(name: &str) -> String {
    format!("ETCD_{}", name.to_ascii_uppercase().replace('-', "_"))
}

fn old(name: &str) -> String {
    format!("experimental-{name}")
}

type Values = Vec<(&'static Flag, String)>;

/// Parses `-flag`, `--flag=value` and `--flag value`. Returns the path of the configuration file separately.
fn command_line(args: &[String]) -> Result<(Values, Option<String>), Stop> {
    let (mut values, mut path) = (Vec::new(), None);
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let bare = arg.strip_prefix('-').filter(|rest| !rest.is_empty());
        let Some(bare) = bare else { return Err(Stop::Refused(format!("{arg:?} is not a valid flag"))) };
        let bare = bare.strip_prefix('-').unwrap_or(bare);
        if bare.is_empty() {
            match rest.next() {
                Some(stray) => return Err(Stop::Refused(format!("{stray:?} is not a valid flag"))),
                None => break,
            }
        }
        if bare.starts_with(['-', '=']) {
            return Err(Stop::Usage(format!("bad flag syntax: {arg}")));
        }
        let (name, given) =
            bare.split_once('=').map_or((bare, None), |(name, value)| (name, Some(value.to_owned())));
        let flag = match name {
            "help" | "h" => return Err(Stop::Help),
            "version" => return Err(Stop::Version),
            FILE => None,
            _ => Some(
                find(name).ok_or_else(|| Stop::Usage(format!("flag provided but not defined: -{name}")))?,
            ),
        };
        let value = match given {
            Some(value) => value,
            None if flag.is_some_and(|flag| flag.takes == ValueKind::Bool) => "true".to_owned(),
            None => {
                rest.next().cloned().ok_or_else(|| Stop::Usage(format!("flag needs an argument: -{name}")))?
            }
        };
        match flag {
            None => path = Some(value),
            Some(flag) => {
                values.retain(|(other, _): &(&Flag, String)| other.name != flag.name);
                values.push((flag, checked(flag, value).map_err(Stop::Usage)?));
            }
        }
    }
    Ok((values, path))
}

/// Normalizes a boolean value to `true` or `false`.
fn checked(flag: &Flag, value: String) -> Result<String, String> {
    match (flag.takes, &value[..]) {
        (ValueKind::Text | ValueKind::Span, _) => Ok(value),
        (ValueKind::Bool, "1" | "t" | "T" | "true" | "TRUE" | "True") => Ok("true".into()),
        (ValueKind::Bool, "0" | "f" | "F" | "false" | "FALSE" | "False") => Ok("false".into()),
        (ValueKind::Bool, _) => {
            Err(format!("invalid boolean value {value:?} for -{}: parse error", flag.name))
        }
    }
}

/// The keys are the names of the flags, except in the two groups for certificates.
fn from_yaml(text: &str) -> Result<RawSettings, String> {
    let documents = YamlLoader::load_from_str(text).map_err(|why| format!("it is not valid YAML: {why}"))?;
    let mut raw = RawSettings::default();
    let keys = match documents.into_iter().next() {
        None | Some(Yaml::Null) => return Ok(raw),
        Some(Yaml::Hash(keys)) => keys,
        Some(_) => return Err("it is not a mapping of keys to values".into()),
    };
    for (key, value) in keys {
        let Some(key) = key.into_string() else { continue };
        let group = match &key[..] {
            "client-transport-security" => "",
            "peer-transport-security" => "peer-",
            "discovery-config" => "discovery-",
            _ => {
                raw.take(&key, &key, value)?;
                continue;
            }
        };
        let Yaml::Hash(inner) = value else {
            return Err(format!("{key} is not a mapping of keys to values"));
        };
        for (name, value) in inner {
            let Some(name) = name.into_string() else { continue };
            let flag = match (&name[..], group) {
                ("allowed-cn", "peer-") => "peer-cert-allowed-cn".to_owned(),
                ("allowed-hostname", "peer-") => "peer-cert-allowed-hostname".to_owned(),
                ("allowed-cn" | "allowed-hostname", "") => format!("client-cert-{name}"),
                _ => format!("{group}{name}"),
            };
            raw.take(&flag, &format!("{key}.{name}"), value)?;
        }
    }
    Ok(raw)
}

impl RawSettings {
    fn take(&mut self, name: &str, shown: &str, value: Yaml) -> Result<(), String> {
        let Some(flag) = find(name) else {
            self.unknown.push(shown.to_owned());
            return Ok(());
        };
        let Some(text) = plain(value) else { return Err(format!("{shown} has no plain value")) };
        if !text.is_empty() {
            let text = if flag.takes == ValueKind::Span { format!("{text}ns") } else { text };
            self.values.push((flag, checked(flag, text)?));
        }
        Ok(())
    }
}

/// `None`: the value is a mapping.
fn plain(value: Yaml) -> Option<String> {
    match value {
        Yaml::Real(text) | Yaml::String(text) => Some(text),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(is_on) => Some(is_on.to_string()),
        Yaml::Null => Some(String::new()),
        Yaml::Array(all) => Some(all.into_iter().map(plain).collect::<Option<Vec<_>>>()?.join(",")),
        Yaml::Hash(_) | Yaml::Alias(_) | Yaml::BadValue => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(
        args: &[&str],
        environment: &[(&str, &str)],
        file: &str,
    ) -> Result<Vec<(&'static str, String)>, Stop> {
        let args: Vec<String> = args.iter().map(|arg| arg.to_string()).collect();
        let environment: Vec<_> = environment.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        let raw = read(&args, &environment, |_| Ok(file.to_owned()))?;
        let unknown = raw.unknown.into_iter().map(|name| ("?", name));
        Ok(raw.values.into_iter().map(|(flag, value)| (flag.name, value)).chain(unknown).collect())
    }

    fn all(pairs: &[(&'static str, &str)]) -> Result<Vec<(&'static str, String)>, Stop> {
        Ok(pairs.iter().map(|(name, value)| (*name, value.to_string())).collect())
    }

    #[test]
    fn go_flag_syntax_is_parsed() {
        let args =
            ["-name", "a", "--name=b", "--client-cert-auth", "--data-dir", "-d", "-peer-client-cert-auth=F"];
        let wanted = [
            ("name", "b"),
            ("client-cert-auth", "true"),
            ("data-dir", "-d"),
            ("peer-client-cert-auth", "false"),
        ];
        assert_eq!(parsed(&args, &[], ""), all(&wanted));
        assert_eq!(
            parsed(&["--experimental-initial-corrupt-check=true"], &[], ""),
            all(&[("initial-corrupt-check", "true")])
        );
    }

    /// The error messages are etcd's.
    #[test]
    fn flags_that_etcd_refuses_are_refused() {
        let usage = |text: &str| Err(Stop::Usage(text.into()));
        assert_eq!(parsed(&["--nonsense=1"], &[], ""), usage("flag provided but not defined: -nonsense"));
        assert_eq!(parsed(&["--name"], &[], ""), usage("flag needs an argument: -name"));
        assert_eq!(parsed(&["---name"], &[], ""), usage("bad flag syntax: ---name"));
        let parse = "invalid boolean value \"perhaps\" for -client-cert-auth: parse error";
        assert_eq!(parsed(&["--client-cert-auth=perhaps"], &[], ""), usage(parse));
        for stray in [&["stray"][..], &["--client-cert-auth", "true"], &["--", "x"], &["-"]] {
            assert!(
                matches!(parsed(stray, &[], ""), Err(Stop::Refused(why)) if why.contains("not a valid flag"))
            );
        }
        assert_eq!(parsed(&["--version"], &[], ""), Err(Stop::Version));
        assert_eq!(parsed(&["-h"], &[], ""), Err(Stop::Help));
    }

    #[test]
    fn environment_variables_supply_missing_flags() {
        let environment = [("ETCD_NAME", "a"), ("ETCD_PORT", "tcp://"), ("ETCD_DATA_DIR", ""), ("HOME", "/")];
        assert_eq!(
            parsed(&["--log-level=warn"], &environment, ""),
            all(&[("log-level", "warn"), ("name", "a"), ("?", "ETCD_PORT")])
        );
        assert!(
            matches!(parsed(&["--name=b"], &environment, ""), Err(Stop::Refused(why)) if why.contains("ETCD_NAME"))
        );
    }

    #[test]
    fn a_configuration_file_overrides_all_other_settings() {
        let file = "name: 'a b'\nheartbeat-interval: 100\nwatch-progress-notify-interval: 5000000000\nlog-outputs: [stderr]\n\
            listen-client-urls: http://a:1,http://b:2 # two\nwal-dir:\nodd: 1\nclient-transport-security:\n  \
            client-cert-auth: true\npeer-transport-security:\n  cert-file: p.pem\n";
        let wanted = [
            ("name", "a b"),
            ("heartbeat-interval", "100"),
            ("watch-progress-notify-interval", "5000000000ns"),
            ("log-outputs", "stderr"),
            ("listen-client-urls", "http://a:1,http://b:2"),
            ("client-cert-auth", "true"),
            ("peer-cert-file", "p.pem"),
            ("?", "odd"),
        ];
        assert_eq!(
            parsed(&["--name=x", "--config-file", "f"], &[("ETCD_LOG_LEVEL", "odd")], file),
            all(&wanted)
        );
        assert_eq!(parsed(&[], &[("ETCD_CONFIG_FILE", "f")], "{\"name\": \"j\"}"), all(&[("name", "j")]));
        assert!(matches!(parsed(&["--config-file=f"], &[], "a: [\n"), Err(Stop::Refused(_))));
    }
}

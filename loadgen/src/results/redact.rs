//! Removes local directory names from results before publication. Paths below the working directory
//! become relative, and paths below the home directory begin with `~`.

use std::env;
use std::path::PathBuf;

use serde_json::Value;

/// Replaces local directories in texts. It holds each directory's path with its replacement,
/// longest path first.
pub struct PathRedactor(Vec<(String, &'static str)>);

impl PathRedactor {
    pub fn from_env() -> PathRedactor {
        let home = env::var_os("HOME").map(PathBuf::from);
        let temp_dir = Some(env::temp_dir());
        PathRedactor::new([(env::current_dir().ok(), "."), (home, "~"), (temp_dir, "TMP")])
    }

    fn new(folders: impl IntoIterator<Item = (Option<PathBuf>, &'static str)>) -> PathRedactor {
        let entries = folders.into_iter().filter_map(|(path, replacement)| {
            let path = path?.to_str()?.trim_end_matches('/').to_string();
            // Skip relative paths and the root directory, whose path is empty after trimming.
            // Neither reveals a local name.
            path.starts_with('/').then_some((path, replacement))
        });
        let mut folders: Vec<_> = entries.collect();
        folders.sort_by_key(|(path, _)| std::cmp::Reverse(path.len()));
        PathRedactor(folders)
    }

    pub fn redact_text(&self, text: &str) -> String {
        self.0.iter().fold(hide_secrets(text), |text, (path, replacement)| {
            replace_path(&text, path, replacement)
        })
    }

    /// Redacts all strings except the `prefix` field, because ZooKeeper keys look like file paths.
    pub fn redact_json(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => self.redact_text(text).into(),
            Value::Array(list) => list.iter().map(|item| self.redact_json(item)).collect(),
            Value::Object(object) => {
                let redact_field = |(name, value): (&String, &Value)| {
                    let value =
                        if name == "prefix" { value.clone() } else { self.redact_json(value) };
                    (name.clone(), value)
                };
                Value::Object(object.iter().map(redact_field).collect())
            }
            other => other.clone(),
        }
    }
}

/// Replaces `path` with `replacement`, but only where it is a whole path or the start of one. For
/// example, `/a` matches neither `/ab` nor `/x/a`.
fn replace_path(text: &str, path: &str, replacement: &str) -> String {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let mut output = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(offset) = rest.find(path) {
        let before = &rest[..offset];
        let after = &rest[offset + path.len()..];
        output.push_str(before);

        let starts_at_boundary =
            !output.bytes().next_back().is_some_and(|byte| is_name_byte(byte) || byte == b'/');
        let ends_at_boundary = !after.bytes().next().is_some_and(is_name_byte);

        rest = after;
        match (starts_at_boundary && ends_at_boundary, after.strip_prefix('/')) {
            (false, _) => output.push_str(path),
            (true, Some(relative)) if replacement == "." => rest = relative,
            (true, _) => output.push_str(replacement),
        }
    }
    output + rest
}

/// Replaces the values of `--user` and `--token` in a command line.
fn hide_secrets(text: &str) -> String {
    let mut text = text.to_string();
    for flag in ["--user", "--token"] {
        for (offset, _) in text.clone().rmatch_indices(flag) {
            let value = text[offset + flag.len()..].trim_start_matches([' ', '=', '\'', '"']);
            let start = text.len() - value.len();
            let delimiters: &[char] =
                if text[..start].ends_with('\'') { &['\''] } else { &[' ', '"', '\n'] };
            let end = start + value.find(delimiters).unwrap_or(value.len());

            if start > offset + flag.len() {
                text.replace_range(start..end, "SECRET");
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn passwords_and_tokens_are_hidden() {
        let text =
            PathRedactor::from_env().redact_text("--user a:b --token=c '--user' 'd:e f' --users 3");
        assert_eq!(text, "--user SECRET --token=SECRET '--user' 'SECRET' --users 3");
    }

    #[test]
    fn local_paths_are_replaced_by_placeholders() {
        let dir = |path: &str| Some(PathBuf::from(path));
        let folders = [
            (dir("/src/q/target/data"), "DATA"),
            (dir("/src/q"), "."),
            (dir("/"), "~"),
            (None, "TMP"),
        ];
        let redactor = PathRedactor::new(folders);
        for (text, expected) in [
            ("/src/q/target/release/quorate dev restart 1", "target/release/quorate dev restart 1"),
            ("--data /src/q/target/data/node-1; cd /src/q", "--data DATA/node-1; cd ."),
            ("/src/quick /x/src/q /src/q", "/src/quick /x/src/q ."),
            ("file:/src/q/a and '/src/q/b'", "file:a and 'b'"),
        ] {
            assert_eq!(redactor.redact_text(text), expected);
        }
        let result = json!({ "plan": { "prefix": "/src/q/k", "command": ["/src/q/x"] }, "ops": 1 });
        let expected = json!({ "plan": { "prefix": "/src/q/k", "command": ["x"] }, "ops": 1 });
        assert_eq!(redactor.redact_json(&result), expected);
    }
}

//! Checks conventions of the source tree that the compiler cannot enforce.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// APIs that cause nondeterminism. Only the code under `IO_PATHS` may use them.
const NONDETERMINISTIC_APIS: &[&str] =
    &["Instant::now", "SystemTime::now", "std::fs::", "std::thread::", "std::net::Tcp", "HashMap"];
const IO_PATHS: &[&str] = &[
    "engine/runtime",
    "engine/tls",
    "protocols/native/client",
    "testing/search",
    "testing/sim/command",
    "testing/doors",
    "tools",
    "main.rs",
];

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The Rust files at or below `path`.
fn rust_files(path: PathBuf) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| rust_files(entry.unwrap().path())).collect(),
        Err(_) => Vec::from_iter(path.extension().is_some_and(|ext| ext == "rs").then_some(path)),
    }
}

/// Returns a file's text up to its test module, or an empty string for a test file.
fn non_test_code(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let is_test_file = path.components().any(|part| {
        let part = part.as_os_str().to_string_lossy();
        ["tests", "tests.rs", "harness.rs"].contains(&&*part) || part.ends_with("_tests.rs")
    });
    if is_test_file {
        String::new()
    } else {
        text.split("#[cfg(test)]\nmod tests {").next().unwrap().to_owned()
    }
}

fn all_sources() -> BTreeMap<String, String> {
    let root = Path::new(ROOT).join("src");
    let relative_name =
        |path: &Path| path.strip_prefix(&root).unwrap().to_string_lossy().into_owned();
    rust_files(root.clone()).iter().map(|path| (relative_name(path), non_test_code(path))).collect()
}

/// Calls `check` with each line of non-test code in the files that `is_selected` accepts, without
/// the line's comment. `check` returns a message if the line violates a rule, and the test then
/// fails with all such messages.
fn check_lines(is_selected: impl Fn(&str) -> bool, check: impl Fn(&str) -> Option<String>) {
    let mut violations = Vec::new();
    for (file, text) in all_sources().iter().filter(|(file, _)| is_selected(file)) {
        for (number, line) in (1..).zip(text.lines()) {
            let code = line.split("//").next().unwrap();
            violations
                .extend(check(code).map(|complaint| format!("src/{file}:{number}: {complaint}")));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// The crates of quorate that a folder's manifest names, including those for its tests.
fn dependencies(folder: &str) -> BTreeSet<String> {
    let path = Path::new(ROOT).join("src").join(folder).join("Cargo.toml");
    let manifest: toml::Table = std::fs::read_to_string(path).unwrap().parse().unwrap();

    let sections = ["dependencies", "dev-dependencies"].into_iter();
    let names = sections
        .filter_map(|section| manifest.get(section)?.as_table())
        .flat_map(|table| table.keys());
    names.filter_map(|name| Some(name.strip_prefix("quorate-")?.to_owned())).collect()
}

/// The engine knows no protocol, and the protocols share only `kv` and their codecs.
#[test]
fn the_engine_and_the_protocols_depend_on_no_other_protocol() {
    let protocols = ["all-protocols", "consul", "etcd", "native", "zookeeper"];
    let shared = ["codecs", "frames", "kv"];
    let assert_independent = |folder: String, forbidden: &[&str]| {
        for name in dependencies(&folder) {
            assert!(!forbidden.contains(&name.as_str()), "{folder} depends on {name}");
        }
    };

    for name in
        ["api", "base", "checkpoint", "observe", "pipeline", "replica", "tables", "tls", "wal"]
    {
        assert_independent(format!("engine/{name}"), &[&protocols[..], &shared].concat());
    }
    for name in ["codecs", "consul", "etcd", "kv", "native", "zookeeper"] {
        assert_independent(format!("protocols/{name}"), &protocols);
    }
}

#[test]
fn simulated_code_is_deterministic() {
    let is_selected = |file: &str| !IO_PATHS.iter().any(|prefix| file.starts_with(prefix));
    check_lines(is_selected, |code| {
        let call = NONDETERMINISTIC_APIS.iter().find(|call| code.contains(**call))?;
        Some(format!("`{call}` belongs in `runtime`, `client` or `tools`"))
    });
}

/// Removes white space and trailing commas, which depend on where the formatter breaks lines.
fn without_layout(code: &str) -> String {
    let code: String = code.split_whitespace().collect();
    code.replace(",)", ")").replace(",]", "]").replace(",}", "}")
}

/// Checks that the text which each planted bug replaces still occurs exactly once. `scripts/bugs`
/// would report this too, but only when someone runs its separate build.
#[test]
fn each_edit_of_a_planted_bug_matches_once() {
    #[derive(serde::Deserialize)]
    struct Bug {
        edits: Vec<(String, String, String)>,
    }

    let root = Path::new(ROOT);
    let paths =
        std::fs::read_dir(root.join("tests/planted")).unwrap().map(|entry| entry.unwrap().path());
    let mut names = BTreeSet::new();
    let mut violations = Vec::new();
    for bug_file in paths.filter(|path| path.extension().is_some_and(|ext| ext == "toml")) {
        let bugs: BTreeMap<String, Bug> =
            toml::from_str(&std::fs::read_to_string(&bug_file).unwrap()).unwrap();
        for (name, bug) in bugs {
            assert!(names.insert(name.clone()), "two bugs are named {name}");
            for (file, find, replacement) in bug.edits {
                assert_eq!(
                    replacement.matches('@').count(),
                    1,
                    "a replacement of {name} must contain one @"
                );
                let text =
                    std::fs::read_to_string(root.join("src").join(&file)).unwrap_or_default();
                let count = without_layout(&text).matches(&without_layout(&find)).count();
                if count != 1 {
                    violations.push(format!(
                        "src/{file} has {find:?} {count} times; update {name} in {}",
                        bug_file.display()
                    ));
                }
            }
        }
    }
    assert!(!names.is_empty(), "tests/planted lists no bugs");
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// The Cargo profile `dist` inherits the per-package settings of `dev`. It must override each of
/// them that lowers `opt-level`, or the released binary would be slower.
#[test]
fn dist_optimises_every_crate_fully() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    let package_overrides =
        |profile: &str| manifest["profile"][profile]["package"].as_table().unwrap();
    for (name, dev_settings) in package_overrides("dev") {
        let settings = package_overrides("dist").get(name).unwrap_or(dev_settings);
        assert_eq!(
            settings["opt-level"].as_integer(),
            Some(3),
            "add {name} to [profile.dist.package]"
        );
    }
}

//! Checks conventions of the source tree that the compiler cannot enforce.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// APIs that cause nondeterminism. Only the code under `IO_PATHS` may use them.
const NONDETERMINISTIC_APIS: &[&str] =
    &["Instant::now", "SystemTime::now", "std::fs::", "std::thread::", "std::net::Tcp", "HashMap"];
const IO_PATHS: &[&str] = &[
    "engine/archive/",
    "engine/cli/",
    "engine/runtime/",
    "engine/server/",
    "engine/tls/",
    "protocols/consul/cli/",
    "protocols/etcd/cli/",
    "protocols/native/cli/",
    "protocols/native/client/",
    "protocols/zookeeper/cli/",
    "testing/doors/",
    "testing/search/",
    "testing/sim/command",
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

fn read_manifest(folder: &str) -> toml::Table {
    let path = Path::new(ROOT).join(folder).join("Cargo.toml");
    std::fs::read_to_string(path).unwrap().parse().unwrap()
}

/// The folder of each crate that others may depend on, by the crate's name.
fn crate_folders() -> BTreeMap<String, String> {
    let manifest = read_manifest("");
    let dependencies = manifest["workspace"]["dependencies"].as_table().unwrap();
    let to_entry = |(name, spec): (&String, &toml::Value)| {
        Some((name.clone(), spec.get("path")?.as_str()?.to_owned()))
    };

    // The example names this crate by its path, as a user's project does.
    let facade = ("quorate-engine".to_owned(), "src/engine/facade".to_owned());
    dependencies.iter().filter_map(to_entry).chain([facade]).collect()
}

/// The folders of the crates below `src` that these sections of a folder's manifest name.
fn dependencies(folder: &str, sections: &[&str]) -> Vec<String> {
    let manifest = read_manifest(folder);
    let tables = sections.iter().filter_map(|section| manifest.get(*section)?.as_table());
    let folders = crate_folders();

    let mut dependencies = Vec::new();
    for (name, spec) in tables.flatten() {
        assert!(spec.get("path").is_none(), "{folder}: declare {name} in the workspace");
        dependencies.extend(folders.get(name).filter(|folder| folder.starts_with("src/")).cloned());
    }
    dependencies
}

#[test]
fn the_engine_depends_on_no_protocol_even_for_tests() {
    for folder in crate_folders().values().filter(|folder| folder.starts_with("src/engine/")) {
        for other in dependencies(folder, &["dependencies", "dev-dependencies"]) {
            assert!(other.starts_with("src/engine/"), "{folder} depends on {other}");
        }
    }
}

/// The previous test covers all that `quorate-engine` depends on.
#[test]
fn the_example_builds_only_the_engine() {
    let manifest = read_manifest("examples/map");
    let folders = crate_folders();
    let tables = ["dependencies", "dev-dependencies"].map(|key| manifest[key].as_table().unwrap());

    let names = tables.into_iter().flat_map(toml::Table::keys);
    let our_crates: Vec<&String> = names.filter(|name| folders.contains_key(*name)).collect();
    assert_eq!(our_crates, ["quorate-engine"]);
}

#[test]
fn protocols_share_only_the_keys_and_the_codecs() {
    const SHARED: [&str; 3] =
        ["src/protocols/codecs", "src/protocols/kv", "src/protocols/native/frames"];
    // etcd keeps its keys in the realm that the native protocol registers.
    const TEST_EXCEPTION: (&str, &str) = ("src/protocols/etcd/cli", "src/protocols/native");

    let protocol =
        |folder: &str| folder.strip_prefix("src/protocols/")?.split('/').next().map(str::to_owned);
    for folder in crate_folders().values().filter(|folder| protocol(folder).is_some()) {
        let is_allowed = |other: &str| {
            other.starts_with("src/engine/")
                || SHARED.contains(&other)
                || protocol(other) == protocol(folder)
        };

        for other in dependencies(folder, &["dependencies"]) {
            assert!(is_allowed(&other), "{folder} depends on {other}");
        }
        for other in dependencies(folder, &["dev-dependencies"]) {
            let is_exception = (folder.as_str(), other.as_str()) == TEST_EXCEPTION;
            assert!(is_allowed(&other) || is_exception, "the tests of {folder} depend on {other}");
        }
    }
}

/// The two tests above cover the indirect dependencies.
#[test]
fn the_server_depends_only_on_the_engine_and_on_plugins() {
    for other in dependencies("", &["dependencies"]) {
        let is_plugin = other.starts_with("src/protocols/") && other.ends_with("/cli");
        assert!(other.starts_with("src/engine/") || is_plugin, "the server depends on {other}");
    }
}

/// A meter that a realm or a door creates for itself charges nobody, and stops nothing.
#[test]
fn realms_and_doors_create_no_meter() {
    const CONSTRUCTORS: [&str; 2] = ["Meter::unlimited", "Meter::for_"];
    /// Code that serves no client: tools, and readers of the operator's files.
    const EXEMPT_PATHS: [&str; 4] = ["/cli/", "/bolt", "/native/client/", "/testing.rs"];

    let is_selected = |file: &str| {
        (file.starts_with("protocols/") || file.starts_with("engine/state_machine/"))
            && !EXEMPT_PATHS.iter().any(|path| file.contains(path))
    };
    check_lines(is_selected, |code| {
        let call = CONSTRUCTORS.iter().find(|call| code.contains(**call))?;
        Some(format!("`{call}` bypasses the limits; pass on the meter of the request"))
    });
}

#[test]
fn simulated_code_is_deterministic() {
    let is_selected = |file: &str| !IO_PATHS.iter().any(|prefix| file.starts_with(prefix));
    check_lines(is_selected, |code| {
        let call = NONDETERMINISTIC_APIS.iter().find(|call| code.contains(**call))?;
        Some(format!("`{call}` belongs in `runtime`, `client` or a `cli` crate"))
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

//! Rules for the source that the compiler cannot check.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Sources of nondeterminism, and the places that may use them.
const WORLD: &[&str] =
    &["Instant::now", "SystemTime::now", "std::fs::", "std::thread::", "std::net::Tcp", "HashMap"];
const WORLDLY: &[&str] = &["drive", "client", "tools", "tls", "search", "sim/command", "main.rs"];

fn sources(dir: &Path, into: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, into);
        } else if path.extension().is_some_and(|ext| ext == "rs") {
            into.push(path);
        }
    }
}

/// The part of a file that ships: all before its test module, nothing of a file of tests.
fn shipping(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let of_tests = path.components().any(|part| {
        let part = part.as_os_str().to_string_lossy();
        part == "tests" || part == "tests.rs" || part.ends_with("_tests.rs")
    });
    if of_tests { String::new() } else { text.split("#[cfg(test)]\nmod tests {").next().unwrap().to_owned() }
}

fn all() -> BTreeMap<String, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut paths = Vec::new();
    sources(&root, &mut paths);
    let name = |path: &Path| path.strip_prefix(&root).unwrap().to_string_lossy().into_owned();
    paths.iter().map(|path| (name(path), shipping(path))).collect()
}

/// A new door is a crate and a line in `doors/all.rs`. The pipeline and the drive do not change.
#[test]
fn the_pipeline_and_the_drive_name_no_door() {
    let sources = all();
    let doors: Vec<&str> = sources
        .keys()
        .filter_map(|file| file.strip_prefix("doors/")?.strip_suffix("/server.rs"))
        .filter(|door| *door != "common")
        .collect();
    assert!(doors.len() > 2, "{doors:?}");
    let mut wrong = Vec::new();
    for (file, text) in &sources {
        if !["pipeline/", "drive/"].iter().any(|part| file.starts_with(part)) {
            continue;
        }
        for (number, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap().to_lowercase();
            let mut words = code.split(|c: char| !(c.is_alphanumeric() || c == '_'));
            if let Some(door) = words.find(|word| doors.contains(word)) {
                wrong.push(format!("src/{file}:{}: names the door {door}", number + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn simulated_code_is_deterministic() {
    let mut wrong = Vec::new();
    for (file, text) in all() {
        if WORLDLY.iter().any(|place| file.starts_with(place)) {
            continue;
        }
        for (number, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap();
            for call in WORLD.iter().filter(|call| code.contains(**call)) {
                wrong.push(format!(
                    "src/{file}:{}: `{call}` belongs into `drive`, `client` or `tools`",
                    number + 1
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn files_have_at_most_600_lines() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::new();
    for dir in ["src", "bench/src", "loadgen/src", "tests"] {
        if root.join(dir).exists() {
            sources(&root.join(dir), &mut paths);
        }
    }
    let mut wrong = Vec::new();
    for path in paths {
        let lines = std::fs::read_to_string(&path).unwrap().lines().count();
        let name = path.strip_prefix(root).unwrap().to_string_lossy().into_owned();
        if lines > 600 {
            wrong.push(format!("{name} has {lines} lines; split it"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

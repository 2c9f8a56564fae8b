//! Tests which module imports which. The rules for files are in quorate's own `tidy`.

use std::fs;
use std::path::Path;

/// Each module imports only those before it, so that there is no cycle. Tests may import anything.
const ROOMS: [&str; 12] = [
    "words", "clock", "wire", "null", "check", "cluster", "plan", "load", "results", "jobs", "sessions",
    "commands",
];

fn look(path: &Path, room: usize, wrong: &mut Vec<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).expect("a folder") {
            look(&entry.expect("an entry").path(), room, wrong);
        }
        return;
    }
    if path.file_name().is_some_and(|name| name == "tests.rs") {
        return;
    }
    let text = fs::read_to_string(path).expect("a source");
    let shipped = text.split("#[cfg(test)]\n").next().unwrap_or_default();
    let code: String = shipped.lines().filter_map(|line| line.split("//").next()).collect();
    for import in code.split("crate::").skip(1) {
        // An import of several modules in braces has no name here, and fails.
        let name = import.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
        if !ROOMS[..=room].contains(&name) {
            wrong.push(format!("{}: {} may not import {name:?}", path.display(), ROOMS[room]));
        }
    }
}

#[test]
fn module_imports_run_one_way() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut wrong = Vec::new();
    for (nth, room) in ROOMS.iter().enumerate() {
        let folder = root.join(room);
        look(&if folder.is_dir() { folder } else { root.join(format!("{room}.rs")) }, nth, &mut wrong);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

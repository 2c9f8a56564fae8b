//! Checks the layering of loadgen's modules. The rules for single files are checked by the
//! workspace's `tests/integration/tidy.rs`.

use std::fs;
use std::path::Path;

/// Each module may import only the modules that precede it in this list, so that there is no cycle.
/// Tests may import anything.
const LAYERS: [&str; 13] = [
    "types", "clock", "drivers", "null", "check", "hosts", "cluster", "plan", "load", "results",
    "jobs", "record", "commands",
];

fn check_imports(path: &Path, layer: usize, violations: &mut Vec<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).expect("a folder") {
            check_imports(&entry.expect("an entry").path(), layer, violations);
        }
        return;
    }
    if path.file_name().is_some_and(|name| name == "tests.rs") {
        return;
    }

    let text = fs::read_to_string(path).expect("a source");
    let non_test_code = text.split("#[cfg(test)]\n").next().unwrap_or_default();
    let code: String = non_test_code.lines().filter_map(|line| line.split("//").next()).collect();

    let importer = LAYERS[layer];
    for import in code.split("crate::").skip(1) {
        // A braced import of several modules yields an empty name and is reported as a violation.
        let name =
            import.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
        if !LAYERS[..=layer].contains(&name) {
            violations.push(format!("{}: {importer} may not import {name:?}", path.display()));
        }
    }
}

#[test]
fn modules_import_only_lower_layers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut violations = Vec::new();
    for (index, layer) in LAYERS.iter().enumerate() {
        check_imports(&root.join(format!("{layer}.rs")), index, &mut violations);
        let folder = root.join(layer);
        if folder.is_dir() {
            check_imports(&folder, index, &mut violations);
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

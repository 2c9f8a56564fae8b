//! The result of one measurement, and how a command prints and saves it.

use std::io;
use std::path::Path;

use serde_json::Value;

use crate::types::Exit;

pub fn print_result(wants_json: bool, json: &Value, text: &str) {
    if wants_json { println!("{json}") } else { print!("{text}") }
}

pub struct Outcome {
    pub json: Value,
    pub text: String,
    pub exit: Exit,
}

/// Calls `write` with the results directory, if there is one. If `write` fails, prints an error
/// message and also returns it.
pub fn save_results(
    dir: Option<&Path>,
    write: impl FnOnce(&Path) -> io::Result<()>,
) -> Option<String> {
    let dir = dir?;
    let error = write(dir).err()?;
    let message = format!("{}: {error}; the results were not saved completely", dir.display());
    eprintln!("loadgen: {message}");
    Some(message)
}

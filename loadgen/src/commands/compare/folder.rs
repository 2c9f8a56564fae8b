//! The results folder of a comparison, as `loadgen report` reads it: the description is written before the first run, the
//! verdicts after the last.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use super::Side;
use crate::cluster::env;
use crate::commands::args::Compare;
use crate::plan::workload;
use crate::plan::workload::Scale;
use crate::results;
use crate::results::plain::Plain;
use crate::results::report::VERDICTS;
use crate::words::{Exit, Failure};

pub struct Folder {
    dir: PathBuf,
    load: String,
    sides: [String; 2],
}

/// Fails before the first run if the folder has results already, or cannot be written to.
pub fn open(dir: &Path, args: &Compare, a: &Side, b: &Side) -> Result<Folder, Failure> {
    let usage = |why: String| Failure::new(Exit::Usage, why);
    if dir.join("series.json").exists() {
        let name = dir.display();
        return Err(usage(format!("{name} holds results already, and they are never edited; pass another")));
    }
    results::claim(dir).map_err(usage)?;
    let load = args.load.workload.clone().unwrap_or_else(|| "load".into());
    let sides = match a.name() == b.name() {
        true => [format!("{}-a", a.name()), format!("{}-b", b.name())],
        false => [a.name().into(), b.name().into()],
    };
    let folder = Folder { dir: dir.to_path_buf(), load, sides };
    folder.begin(args, [a, b]).map_err(usage)?;
    Ok(folder)
}

impl Folder {
    fn begin(&self, args: &Compare, sides: [&Side; 2]) -> Result<(), String> {
        let known = args.load.workload.as_deref().and_then(workload::what);
        let scale = if args.load.scale == Scale::Small { "small" } else { "full" };
        let what = known.map_or("a load by flags".into(), |what| format!("{what}, {scale} scale"));
        let command: Vec<String> = std::env::args().skip(1).collect();
        let series = json!({
            "title": format!("{} against {}: {}", self.sides[0], self.sides[1], self.load),
            "about": format!("A is {}, B is {}; runs in the order A B B A.", self.sides[0], self.sides[1]),
            "command": format!("loadgen {}", command.join(" ")), "systems": self.sides,
            "workloads": [{ "name": self.load, "of": self.load, "what": what }],
        });
        let mut versions = Map::new();
        versions.insert("loadgen".into(), env!("CARGO_PKG_VERSION").into());
        for (side, label) in sides.into_iter().zip(&self.sides) {
            if let Side::Fresh(system, place) = side
                && let Some((name, version)) = system.version(place)
            {
                // Two versions of one system need two names.
                let name = if place.program.is_some() { label.as_str() } else { name };
                versions.insert(name.into(), version);
            }
        }
        self.write("series.json", &series)?;
        self.write("env.json", &env::json(Path::new(".")))?;
        self.write("versions.json", &versions.into())
    }

    /// The folder for one run of A (0) or B (1).
    pub fn run(&self, side: usize, round: &str) -> PathBuf {
        self.dir.join("runs").join(&self.load).join(&self.sides[side]).join(round)
    }

    /// Writes the verdicts without the runs, which have files of their own.
    pub fn close(&self, outcome: &Value) -> Result<(), String> {
        let mut told = outcome.clone();
        told.as_object_mut().expect("made as one").remove("pairs");
        self.write(VERDICTS, &told)
    }

    fn write(&self, name: &str, value: &Value) -> Result<(), String> {
        let path = self.dir.join(name);
        fs::write(&path, format!("{:#}\n", Plain::here().json(value)))
            .map_err(|error| format!("{}: {error}", path.display()))
    }
}

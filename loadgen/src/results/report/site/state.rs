//! The charts of a folder of `scripts/bench state`. It has one `*.cell.json` for each system and size of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;

use super::figure::{self, Figure, Row, Topic};
use super::{Section, name_of};
use crate::results::report::axis::{Scale, short};
use crate::results::report::folder::{json, names};
use crate::results::report::plot::{Line, Look};
use crate::results::report::tables::number;

/// Other processes may use this share of a core before a run gets a mark. The folder's own tables use the same limit.
const OTHERS_MOST: f64 = 0.2;

/// One run at full load.
struct Point {
    file: String,
    gb: f64,
    cell: Value,
}

impl Point {
    fn text(&self, field: &str) -> &str {
        self.cell[field].as_str().unwrap_or_default()
    }

    fn figure(&self, field: &str) -> Option<f64> {
        self.cell["full"][field].as_f64()
    }

    fn name(&self) -> String {
        let version = self.cell["program"]["version"].as_str().unwrap_or_default();
        // A label tells two builds of one version apart. The peers run as one node.
        let build = if self.text("label").is_empty() { version } else { self.text("label") };
        let (system, nodes) = self.text("system").split_once('-').unwrap_or((self.text("system"), "1"));
        format!("{system} {build}, {nodes} node{}", if nodes == "1" { "" } else { "s" })
    }

    fn marks(&self) -> String {
        let has = |field: &str| self.cell["full"][field].as_array().is_some_and(|list| !list.is_empty());
        let above = |field: &str, limit: f64| self.figure(field).is_some_and(|value| value > limit);
        let found = [
            ('!', has("invalid")),
            ('p', has("partial")),
            ('e', above("errors", 0.0)),
            ('n', above("others_cores", OTHERS_MOST)),
        ];
        found.into_iter().filter_map(|(mark, set)| set.then_some(mark)).collect()
    }
}

/// `None`: the folder does not have several sizes of a state. Files that cannot be read are added to `broken`.
pub fn section(path: &Path, broken: &mut Vec<String>) -> Option<Section> {
    let mut points = Vec::new();
    for file in names(path).into_iter().filter(|file| file.ends_with(".cell.json")) {
        match json(&path.join(&file)) {
            Ok(cell) => points.extend(cell["size_gb"].as_f64().map(|gb| Point { file, gb, cell })),
            Err(why) => broken.push(why),
        }
    }
    points.retain(|point| point.figure("ops_per_s").is_some());
    points.sort_by(|a, b| a.gb.total_cmp(&b.gb));
    if points.first()?.gb == points.last()?.gb {
        return None;
    }
    let name = name_of(path);
    let commits: BTreeSet<&str> = points.iter().filter_map(|point| point.cell["commit"].as_str()).collect();
    let env = json(&path.join("env.json")).unwrap_or_default();
    let origin = figure::origin(&name, &Vec::from_iter(commits), &env);
    let charts = [
        ("Throughput over the size of the state", "ops_per_s", ("writes a second", Scale::Linear)),
        ("Longest pause over the size of the state", "max_gap_ms", ("ms without a write", Scale::Log)),
    ];
    let figures = charts.into_iter().filter_map(|(title, field, y)| chart(&points, title, field, y, &origin));
    Some(Section {
        figures: figures.collect(),
        name,
        path: path.into(),
        title: "What the size of the state costs".into(),
        about:
            "All keys exist before the measurement. A closed loop overwrites keys that it chooses uniformly."
                .into(),
    })
}

fn chart(
    points: &[Point],
    title: &str,
    field: &str,
    y: (&'static str, Scale),
    origin: &str,
) -> Option<Figure> {
    let mut series: BTreeMap<(&str, &str), Vec<&Point>> = BTreeMap::new();
    for point in points {
        series.entry((point.text("label"), point.text("system"))).or_default().push(point);
    }
    let systems: Vec<String> = series.keys().map(|(label, system)| format!("{system}{label}")).collect();
    let (mut lines, mut rows) = (Vec::new(), Vec::new());
    for (system, members) in systems.iter().zip(series.values()) {
        let (colour, look) = figure::style(&systems, system);
        let look = if members.len() == 1 { Look::Marks } else { look };
        let marks: String = members.iter().map(|point| point.marks()).collect();
        let points = members.iter().filter_map(|point| Some((point.gb, point.figure(field)?))).collect();
        lines.push(Line { name: figure::marked(&members[0].name(), &marks), colour, points, look });
        for point in members {
            let shown = |field: &str| point.figure(field).map_or("-".into(), number);
            let name = figure::marked(&point.name(), &point.marks());
            let cells = vec![name, short(point.gb), shown("secs"), shown(field), point.text("commit").into()];
            rows.push(Row { cells, files: vec![("run".into(), point.file.clone())] });
        }
    }
    let mut ticks: Vec<(f64, String)> = points.iter().map(|point| (point.gb, short(point.gb))).collect();
    ticks.dedup();
    let secs = || points.iter().filter_map(|point| point.figure("secs"));
    let (least, most) = (number(secs().reduce(f64::min)?), number(secs().reduce(f64::max)?));
    let length = if least == most { least } else { format!("{least} to {most}") };
    Some(Figure {
        topic: Topic::State,
        title: title.into(),
        typical: field == "ops_per_s",
        drawing: figure::curves("state, GB", ticks, y, lines)?,
        notes: vec![
            format!(
                "Each dot is one run of {length} s at full load. A short run may end before the first snapshot."
            ),
            figure::explained(&points.iter().map(Point::marks).collect::<String>()),
            origin.into(),
        ],
        columns: vec!["system", "GB", "run, s", y.0, "commit"],
        rows,
    })
}

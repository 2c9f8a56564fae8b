//! Builds the charts for the results of release 0.3.0 that have one `*.cell.json` per system and state size.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;

use super::figure::{self, Figure, Row, Topic};
use super::{Section, folder_name};
use crate::results::report::axis::{Scale, format_short};
use crate::results::report::folder::{list_dir, read_json};
use crate::results::report::plot::{Line, LineStyle};
use crate::results::report::tables::format_number;

/// A run is flagged if other processes used more than this fraction of a core.
const OTHER_CORES_MAX: f64 = 0.2;

/// The result of one run at full load, which is one point of a chart.
struct Point {
    file: String,
    size_gb: f64,
    cell: Value,
}

impl Point {
    fn text(&self, field: &str) -> &str {
        self.cell[field].as_str().unwrap_or_default()
    }

    fn metric(&self, field: &str) -> Option<f64> {
        self.cell["full"][field].as_f64()
    }

    fn name(&self) -> String {
        let version = self.cell["program"]["version"].as_str().unwrap_or_default();
        // Prefer the label to the version, because a label distinguishes two builds of one version. The system's name ends in
        // `-N` for a cluster of N nodes, and has no suffix for a single node.
        let build = if self.text("label").is_empty() { version } else { self.text("label") };
        let (system, nodes) = self.text("system").split_once('-').unwrap_or((self.text("system"), "1"));
        format!("{system} {build}, {nodes} node{}", if nodes == "1" { "" } else { "s" })
    }

    fn flags(&self) -> String {
        let has_entries = |field: &str| self.cell["full"][field].as_array().is_some_and(|list| !list.is_empty());
        let exceeds = |field: &str, limit: f64| self.metric(field).is_some_and(|value| value > limit);
        let conditions = [
            ('!', has_entries("invalid")),
            ('p', has_entries("partial")),
            ('e', exceeds("errors", 0.0)),
            ('n', exceeds("others_cores", OTHER_CORES_MAX)),
        ];
        conditions.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect()
    }
}

/// Builds the site's section for the results folder at `path`. Returns `None` if the folder has results for fewer than two state
/// sizes. The errors for unreadable files are added to `read_errors`.
pub fn section(path: &Path, read_errors: &mut Vec<String>) -> Option<Section> {
    let mut points = Vec::new();
    for file in list_dir(path).into_iter().filter(|file| file.ends_with(".cell.json")) {
        match read_json(&path.join(&file)) {
            Ok(cell) => points.extend(cell["size_gb"].as_f64().map(|size_gb| Point { file, size_gb, cell })),
            Err(error) => read_errors.push(format!("{error:#}")),
        }
    }
    points.retain(|point| point.metric("ops_per_s").is_some());
    points.sort_by(|a, b| a.size_gb.total_cmp(&b.size_gb));
    if points.first()?.size_gb == points.last()?.size_gb {
        return None;
    }
    let name = folder_name(path);
    let commits: BTreeSet<&str> = points.iter().filter_map(|point| point.cell["commit"].as_str()).collect();
    let env = read_json(&path.join("env.json")).unwrap_or_default();
    let provenance = figure::provenance(&name, &Vec::from_iter(commits), &env);
    let charts = [
        ("Throughput over the size of the state", "ops_per_s", ("writes a second", Scale::Linear)),
        ("Longest pause over the size of the state", "max_gap_ms", ("ms without a write", Scale::Log)),
    ];
    let figures =
        charts.into_iter().filter_map(|(title, field, y_axis)| chart(&points, title, field, y_axis, &provenance));
    Some(Section {
        figures: figures.collect(),
        name,
        path: path.into(),
        title: "What the size of the state costs".into(),
        description: "All keys exist before the measurement. A closed loop overwrites keys that it chooses uniformly."
            .into(),
    })
}

fn chart(
    points: &[Point],
    title: &str,
    field: &str,
    y_axis: (&'static str, Scale),
    provenance: &str,
) -> Option<Figure> {
    let mut series: BTreeMap<(&str, &str), Vec<&Point>> = BTreeMap::new();
    for point in points {
        series.entry((point.text("label"), point.text("system"))).or_default().push(point);
    }
    let systems: Vec<String> = series.keys().map(|(label, system)| format!("{system}{label}")).collect();
    let (mut lines, mut rows) = (Vec::new(), Vec::new());
    for (system, series_points) in systems.iter().zip(series.values()) {
        let (colour, line_style) = figure::style(&systems, system);
        let line_style = if series_points.len() == 1 { LineStyle::Points } else { line_style };
        let flags: String = series_points.iter().map(|point| point.flags()).collect();
        let points = series_points.iter().filter_map(|point| Some((point.size_gb, point.metric(field)?))).collect();
        lines.push(Line { name: figure::with_flags(&series_points[0].name(), &flags), colour, points, line_style });
        for point in series_points {
            let format_metric = |field: &str| point.metric(field).map_or("-".into(), format_number);
            let name = figure::with_flags(&point.name(), &point.flags());
            let cells = vec![
                name,
                format_short(point.size_gb),
                format_metric("secs"),
                format_metric(field),
                point.text("commit").into(),
            ];
            rows.push(Row { cells, files: vec![("run".into(), point.file.clone())] });
        }
    }
    let mut ticks: Vec<(f64, String)> =
        points.iter().map(|point| (point.size_gb, format_short(point.size_gb))).collect();
    ticks.dedup();
    let secs = || points.iter().filter_map(|point| point.metric("secs"));
    let (min, max) = (format_number(secs().reduce(f64::min)?), format_number(secs().reduce(f64::max)?));
    let duration_text = if min == max { min } else { format!("{min} to {max}") };
    Some(Figure {
        topic: Topic::State,
        title: title.into(),
        is_representative: field == "ops_per_s",
        drawing: figure::draw_curves("state, GB", ticks, y_axis, lines)?,
        notes: vec![
            format!(
                "Each dot is one run of {duration_text} s at full load. A short run may end before the first snapshot."
            ),
            figure::flag_legend(&points.iter().map(Point::flags).collect::<String>()),
            provenance.into(),
        ],
        columns: vec!["system", "GB", "run, s", y_axis.0, "commit"],
        rows,
    })
}

//! Builds the latency, throughput and failover charts of a folder that has a `series.json`. The
//! plans stored with the runs determine which charts are drawn, so a new benchmark needs no change
//! here.

use serde_json::Value;

use super::figure::{self, DotRow, Figure, Row, Topic};
use crate::results::report::axis::{Scale, format_short};
use crate::results::report::folder::{Cell, ResultsFolder, Run, Summary, Workload};
use crate::results::report::plot::{self, Line, LineStyle};
use crate::results::report::tables::{self, format_number};
use crate::types::LADDER_FRACTIONS;

/// The plan fields in which workloads must agree to appear in the same chart of throughput over the
/// connection count.
const SWEEP_KEY_FIELDS: [&str; 9] = [
    "target",
    "reads",
    "read_mode",
    "value_size",
    "writes",
    "dist",
    "batch",
    "watchers",
    "authenticated",
];

pub fn figures(folder: &ResultsFolder, name: &str) -> Vec<Figure> {
    let provenance = figure::provenance(name, folder.versions["commit"].as_str(), &folder.env);
    let builder = ChartBuilder { folder, provenance, style: figure::style };
    let workloads = folder.series.workloads.iter();
    let rows = Vec::from_iter(workloads.filter_map(|workload| WorkloadRuns::new(folder, workload)));

    let mut figures = Vec::new();
    for row in &rows {
        for op_name in ["write", "read", "job"] {
            figures.extend(builder.latency_chart(row, op_name));
        }
        figures.extend(builder.failover_chart(row));
        figures.extend(builder.ladder_chart(row));
    }

    for sweep in sweeps(&rows, "conns") {
        figures.extend(builder.throughput_chart(&sweep));
    }
    for sweep in sweeps(&rows, "keys").iter().filter(|sweep| is_state_sweep(sweep)) {
        figures.extend(builder.state_chart(sweep, "Throughput", "ops_per_s", "writes a second"));
        figures.extend(builder.state_chart(
            sweep,
            "Longest pause",
            "max_gap_ms",
            "ms without a write",
        ));
    }
    figures
}

/// The latency spectra or the ladder of one workload. They omit the provenance, and draw all
/// systems alike.
pub fn page_figures(folder: &ResultsFolder, workload: &Workload) -> Vec<Figure> {
    let builder =
        ChartBuilder { folder, provenance: String::new(), style: figure::style_by_position };
    let Some(row) = WorkloadRuns::new(folder, workload) else { return Vec::new() };

    let spectra =
        ["write", "read"].into_iter().filter_map(|name| builder.latency_chart(&row, name));
    spectra.chain(builder.ladder_chart(&row)).collect()
}

/// Whether the workloads of a sweep only write, and all have the same clients.
fn is_state_sweep(sweep: &[&WorkloadRuns]) -> bool {
    let has_equal = |field| sweep.iter().all(|row| row.plan(field) == sweep[0].plan(field));
    has_equal("conns") && has_equal("depth") && sweep[0].plan_number("reads") == 0.0
}

/// A workload with the systems that ran it.
struct WorkloadRuns<'a> {
    workload: &'a Workload,
    cells: Vec<&'a Cell>,
    /// The workload's first run. Its plan is assumed to hold for all other runs.
    first_run: &'a Run,
}

impl<'a> WorkloadRuns<'a> {
    fn new(folder: &'a ResultsFolder, workload: &'a Workload) -> Option<WorkloadRuns<'a>> {
        let has_run =
            |cell: &&Cell| cell.workload == workload.name && cell.rounds().next().is_some();
        let cells: Vec<&Cell> = folder.cells.iter().filter(has_run).collect();
        let first_run = cells.first().copied()?.rounds().next()?;
        Some(WorkloadRuns { workload, cells, first_run })
    }

    fn plan(&self, field: &str) -> &Value {
        &self.first_run.result["plan"][field]
    }

    /// Returns a numeric field of the plan, or 0 if it is missing.
    fn plan_number(&self, field: &str) -> f64 {
        self.plan(field).as_f64().unwrap_or(0.0)
    }

    fn is_open_loop(&self) -> bool {
        self.plan_number("rate") > 0.0
            || self.plan("phases").as_array().is_some_and(|phases| !phases.is_empty())
    }

    /// Describes the operations, as in "writes of 100 B".
    fn describe_ops(&self) -> String {
        let kind = match self.plan_number("reads") {
            100.0 => format!("{} reads", self.plan("read_mode").as_str().unwrap_or("plain")),
            0.0 => "writes".into(),
            percent => format!("{} % reads", format_number(percent)),
        };
        match self.plan("value_size").as_str() {
            Some(sizes) => format!("{kind} of {sizes} B"),
            None => format!("{kind} of {} B", format_number(self.plan_number("value_size"))),
        }
    }
}

/// The points of a ladder's curve. With a closed loop, a step is a fraction of its throughput.
/// Without one, as for a trace, all rounds try the same rates.
fn ladder_points(runs: &[&Run]) -> Vec<(f64, f64)> {
    if runs.iter().any(|run| run.metric("closed_ops_per_s").is_some()) {
        let point =
            |fraction| median_step(runs, |run| Some(run.metric("closed_ops_per_s")? * fraction));
        return LADDER_FRACTIONS.into_iter().filter_map(point).collect();
    }

    let steps = runs.iter().filter_map(|run| run.result["steps"].as_array()).flatten();
    let mut rates = Vec::from_iter(steps.filter_map(|step| step["rate"].as_f64()));
    rates.sort_by(f64::total_cmp);
    rates.dedup();
    rates.into_iter().filter_map(|rate| median_step(runs, |_| Some(rate))).collect()
}

/// The throughput and the p99 in milliseconds at one step of a ladder, if most rounds have reached
/// that step.
fn median_step(runs: &[&Run], rate_of: impl Fn(&Run) -> Option<f64>) -> Option<(f64, f64)> {
    let steps = Vec::from_iter(runs.iter().filter_map(|run| {
        let rate = rate_of(run)?;
        let has_rate =
            |step: &&Value| step["rate"].as_f64().is_some_and(|other| (other - rate).abs() < 0.01);
        run.result["steps"].as_array()?.iter().find(has_rate)
    }));

    let median = |field: &str| {
        let values = Vec::from_iter(steps.iter().filter_map(|step| step["result"][field].as_f64()));
        Summary::from_values(&values)
            .filter(|_| 2 * values.len() > runs.len())
            .map(|summary| summary.median)
    };
    Some((median("ops_per_s")?, median("p99_us")? / 1e3))
}

/// Groups the closed-loop workloads into sweeps: sets of workloads that have the same kind of load
/// but differ in the plan field `axis`. Each sweep is sorted by that field.
fn sweeps<'a>(rows: &'a [WorkloadRuns<'a>], axis: &str) -> Vec<Vec<&'a WorkloadRuns<'a>>> {
    let mut sweeps: Vec<Vec<&WorkloadRuns>> = Vec::new();
    let is_plain = |row: &&WorkloadRuns| {
        ["job", "mix", "fault"].iter().all(|field| row.plan(field).is_null()) && !row.is_open_loop()
    };

    for row in rows.iter().filter(is_plain).filter(|row| row.plan_number(axis) > 0.0) {
        match sweeps.iter_mut().find(|sweep| {
            SWEEP_KEY_FIELDS.iter().all(|field| sweep[0].plan(field) == row.plan(field))
        }) {
            Some(sweep) if sweep.iter().any(|other| other.plan(axis) == row.plan(axis)) => {}
            Some(sweep) => sweep.push(row),
            None => sweeps.push(vec![row]),
        }
    }

    sweeps.retain(|sweep| sweep.len() > 1);
    sweeps.iter_mut().for_each(|sweep| {
        sweep.sort_by(|a, b| a.plan_number(axis).total_cmp(&b.plan_number(axis)))
    });
    sweeps
}

fn result_files(cell: &Cell) -> Vec<(String, String)> {
    cell.rounds().map(|run| (run.round.clone(), run.path.clone())).collect()
}

/// Returns the latency that one in a hundred samples reaches or exceeds.
fn p99(spectrum: &[(f64, f64)]) -> f64 {
    let point = spectrum.iter().find(|(one_in, _)| *one_in >= 100.0).or(spectrum.last());
    point.map_or(0.0, |&(_, latency)| latency)
}

/// The medians of the p50, the p99 and the p99.9 of a cell's `op_name` operations, in milliseconds.
fn median_percentiles(cell: &Cell, op_name: &str) -> [String; 3] {
    ["p50_us", "p99_us", "p999_us"].map(|field| {
        // A job stores its percentiles at the top level of its result. Other workloads store them
        // under "read" and "write".
        let field = if op_name == "job" { field.into() } else { format!("{op_name}/{field}") };
        let summary = Summary::from_values(&cell.metric_values(&field));
        summary.map_or("-".into(), |summary| format_number(summary.median / 1e3))
    })
}

/// What the systems of a chart contribute to it.
#[derive(Default)]
struct ChartData {
    lines: Vec<Line>,
    rows: Vec<Row>,
    /// The warning flags of all systems.
    flags: String,
}

struct ChartBuilder<'a> {
    folder: &'a ResultsFolder,
    provenance: String,
    style: fn(&[String], &str) -> (&'static str, LineStyle),
}

impl ChartBuilder<'_> {
    /// Returns a system's label, with its version and warning flags.
    fn system_label(&self, system: &str, flags: &str) -> String {
        let versions = &self.folder.versions;
        let entry = versions.get(system).or_else(|| versions.get(system.split('-').next()?));
        let version = entry.and_then(|entry| entry.as_str().or(entry["version"].as_str()));
        figure::with_flags(
            &version.map_or(system.into(), |version| format!("{system} {version}")),
            flags,
        )
    }

    fn style(&self, system: &str) -> (&'static str, LineStyle) {
        (self.style)(&self.folder.series.systems, system)
    }

    /// The paragraphs below a chart.
    fn notes(&self, description: String, flags: &str) -> Vec<String> {
        vec![description, figure::flag_legend(flags), self.provenance.clone()]
    }

    /// Plots the latency percentiles of every round of every system.
    fn latency_chart(&self, row: &WorkloadRuns, op_name: &str) -> Option<Figure> {
        if !row.plan("fault").is_null() {
            return None;
        }

        let mut data = ChartData::default();
        row.cells.iter().for_each(|cell| self.add_spectra(cell, op_name, &mut data));
        if data.rows.len() < 2 {
            return None;
        }
        // Draw the bold lines over the faint ones.
        data.lines.sort_by_key(|line| line.line_style != LineStyle::Faint);

        let load_note = match (op_name, row.is_open_loop()) {
            ("job", _) => "Scripted workload.",
            (_, true) => "Latency counts from the scheduled start.",
            (_, false) => "Closed loop: each system runs at its own highest rate.",
        };
        let description = format!(
            "Load: {}. {load_note} Bold: the round with the median p99. Thin: the other rounds.",
            row.workload.description
        );
        let suffix = if op_name == "job" { String::new() } else { format!(" of {op_name}s") };
        let ticks = plot::percentile_ticks();
        let is_on_disk = tables::special_storage(&self.folder.env).is_none();

        Some(Figure {
            topic: Topic::Latency,
            title: format!("Latency{suffix}: {}", row.workload.name),
            is_representative: row.is_open_loop() && op_name == "write" && is_on_disk,
            drawing: figure::draw_curves("percentile", ticks, ("ms", Scale::Log), data.lines)?,
            notes: self.notes(description, &data.flags),
            columns: vec!["system", "p50, ms", "p99", "p99.9"],
            rows: data.rows,
        })
    }

    /// Adds a line for each round of one system. The round with the median p99 is drawn in bold.
    fn add_spectra(&self, cell: &Cell, op_name: &str, data: &mut ChartData) {
        let mut spectra = Vec::new();
        let mut files = Vec::new();
        for run in cell.rounds() {
            let points = self.folder.spectrum(run, op_name);
            if points.len() > 1 {
                spectra.push(points);
                files.push((run.round.clone(), run.spectrum_path(op_name)));
            }
        }
        if spectra.is_empty() {
            return;
        }

        let flags = tables::cell_flags(cell);
        let name = self.system_label(&cell.system, &flags);
        let cells = [name.clone()].into_iter().chain(median_percentiles(cell, op_name)).collect();
        data.rows.push(Row { cells, files });
        data.flags += &flags;

        let (colour, line_style) = self.style(&cell.system);
        spectra.sort_by(|a, b| p99(a).total_cmp(&p99(b)));
        let points = spectra.remove(spectra.len() / 2);
        data.lines.push(Line { name, colour, points, line_style });
        data.lines.extend(spectra.into_iter().map(|points| Line::faint(colour, points)));
    }

    /// Plots the steps of `--ladder`. The steps of the bisection differ between rounds, and are
    /// omitted.
    fn ladder_chart(&self, row: &WorkloadRuns) -> Option<Figure> {
        let objective = row.first_run.result["objective"]["text"].as_str()?;
        let best_rate = |run: &Run| run.metric("within_per_s").unwrap_or(0.0);

        let ChartData { mut lines, mut rows, mut flags } = ChartData::default();
        for cell in &row.cells {
            let mut runs = Vec::from_iter(cell.rounds());
            runs.sort_by(|a, b| best_rate(a).total_cmp(&best_rate(b)));
            let cells = vec![cell.system.clone(), format_number(best_rate(runs[runs.len() / 2]))];
            rows.push(Row { cells, files: result_files(cell) });

            let name = self.system_label(&cell.system, &tables::cell_flags(cell));
            let (colour, line_style) = self.style(&cell.system);
            lines.push(Line { name, colour, points: ladder_points(&runs), line_style });
            flags += &tables::cell_flags(cell);
        }

        let y_axis = ("p99 in ms", Scale::Log);
        let description = format!(
            "Each dot is the median of the rounds. A curve ends after two misses of {objective}, \
             or at 95 % of its highest rate."
        );
        Some(Figure {
            topic: Topic::Load,
            title: format!("Latency over throughput: {}", row.workload.description),
            is_representative: true,
            drawing: figure::draw_curves("operations a second", Vec::new(), y_axis, lines)?,
            notes: self.notes(description, &flags),
            columns: vec!["system", "ops/s within the objective"],
            rows,
        })
    }

    /// Plots one metric over a sweep. `tick` gives a workload's position and label.
    fn sweep_lines(
        &self,
        sweep: &[&WorkloadRuns],
        metric: &str,
        tick: impl Fn(&WorkloadRuns) -> (f64, String),
    ) -> ChartData {
        let mut data = ChartData::default();
        for system in &self.folder.series.systems {
            let (colour, line_style) = self.style(system);
            let mut points = Vec::new();
            let mut system_flags = String::new();
            for row in sweep {
                let Some(cell) = row.cells.iter().find(|cell| &cell.system == system) else {
                    continue;
                };
                let Some(summary) = Summary::from_values(&cell.metric_values(metric)) else {
                    continue;
                };

                let (x, label) = tick(row);
                points.push((x, summary.median));
                data.lines.push(Line::faint(colour, vec![(x, summary.min), (x, summary.max)]));

                let flags = tables::cell_flags(cell);
                let name = figure::with_flags(system, &flags);
                let cells = vec![name, label, format_number(summary.median)];
                data.rows.push(Row { cells, files: result_files(cell) });
                system_flags += &flags;
            }

            if !points.is_empty() {
                let name = self.system_label(system, &system_flags);
                let line_style = if points.len() == 1 { LineStyle::Points } else { line_style };
                data.lines.push(Line { name, colour, points, line_style });
            }
            data.flags += &system_flags;
        }
        data
    }

    fn state_chart(
        &self,
        sweep: &[&WorkloadRuns],
        name: &str,
        metric: &str,
        unit: &'static str,
    ) -> Option<Figure> {
        let tick = |row: &WorkloadRuns| {
            let size_gb = row.plan_number("keys") * row.plan_number("value_size") / 1e9;
            (size_gb, format_short(size_gb))
        };
        let ChartData { lines, rows, flags } = self.sweep_lines(sweep, metric, tick);

        let ticks = sweep.iter().map(|row| tick(row)).collect();
        let description =
            "Dots: medians at full load. A short run may end before the first snapshot.";
        Some(Figure {
            topic: Topic::State,
            title: format!("{name} over the size of the state"),
            is_representative: metric == "ops_per_s",
            drawing: figure::draw_curves("state, GB", ticks, (unit, Scale::Log), lines)?,
            notes: self.notes(description.into(), &flags),
            columns: vec!["system", "GB", unit],
            rows,
        })
    }

    fn throughput_chart(&self, sweep: &[&WorkloadRuns]) -> Option<Figure> {
        let is_pipelined = sweep.iter().any(|row| row.plan_number("depth") > 1.0);
        let tick_label = |row: &WorkloadRuns| {
            let conns = format_number(row.plan_number("conns"));
            let depth = format_number(row.plan_number("depth"));
            if is_pipelined { format!("{conns}×{depth}") } else { conns }
        };
        let ChartData { lines, rows, flags } =
            self.sweep_lines(sweep, "ops_per_s", |row| (row.plan_number("conns"), tick_label(row)));

        let point_label = |row: &&WorkloadRuns| {
            let suffix = if row.plan("spread") == "leader" { " (at the leader)" } else { "" };
            format!("{}{suffix}", row.workload.name)
        };
        let points = sweep.iter().map(point_label).collect::<Vec<_>>().join(", ");
        let description =
            format!("Loads: {points}. Dots: medians. Vertical lines: the range of the rounds.");

        let y_axis = ("operations a second", Scale::Log);
        let x_label =
            if is_pipelined { "connections × requests in flight on each" } else { "connections" };
        let ticks = sweep.iter().map(|row| (row.plan_number("conns"), tick_label(row))).collect();
        Some(Figure {
            topic: Topic::Connections,
            title: format!("Throughput: {}", sweep[0].describe_ops()),
            is_representative: sweep.len() > 2 && !is_pipelined,
            drawing: figure::draw_curves(x_label, ticks, y_axis, lines)?,
            notes: self.notes(description, &flags),
            columns: vec!["system", "load", "ops/s"],
            rows,
        })
    }

    /// Plots the longest write gap of every run in which the leader was killed or paused.
    fn failover_chart(&self, row: &WorkloadRuns) -> Option<Figure> {
        let signal = match row.first_run.result["fault"]["what"].as_str()? {
            "kill" => "SIGKILL",
            "pause" => "SIGSTOP",
            _ => return None,
        };

        let mut dot_rows = Vec::new();
        let mut rows = Vec::new();
        let mut flags = String::new();
        for cell in &row.cells {
            let values = cell.metric_values("max_gap_ms");
            let system_flags = tables::cell_flags(cell);
            let Some(gap) = Summary::from_values(&values) else { continue };

            let name = self.system_label(&cell.system, &system_flags);
            let label =
                format!("{name}: median {} ms, n = {}", format_number(gap.median), values.len());
            let (colour, _) = self.style(&cell.system);
            dot_rows.push(DotRow { label, colour, values });
            rows.push(Row {
                cells: vec![name, tables::format_summary(gap)],
                files: result_files(cell),
            });
            flags += &system_flags;
        }

        let x_axis = ("longest time without an acknowledged write, ms", Scale::Log);
        let writers = format_number(row.plan_number("conns"));
        let timeout_ms = format_number(row.plan_number("timeout_ms"));
        let description = format!(
            "Each dot is one run. The load has {writers} connections. A request times out after \
             {timeout_ms} ms, and that wait can lengthen a gap."
        );
        Some(Figure {
            topic: Topic::Failover,
            title: format!("Gap in writes after {signal} of the leader"),
            is_representative: signal == "SIGKILL"
                && dot_rows.iter().filter(|row| row.values.len() > 1).count() > 1,
            drawing: figure::dot_plot(x_axis, &dot_rows)?,
            notes: self.notes(description, &flags),
            columns: vec!["system", "gap, ms"],
            rows,
        })
    }
}

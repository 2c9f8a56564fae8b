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
    let chart_builder = ChartBuilder {
        folder,
        provenance: figure::provenance(name, folder.versions["commit"].as_str(), &folder.env),
    };
    let rows: Vec<WorkloadRuns> = folder
        .series
        .workloads
        .iter()
        .filter_map(|workload| WorkloadRuns::new(folder, workload))
        .collect();
    let mut figures = Vec::new();
    for row in &rows {
        figures.extend(
            ["write", "read", "job"]
                .into_iter()
                .filter_map(|op_name| chart_builder.latency_chart(row, op_name)),
        );
        figures.extend(chart_builder.failover_chart(row));
        figures.extend(chart_builder.ladder_chart(row));
    }
    figures.extend(
        sweeps(&rows, "conns").iter().filter_map(|sweep| chart_builder.throughput_chart(sweep)),
    );
    let has_equal_clients = |sweep: &&Vec<&WorkloadRuns>| {
        sweep.iter().all(|row| {
            ["conns", "depth"].iter().all(|field| row.plan(field) == sweep[0].plan(field))
        })
    };
    for sweep in sweeps(&rows, "keys")
        .iter()
        .filter(has_equal_clients)
        .filter(|sweep| sweep[0].plan_number("reads") == 0.0)
    {
        figures.extend(chart_builder.state_chart(
            sweep,
            "Throughput",
            "ops_per_s",
            "writes a second",
        ));
        figures.extend(chart_builder.state_chart(
            sweep,
            "Longest pause",
            "max_gap_ms",
            "ms without a write",
        ));
    }
    figures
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
}

/// The throughput and the p99 in milliseconds at one step of a ladder, if most rounds have reached
/// that step.
fn median_step(runs: &[&Run], fraction: f64) -> Option<(f64, f64)> {
    let steps = Vec::from_iter(runs.iter().filter_map(|run| {
        let rate = run.metric("closed_ops_per_s")? * fraction;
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
        row.plan("job").is_null() && row.plan("fault").is_null() && !row.is_open_loop()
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

/// Returns the latency that one in `inverse_tail_fraction` samples reaches or exceeds. For example,
/// 100 gives the p99.
fn percentile(spectrum: &[(f64, f64)], inverse_tail_fraction: f64) -> Option<f64> {
    spectrum
        .iter()
        .find(|point| point.0 >= inverse_tail_fraction)
        .or(spectrum.last())
        .map(|point| point.1)
}

struct ChartBuilder<'a> {
    folder: &'a ResultsFolder,
    provenance: String,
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
        figure::style(&self.folder.series.systems, system)
    }

    /// Plots the latency percentiles of every round of every system. For each system, the round
    /// with the median p99 is drawn in bold.
    fn latency_chart(&self, row: &WorkloadRuns, op_name: &str) -> Option<Figure> {
        if !row.plan("fault").is_null() {
            return None;
        }
        let mut faint_lines = Vec::new();
        let mut bold_lines = Vec::new();
        let mut rows = Vec::new();
        let mut flags = String::new();
        for cell in &row.cells {
            let mut rounds: Vec<_> =
                cell.rounds().map(|run| (run, self.folder.spectrum(run, op_name))).collect();
            rounds.retain(|(_, points)| points.len() > 1);
            if rounds.is_empty() {
                continue;
            }
            let system_flags = tables::cell_flags(cell);
            let name = self.system_label(&cell.system, &system_flags);
            let (colour, line_style) = self.style(&cell.system);
            flags += &system_flags;
            let files = rounds
                .iter()
                .map(|(run, _)| (run.round.clone(), run.spectrum_path(op_name)))
                .collect();
            let median = |field: &str| {
                // A job stores its percentiles at the top level of its result. Other workloads
                // store them under "read" and "write".
                let field =
                    if op_name == "job" { field.into() } else { format!("{op_name}/{field}") };
                Summary::from_values(&cell.metric_values(&field))
                    .map_or("-".into(), |summary| format_number(summary.median / 1e3))
            };
            rows.push(Row {
                cells: vec![name.clone(), median("p50_us"), median("p99_us"), median("p999_us")],
                files,
            });
            let p99 = |points: &[(f64, f64)]| percentile(points, 100.0).unwrap_or(0.0);
            rounds.sort_by(|a, b| p99(&a.1).total_cmp(&p99(&b.1)));
            let (_, points) = rounds.remove(rounds.len() / 2);
            bold_lines.push(Line { name, colour, points, line_style });
            let faint_line = |(_, points)| Line {
                name: String::new(),
                colour,
                points,
                line_style: LineStyle::Faint,
            };
            faint_lines.extend(rounds.into_iter().map(faint_line));
        }
        if bold_lines.len() < 2 {
            return None;
        }
        faint_lines.append(&mut bold_lines);
        let load_note = match (op_name, row.is_open_loop()) {
            ("job", _) => "Scripted workload.",
            (_, true) => "Latency counts from the scheduled start.",
            (_, false) => "Closed loop: each system runs at its own highest rate.",
        };
        let suffix = if op_name == "job" { String::new() } else { format!(" of {op_name}s") };
        let description = &row.workload.description;
        Some(Figure {
            topic: Topic::Latency,
            title: format!("Latency{suffix}: {}", row.workload.name),
            is_representative: row.is_open_loop() && op_name == "write",
            drawing: figure::draw_curves(
                "percentile",
                plot::percentile_ticks(),
                ("ms", Scale::Log),
                faint_lines,
            )?,
            notes: vec![
                format!(
                    "Load: {description}. {load_note} Bold: the round with the median p99. Thin: \
                     the other rounds."
                ),
                figure::flag_legend(&flags),
                self.provenance.clone(),
            ],
            columns: vec!["system", "p50, ms", "p99", "p99.9"],
            rows,
        })
    }

    /// Plots the steps of `--ladder`. The steps of the bisection differ between rounds, and are
    /// omitted.
    fn ladder_chart(&self, row: &WorkloadRuns) -> Option<Figure> {
        let objective = row.first_run.result["objective"]["text"].as_str()?;
        let mut lines = Vec::new();
        let mut rows = Vec::new();
        let mut flags = String::new();
        let best_rate = |run: &Run| run.metric("within_per_s").unwrap_or(0.0);
        for cell in &row.cells {
            let (colour, line_style) = self.style(&cell.system);
            let mut runs = Vec::from_iter(cell.rounds());
            runs.sort_by(|a, b| best_rate(a).total_cmp(&best_rate(b)));
            let points = LADDER_FRACTIONS
                .iter()
                .filter_map(|fraction| median_step(&runs, *fraction))
                .collect();
            let name = self.system_label(&cell.system, &tables::cell_flags(cell));
            lines.push(Line { name, colour, points, line_style });
            flags += &tables::cell_flags(cell);
            let cells = vec![cell.system.clone(), format_number(best_rate(runs[runs.len() / 2]))];
            rows.push(Row { cells, files: result_files(cell) });
        }
        Some(Figure {
            topic: Topic::Load,
            title: format!("Latency over throughput: {}", row.workload.description),
            is_representative: true,
            drawing: figure::draw_curves(
                "operations a second",
                Vec::new(),
                ("p99 in ms", Scale::Log),
                lines,
            )?,
            notes: vec![
                format!(
                    "Each dot is the median of the rounds. A curve ends after two misses of \
                     {objective}, or at 95 % of its highest rate."
                ),
                figure::flag_legend(&flags),
                self.provenance.clone(),
            ],
            columns: vec!["system", "ops/s within the objective"],
            rows,
        })
    }

    /// Returns the lines, the table rows and the warning flags of one metric. `tick` gives a
    /// workload's position and label.
    fn sweep_lines(
        &self,
        sweep: &[&WorkloadRuns],
        metric: &str,
        tick: impl Fn(&WorkloadRuns) -> (f64, String),
    ) -> (Vec<Line>, Vec<Row>, String) {
        let mut lines = Vec::new();
        let mut rows = Vec::new();
        let mut flags = String::new();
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
                let range = vec![(x, summary.min), (x, summary.max)];
                lines.push(Line {
                    name: String::new(),
                    colour,
                    points: range,
                    line_style: LineStyle::Faint,
                });
                system_flags += &tables::cell_flags(cell);
                let cells = vec![
                    figure::with_flags(system, &tables::cell_flags(cell)),
                    label,
                    format_number(summary.median),
                ];
                rows.push(Row { cells, files: result_files(cell) });
            }
            if !points.is_empty() {
                let line_style = if points.len() == 1 { LineStyle::Points } else { line_style };
                lines.push(Line {
                    name: self.system_label(system, &system_flags),
                    colour,
                    points,
                    line_style,
                });
            }
            flags += &system_flags;
        }
        (lines, rows, flags)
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
        let (lines, rows, flags) = self.sweep_lines(sweep, metric, tick);
        let ticks = sweep.iter().map(|row| tick(row)).collect();
        Some(Figure {
            topic: Topic::State,
            title: format!("{name} over the size of the state"),
            is_representative: metric == "ops_per_s",
            drawing: figure::draw_curves("state, GB", ticks, (unit, Scale::Log), lines)?,
            notes: vec![
                "Dots: medians at full load. A short run may end before the first snapshot.".into(),
                figure::flag_legend(&flags),
                self.provenance.clone(),
            ],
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
        let (lines, rows, flags) =
            self.sweep_lines(sweep, "ops_per_s", |row| (row.plan_number("conns"), tick_label(row)));
        let first_row = sweep[0];
        let read_percent = sweep[0].plan_number("reads");
        let mut description = match read_percent {
            100.0 => format!("{} reads", first_row.plan("read_mode").as_str().unwrap_or("plain")),
            0.0 => "writes".into(),
            _ => format!("{} % reads", format_number(read_percent)),
        };
        description += &format!(" of {} B", format_number(first_row.plan_number("value_size")));
        let point_label = |row: &&WorkloadRuns| {
            let suffix = if row.plan("spread") == "leader" { " (at the leader)" } else { "" };
            format!("{}{suffix}", row.workload.name)
        };
        let points = sweep.iter().map(point_label).collect::<Vec<_>>().join(", ");
        let x_label =
            if is_pipelined { "connections × requests in flight on each" } else { "connections" };
        let ticks = sweep.iter().map(|row| (row.plan_number("conns"), tick_label(row))).collect();
        Some(Figure {
            topic: Topic::Connections,
            title: format!("Throughput: {description}"),
            is_representative: sweep.len() > 2 && !is_pipelined,
            drawing: figure::draw_curves(
                x_label,
                ticks,
                ("operations a second", Scale::Log),
                lines,
            )?,
            notes: vec![
                format!("Loads: {points}. Dots: medians. Vertical lines: the range of the rounds."),
                figure::flag_legend(&flags),
                self.provenance.clone(),
            ],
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
            dot_rows.push(DotRow { label, colour: self.style(&cell.system).0, values });
            rows.push(Row {
                cells: vec![name, tables::format_summary(gap)],
                files: result_files(cell),
            });
            flags += &system_flags;
        }
        let writers = format_number(row.plan_number("conns"));
        let timeout_ms = format_number(row.plan_number("timeout_ms"));
        Some(Figure {
            topic: Topic::Failover,
            title: format!("Gap in writes after {signal} of the leader"),
            is_representative: signal == "SIGKILL"
                && dot_rows.iter().filter(|row| row.values.len() > 1).count() > 1,
            drawing: figure::dot_plot("longest time without an acknowledged write, ms", &dot_rows)?,
            notes: vec![
                format!(
                    "Each dot is one run. The load has {writers} connections. A request times out \
                     after {timeout_ms} ms, and that wait can lengthen a gap."
                ),
                figure::flag_legend(&flags),
                self.provenance.clone(),
            ],
            columns: vec!["system", "gap, ms"],
            rows,
        })
    }
}

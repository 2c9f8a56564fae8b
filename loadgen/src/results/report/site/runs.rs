//! The charts of a folder with a `series.json`: latency spectra, throughput over connections, and gaps after a fault.
//! The runs' own plans decide which charts a folder gets, so a new measurement needs no change here.

use serde_json::Value;

use super::figure::{self, Figure, Row, Strip, Topic};
use crate::results::report::axis::Scale;
use crate::results::report::folder::{Cell, Folder, Run, Spread, Workload};
use crate::results::report::plot::{self, Line, Look};
use crate::results::report::tables::{self, number};

/// Workloads are points of one curve over connections if their plans agree in these fields.
const ALIKE: [&str; 9] =
    ["target", "reads", "read_mode", "value_size", "writes", "dist", "batch", "watchers", "authenticated"];

pub fn figures(folder: &Folder, name: &str) -> Vec<Figure> {
    let commits: Vec<&str> = folder.versions["commit"].as_str().into_iter().collect();
    let charts = Charts { folder, origin: figure::origin(name, &commits, &folder.env) };
    let rows: Vec<Measured> =
        folder.series.workloads.iter().filter_map(|one| Measured::of(folder, one)).collect();
    let mut figures = Vec::new();
    for row in &rows {
        figures.extend(["write", "read", "job"].into_iter().filter_map(|lane| charts.spectra(row, lane)));
        figures.extend(charts.gaps(row));
    }
    figures.extend(sweeps(&rows).iter().filter_map(|sweep| charts.throughput(sweep)));
    figures
}

/// A workload with the systems that ran it.
struct Measured<'a> {
    workload: &'a Workload,
    cells: Vec<&'a Cell>,
    /// Its plan stands for those of all runs.
    first: &'a Run,
}

impl<'a> Measured<'a> {
    fn of(folder: &'a Folder, workload: &'a Workload) -> Option<Measured<'a>> {
        let has_run = |cell: &&Cell| cell.workload == workload.name && cell.rounds().next().is_some();
        let cells: Vec<&Cell> = folder.cells.iter().filter(has_run).collect();
        let first = cells.first().copied()?.rounds().next()?;
        Some(Measured { workload, cells, first })
    }

    fn plan(&self, field: &str) -> &Value {
        &self.first.result["plan"][field]
    }

    /// A number of the plan, or 0.
    fn planned(&self, field: &str) -> f64 {
        self.plan(field).as_f64().unwrap_or(0.0)
    }

    fn is_open(&self) -> bool {
        self.planned("rate") > 0.0 || self.plan("phases").as_array().is_some_and(|phases| !phases.is_empty())
    }
}

/// Groups the closed loops that differ in their connections. Each group is sorted by them.
fn sweeps<'a>(rows: &'a [Measured<'a>]) -> Vec<Vec<&'a Measured<'a>>> {
    let mut sweeps: Vec<Vec<&Measured>> = Vec::new();
    let is_plain =
        |row: &&Measured| row.plan("job").is_null() && row.plan("fault").is_null() && !row.is_open();
    for row in rows.iter().filter(is_plain).filter(|row| row.planned("conns") > 0.0) {
        match sweeps
            .iter_mut()
            .find(|sweep| ALIKE.iter().all(|field| sweep[0].plan(field) == row.plan(field)))
        {
            Some(sweep) if sweep.iter().any(|other| other.plan("conns") == row.plan("conns")) => {}
            Some(sweep) => sweep.push(row),
            None => sweeps.push(vec![row]),
        }
    }
    sweeps.retain(|sweep| sweep.len() > 1);
    sweeps
        .iter_mut()
        .for_each(|sweep| sweep.sort_by(|a, b| a.planned("conns").total_cmp(&b.planned("conns"))));
    sweeps
}

fn results(cell: &Cell) -> Vec<(String, String)> {
    cell.rounds().map(|run| (run.round.clone(), run.path.clone())).collect()
}

/// The latency that one in so many samples reached.
fn percentile(spectrum: &[(f64, f64)], one_in: f64) -> Option<f64> {
    spectrum.iter().find(|point| point.0 >= one_in).or(spectrum.last()).map(|point| point.1)
}

struct Charts<'a> {
    folder: &'a Folder,
    origin: String,
}

impl Charts<'_> {
    /// A system with its version and marks.
    fn name(&self, system: &str, marks: &str) -> String {
        let versions = &self.folder.versions;
        let entry = versions.get(system).or_else(|| versions.get(system.split('-').next()?));
        let version = entry.and_then(|entry| entry.as_str().or(entry["version"].as_str()));
        figure::marked(&version.map_or(system.into(), |version| format!("{system} {version}")), marks)
    }

    fn style(&self, system: &str) -> (&'static str, Look) {
        figure::style(&self.folder.series.systems, system)
    }

    /// Compares the systems in all rounds. The round with the median p99 is bold.
    fn spectra(&self, row: &Measured, lane: &str) -> Option<Figure> {
        if !row.plan("fault").is_null() {
            return None;
        }
        let (mut faint, mut bold, mut rows, mut marks) = (Vec::new(), Vec::new(), Vec::new(), String::new());
        for cell in &row.cells {
            let mut rounds: Vec<_> =
                cell.rounds().map(|run| (run, self.folder.spectrum(run, lane))).collect();
            rounds.retain(|(_, points)| points.len() > 1);
            if rounds.is_empty() {
                continue;
            }
            let own = tables::marks(cell);
            let (name, (colour, look)) = (self.name(&cell.system, &own), self.style(&cell.system));
            marks += &own;
            let files = rounds.iter().map(|(run, _)| (run.round.clone(), run.spectrum(lane))).collect();
            let median = |field: &str| {
                // A job has its percentiles at the top of its result, a load has them for each lane.
                let field = if lane == "job" { field.into() } else { format!("{lane}/{field}") };
                Spread::of(&cell.figures(&field)).map_or("-".into(), |spread| number(spread.median / 1e3))
            };
            rows.push(Row {
                cells: vec![name.clone(), median("p50_us"), median("p99_us"), median("p999_us")],
                files,
            });
            let p99 = |points: &[(f64, f64)]| percentile(points, 100.0).unwrap_or(0.0);
            rounds.sort_by(|a, b| p99(&a.1).total_cmp(&p99(&b.1)));
            let (_, points) = rounds.remove(rounds.len() / 2);
            bold.push(Line { name, colour, points, look });
            let other = |(_, points)| Line { name: String::new(), colour, points, look: Look::Faint };
            faint.extend(rounds.into_iter().map(other));
        }
        if bold.len() < 2 {
            return None;
        }
        faint.append(&mut bold);
        let load = match (lane, row.is_open()) {
            ("job", _) => "Scripted workload.",
            (_, true) => "Latency counts from the scheduled start.",
            (_, false) => "Closed loop: each system runs at its own highest rate.",
        };
        let of = if lane == "job" { String::new() } else { format!(" of {lane}s") };
        let what = &row.workload.what;
        Some(Figure {
            topic: Topic::Latency,
            title: format!("Latency{of}: {}", row.workload.name),
            typical: row.is_open() && lane == "write",
            drawing: figure::curves("percentile", plot::percentiles(), ("ms", Scale::Log), faint)?,
            notes: vec![
                format!("Load: {what}. {load} Bold: the round with the median p99. Thin: the other rounds."),
                figure::explained(&marks),
                self.origin.clone(),
            ],
            columns: vec!["system", "p50, ms", "p99", "p99.9"],
            rows,
        })
    }

    fn throughput(&self, sweep: &[&Measured]) -> Option<Figure> {
        let is_pipelined = sweep.iter().any(|row| row.planned("depth") > 1.0);
        let tick = |row: &Measured| {
            let (conns, depth) = (number(row.planned("conns")), number(row.planned("depth")));
            if is_pipelined { format!("{conns}×{depth}") } else { conns }
        };
        let (mut lines, mut rows, mut marks) = (Vec::new(), Vec::new(), String::new());
        for system in &self.folder.series.systems {
            let (colour, look) = self.style(system);
            let (mut points, mut own) = (Vec::new(), String::new());
            for row in sweep {
                let Some(cell) = row.cells.iter().find(|cell| &cell.system == system) else { continue };
                let Some(rate) = Spread::of(&cell.figures("ops_per_s")) else { continue };
                let conns = row.planned("conns");
                points.push((conns, rate.median));
                let range = vec![(conns, rate.min), (conns, rate.max)];
                lines.push(Line { name: String::new(), colour, points: range, look: Look::Faint });
                own += &tables::marks(cell);
                let cells =
                    vec![figure::marked(system, &tables::marks(cell)), tick(row), number(rate.median)];
                rows.push(Row { cells, files: results(cell) });
            }
            if !points.is_empty() {
                lines.push(Line { name: self.name(system, &own), colour, points, look });
            }
            marks += &own;
        }
        let (first, reads) = (sweep[0], sweep[0].planned("reads"));
        let mut what = match reads {
            100.0 => format!("{} reads", first.plan("read_mode").as_str().unwrap_or("plain")),
            0.0 => "writes".into(),
            _ => format!("{} % reads", number(reads)),
        };
        what += &format!(" of {} B", number(first.planned("value_size")));
        let point = |row: &&Measured| {
            let place = if row.plan("spread") == "leader" { " (at the leader)" } else { "" };
            format!("{}{place}", row.workload.name)
        };
        let points = sweep.iter().map(point).collect::<Vec<_>>().join(", ");
        let x = if is_pipelined { "connections × requests in flight on each" } else { "connections" };
        let ticks = sweep.iter().map(|row| (row.planned("conns"), tick(row))).collect();
        Some(Figure {
            topic: Topic::Connections,
            title: format!("Throughput: {what}"),
            typical: sweep.len() > 2 && !is_pipelined,
            drawing: figure::curves(x, ticks, ("operations a second", Scale::Log), lines)?,
            notes: vec![
                format!("Loads: {points}. Dots: medians. Vertical lines: the range of the rounds."),
                figure::explained(&marks),
                self.origin.clone(),
            ],
            columns: vec!["system", "load", "ops/s"],
            rows,
        })
    }

    /// Shows the gap of every run in which the leader was killed or stopped.
    fn gaps(&self, row: &Measured) -> Option<Figure> {
        let signal = match row.first.result["fault"]["what"].as_str()? {
            "kill" => "SIGKILL",
            "pause" => "SIGSTOP",
            _ => return None,
        };
        let (mut strips, mut rows, mut marks) = (Vec::new(), Vec::new(), String::new());
        for cell in &row.cells {
            let (values, own) = (cell.figures("max_gap_ms"), tables::marks(cell));
            let Some(gap) = Spread::of(&values) else { continue };
            let name = self.name(&cell.system, &own);
            let label = format!("{name}: median {} ms, n = {}", number(gap.median), values.len());
            strips.push(Strip { label, colour: self.style(&cell.system).0, values });
            rows.push(Row { cells: vec![name, tables::spread(gap)], files: results(cell) });
            marks += &own;
        }
        let (writers, timeout) = (number(row.planned("conns")), number(row.planned("timeout_ms")));
        Some(Figure {
            topic: Topic::Failover,
            title: format!("Gap in writes after {signal} of the leader"),
            typical: signal == "SIGKILL" && strips.len() > 1,
            drawing: figure::strips("longest time without an acknowledged write, ms", &strips)?,
            notes: vec![
                format!(
                    "Each dot is one run. The load has {writers} connections. A request times out after {timeout} ms, and that wait can lengthen a gap."
                ),
                figure::explained(&marks),
                self.origin.clone(),
            ],
            columns: vec!["system", "gap, ms"],
            rows,
        })
    }
}

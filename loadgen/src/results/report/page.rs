//! Generates a folder's self-contained report.html, and its plots as separate SVG files.

use std::fmt::Write;

use super::axis::{Scale, escape};
use super::folder::{Cell, ResultsFolder, Summary};
use super::plot::{self, Chart, Line, LineStyle, bar_chart, colour};
use super::tables;
use crate::plan::workload;

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:1360px;margin:2em auto;padding:0 1em;color:#222}\
h1{font-size:1.6em}h2{margin-top:2em;border-bottom:1px solid #ccc}h3{margin-bottom:.2em}\
table{border-collapse:collapse;font-size:13px;display:block;overflow-x:auto}\
td,th{border:1px solid #ddd;padding:3px 8px;text-align:right}td:first-child,th:first-child{text-align:left}\
.plots{display:grid;grid-template-columns:repeat(auto-fill,minmax(480px,1fr));gap:1em}\
figure{margin:0}figcaption{font-weight:600}svg{width:100%}";

/// A caption and the SVG of its plot.
type Figure = (String, String);

fn sections(folder: &ResultsFolder) -> Vec<(&'static str, Vec<Figure>)> {
    let sections = vec![
        ("Read share", read_ratio_charts(folder)),
        ("Latency against load", latency_load_charts(folder)),
        ("Clients", client_sweep_charts(folder)),
        ("CPU of the servers for each operation", cpu_cost_charts(folder)),
        ("Percentile spectra", percentile_charts(folder)),
        ("Over time", time_series_charts(folder)),
    ];
    sections.into_iter().filter(|(_, figures)| !figures.is_empty()).collect()
}

/// File names and contents of the plots.
pub fn plots(folder: &ResultsFolder) -> Vec<(String, String)> {
    let slug = |text: &str| {
        let to_slug_char = |ch: char| if ch.is_ascii_alphanumeric() { ch.to_ascii_lowercase() } else { '-' };
        let words = text.chars().map(to_slug_char).collect::<String>();
        words.split('-').filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-")
    };
    let file = |heading: &str, (caption, svg): &Figure| {
        (
            format!("{}-{}.svg", slug(heading), slug(caption)),
            plot::standalone_svg(svg, &format!("{heading}: {caption}")),
        )
    };
    let sections = sections(folder);
    sections.iter().flat_map(|(heading, figures)| figures.iter().map(|figure| file(heading, figure))).collect()
}

pub fn html(folder: &ResultsFolder) -> String {
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>{title}</title>\
         <style>{STYLE}{PLOTS}</style></head><body>\n<h1>{title}</h1>\n",
        title = escape(&folder.series.title),
        PLOTS = plot::STYLE,
    );
    for (heading, figures) in sections(folder) {
        let _ = write!(page, "<h2>{heading}</h2>\n<div class=\"plots\">\n{}</div>\n", figures_html(&figures));
    }
    page.push_str("<h2>Tables</h2>\n");
    page.push_str(&markdown_to_html(&tables::readme(folder)));
    page.push_str("</body></html>\n");
    page
}

/// The published results for three servers, as (read percentage, operations per second).
fn published_points(name: &str) -> &'static [(f64, f64)] {
    match name {
        "zk10-ratio" => &[(0.0, 21_000.0), (100.0, 87_000.0)],
        "zkdoc-ratio" => &[(0.0, 23_000.0), (50.0, 41_000.0), (75.0, 60_000.0), (100.0, 88_000.0)],
        _ => &[],
    }
}

fn figures_html(figures: &[Figure]) -> String {
    figures.iter().fold(String::new(), |mut text, (caption, svg)| {
        let _ = writeln!(text, "<figure><figcaption>{}</figcaption>{svg}</figure>", escape(caption));
        text
    })
}

fn system_colour(folder: &ResultsFolder, system: &str) -> &'static str {
    colour(folder.series.systems.iter().position(|name| name == system).unwrap_or(0))
}

fn chart(x: (&'static str, Scale), y: (&'static str, Scale)) -> Chart {
    Chart { x, y, lines: Vec::new(), events: Vec::new(), ticks: Vec::new() }
}

fn median(cell: &Cell, field: &str) -> Option<f64> {
    Summary::from_values(&cell.metric_values(field)).map(|summary| summary.median)
}

/// Groups the workloads that differ only in `parameter` into families. Returns each family's name and members.
fn families(
    folder: &ResultsFolder,
    parameter: impl Fn(&super::folder::Workload) -> Option<f64>,
) -> Vec<(&str, Vec<(&str, f64)>)> {
    let mut families: Vec<(&str, Vec<(&str, f64)>)> = Vec::new();
    for workload in &folder.series.workloads {
        let Some(value) = parameter(workload) else { continue };
        match families.iter_mut().find(|(name, _)| *name == workload.of) {
            Some((_, members)) => members.push((&workload.name, value)),
            None => families.push((&workload.of, vec![(&workload.name, value)])),
        }
    }
    families.retain(|(_, members)| members.len() > 1);
    families
}

fn curves(folder: &ResultsFolder, members: &[(&str, f64)], field: &str) -> Vec<Line> {
    let line = |system: &String| {
        let mut points: Vec<(f64, f64)> =
            members.iter().filter_map(|(name, x)| Some((*x, median(folder.cell(name, system)?, field)?))).collect();
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        Line { name: system.clone(), colour: system_colour(folder, system), points, line_style: LineStyle::Solid }
    };
    folder.series.systems.iter().map(line).filter(|line| !line.points.is_empty()).collect()
}

fn read_ratio_charts(folder: &ResultsFolder) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (family, members) in families(folder, |workload| workload.reads) {
        let mut chart = chart(("reads, %", Scale::Linear), ("ops/s", Scale::Log));
        chart.lines = curves(folder, &members, "ops_per_s");
        let points = published_points(family).to_vec();
        if !points.is_empty() && !chart.lines.is_empty() {
            let name =
                format!("published: {}", workload::find_published(family).map_or("", |published| published.source));
            chart.lines.push(Line { name, colour: "#000", points, line_style: LineStyle::Points });
        }
        figures.extend(chart.svg().map(|svg| (family.to_string(), svg)));
    }
    figures
}

fn client_sweep_charts(folder: &ResultsFolder) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (family, members) in families(folder, |workload| workload.clients) {
        for (field, label, scale) in [
            ("ops_per_s", "ops/s", Scale::Log),
            ("p99_us", "p99, us", Scale::Log),
            ("last_ms", "last told, ms", Scale::Log),
        ] {
            let mut chart = chart(("clients", Scale::Log), (label, scale));
            chart.lines = curves(folder, &members, field);
            figures.extend(chart.svg().map(|svg| (format!("{family}: {label}"), svg)));
        }
    }
    figures
}

/// Plots p99 latency against throughput, with one point per workload and system. Open-loop points are joined into a curve.
fn latency_load_charts(folder: &ResultsFolder) -> Vec<Figure> {
    let mut load_chart = chart(("ops/s", Scale::Log), ("p99, us", Scale::Log));
    for system in &folder.series.systems {
        let cells = folder.cells.iter().filter(|cell| &cell.system == system);
        let (mut open_loop, mut closed_loop) = (Vec::new(), Vec::new());
        for cell in cells {
            let steps = cell.rounds().next().and_then(|run| run.result["steps"].as_array());
            for step in steps.into_iter().flatten() {
                if let (Some(rate), Some(p99)) = (step["rate"].as_f64(), step["result"]["p99_us"].as_f64()) {
                    open_loop.push((rate, p99)); // A step of a `--ladder` run.
                }
            }
            let (Some(ops), Some(p99)) = (median(cell, "ops_per_s"), median(cell, "p99_us")) else {
                continue;
            };
            let is_open = cell.rounds().any(|run| run.metric("plan/rate").is_some_and(|rate| rate > 0.0));
            if is_open { open_loop.push((ops, p99)) } else { closed_loop.push((ops, p99)) }
        }
        open_loop.sort_by(|a, b| a.0.total_cmp(&b.0));
        let colour = system_colour(folder, system);
        if open_loop.len() > 1 {
            let name = format!("{system}, open loop");
            load_chart.lines.push(Line { name, colour, points: open_loop.split_off(0), line_style: LineStyle::Solid });
        }
        closed_loop.append(&mut open_loop);
        if !closed_loop.is_empty() {
            load_chart.lines.push(Line {
                name: system.clone(),
                colour,
                points: closed_loop,
                line_style: LineStyle::Points,
            });
        }
    }
    load_chart.svg().map(|svg| ("each row's p99 at its rate".to_string(), svg)).into_iter().collect()
}

fn cpu_cost_charts(folder: &ResultsFolder) -> Vec<Figure> {
    let mut figures = Vec::new();
    for workload in &folder.series.workloads {
        let row = |system: &String| {
            let cost = median(folder.cell(&workload.name, system)?, "server_cpu_us_per_op")?;
            Some((system.clone(), cost, system_colour(folder, system)))
        };
        let rows: Vec<_> = folder.series.systems.iter().filter_map(row).collect();
        if rows.len() > 1 {
            figures.push((workload.name.clone(), bar_chart(&rows, "us")));
        }
    }
    figures
}

fn percentile_charts(folder: &ResultsFolder) -> Vec<Figure> {
    let mut figures = Vec::new();
    for workload in &folder.series.workloads {
        for op_name in ["read", "write", "job"] {
            let mut chart = chart(("percentile", Scale::Log), ("ms", Scale::Log));
            chart.ticks = plot::percentile_ticks();
            for system in &folder.series.systems {
                let run = folder.cell(&workload.name, system).and_then(|cell| cell.rounds().next());
                let points = run.map(|run| folder.spectrum(run, op_name)).unwrap_or_default();
                if !points.is_empty() {
                    let colour = system_colour(folder, system);
                    chart.lines.push(Line { name: system.clone(), colour, points, line_style: LineStyle::Solid });
                }
            }
            figures.extend(chart.svg().map(|svg| (format!("{}, {op_name}, first round", workload.name), svg)));
        }
    }
    figures
}

fn time_series_charts(folder: &ResultsFolder) -> Vec<Figure> {
    let mut figures = Vec::new();
    for workload in &folder.series.workloads {
        let mut chart = chart(("s", Scale::Linear), ("ops/s", Scale::Linear));
        let mut events: Vec<(f64, &str, &str)> = Vec::new();
        for system in &folder.series.systems {
            let Some(run) = folder.cell(&workload.name, system).and_then(|cell| cell.rounds().next()) else {
                continue;
            };
            let to_point = |value: &serde_json::Value| Some((value["second"].as_f64()? + 0.5, value["ops"].as_f64()?));
            let points: Vec<(f64, f64)> =
                run.result["series"].as_array().into_iter().flatten().filter_map(to_point).collect();
            if points.len() > 2 {
                let colour = system_colour(folder, system);
                chart.lines.push(Line { name: system.clone(), colour, points, line_style: LineStyle::Solid });
            }
            if let Some(time) = run.metric("fault/at_s") {
                let fault = run.result["fault"]["what"].as_str().unwrap_or("fault");
                events.push((time, fault, system));
            }
        }
        // Draw a single marker if all systems had the same fault at the same time.
        let all_same = events.iter().all(|(time, fault, _)| *fault == events[0].1 && (time - events[0].0).abs() < 0.2);
        let to_label = |(time, fault, system): &(f64, &str, &str)| (*time, format!("{fault} ({system})"));
        chart.events = match all_same {
            true => events.first().map(|(time, fault, _)| (*time, (*fault).to_string())).into_iter().collect(),
            false => events.iter().map(to_label).collect(),
        };
        // Skip steady closed-loop workloads, for which the tables suffice.
        if !chart.events.is_empty() || workload.name.contains("open") {
            figures.extend(chart.svg().map(|svg| (format!("{}, first round", workload.name), svg)));
        }
    }
    figures
}

/// Converts the subset of Markdown that the tables use to HTML.
fn markdown_to_html(text: &str) -> String {
    let mut html = String::new();
    let mut in_table = false;
    for line in text.lines() {
        let is_row = line.starts_with('|');
        if in_table && !is_row {
            html.push_str("</table>\n");
            in_table = false;
        }
        if is_row {
            if line.chars().all(|ch| matches!(ch, '|' | '-' | ':')) {
                continue;
            }
            let tag = if in_table { "td" } else { "th" };
            if !in_table {
                html.push_str("<table>\n");
                in_table = true;
            }
            html.push_str("<tr>");
            for cell in line.trim_matches('|').split('|') {
                let _ = write!(html, "<{tag}>{}</{tag}>", inline_to_html(cell.trim()));
            }
            html.push_str("</tr>\n");
        } else if let Some(rest) = line.strip_prefix("### ") {
            let _ = writeln!(html, "<h3>{}</h3>", inline_to_html(rest));
        } else if let Some(rest) = line.strip_prefix("## ") {
            let _ = writeln!(html, "<h2>{}</h2>", inline_to_html(rest));
        } else if !line.is_empty() && !line.starts_with("# ") {
            let _ = writeln!(html, "<p>{}</p>", inline_to_html(line));
        }
    }
    if in_table {
        html.push_str("</table>\n");
    }
    html
}

pub fn inline_to_html(text: &str) -> String {
    let escaped = escape(text);
    let wrap_pairs = |text: &str, delimiter: &str, tag: &str| {
        let mut parts = text.split(delimiter);
        let mut out = parts.next().unwrap_or_default().to_string();
        for (index, part) in parts.enumerate() {
            let _ = write!(out, "<{}{tag}>{part}", if index % 2 == 0 { "" } else { "/" });
        }
        out
    };
    wrap_pairs(&wrap_pairs(&escaped, "**", "b"), "`", "code")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn plots_are_files_with_plain_names() {
        let dir = tempfile::tempdir().expect("scratch");
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("below")).expect("a folder");
            fs::write(path, text).expect("written");
        };
        write("env.json", "{}");
        write("versions.json", "{}");
        write(
            "series.json",
            r#"{"title":"T","command":"c","systems":["a","b"],"workloads":[{"name":"failover-kill","what":"x"}]}"#,
        );
        let seconds = r#"[{"second":0,"ops":5},{"second":1,"ops":0},{"second":2,"ops":5}]"#;
        for (system, time) in [("a", 1.0), ("b", 1.001)] {
            let fault = format!(r#"{{"at_s":{time},"what":"kill"}}"#);
            let result = format!(r#"{{"ops_per_s":9,"p99_us":7,"series":{seconds},"fault":{fault}}}"#);
            write(&format!("runs/failover-kill/{system}/1/result.json"), &result);
        }
        let folder = ResultsFolder::read(dir.path()).expect("whole");
        let plots = plots(&folder);
        let names: Vec<&str> = plots.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(
            names,
            ["latency-against-load-each-row-s-p99-at-its-rate.svg", "over-time-failover-kill-first-round.svg"]
        );
        assert_eq!(plots[1].1.matches("class=\"event\">kill</text>").count(), 1, "{}", plots[1].1);
    }

    #[test]
    fn markdown_converts_to_html() {
        let html = markdown_to_html("# T\n\n## A\n| x | y |\n|---|---:|\n| **a** | `b` |\n\nend <");
        assert_eq!(
            html,
            "<h2>A</h2>\n<table>\n<tr><th>x</th><th>y</th></tr>\n<tr><td><b>a</b></td><td><code>b</code></td></tr>\n\
             </table>\n<p>end &lt;</p>\n"
        );
    }
}

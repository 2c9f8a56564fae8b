//! A chart of the site. The SVG includes the title and the source of the data, so the chart can be
//! embedded anywhere.

use std::fmt::Write;

use serde_json::Value;

use crate::results::report::axis::{Axis, MARGIN, Scale, escape};
use crate::results::report::plot::{Chart, Drawing, Line, LineStyle};
use crate::results::report::tables;

/// The width of a chart in CSS pixels. It roughly matches a phone screen, so that phones do not
/// scale the text down. Wider screens show several charts side by side.
const WIDTH: f64 = 380.0;
const HEIGHT: f64 = 260.0;
/// The maximum line lengths of the title and the notes. Lines of these lengths fit even in DejaVu
/// Sans, the wide default font on Linux.
const TITLE_LINE_CHARS: usize = 40;
const NOTE_LINE_CHARS: usize = 56;

/// The CSS for both inline and standalone charts.
pub const STYLE: &str = ".chart{--card:#f6f7f7;--ink:#1b2324;--soft:#5a6769;\
    --rule:#dde2e2}@media(prefers-color-scheme:dark){.chart{\
    --card:#1c2324;--ink:#e4eaea;--soft:#9dabad;--rule:#364142}}.chart \
    .card{fill:var(--card)}.chart .grid{stroke:var(--rule)}.chart text{font:12px \
    Arial,Helvetica,sans-serif;fill:var(--ink)}.chart .title{font-size:14px;font-weight:700}.chart \
    .note{font-size:11px;fill:var(--soft)}";

/// These colours are readable on both light and dark backgrounds.
const COLOURS: [&str; 9] = [
    "#b660cd", "#17a2b8", "#d9730d", "#2f81f7", "#6a9f1f", "#e5487a", "#7d8590", "#b08800",
    "#a0604a",
];
const QUORATE_COLOURS: [&str; 4] = ["#2f81f7", "#2da44e", "#7d8590", "#17a2b8"];
const PEER_COLOURS: [(&str, &str); 3] =
    [("zookeeper", "#b660cd"), ("etcd", "#d9730d"), ("consul", "#e5487a")];
const OTHER_COLOURS: [&str; 5] = ["#7d8590", "#b08800", "#17a2b8", "#c4704f", "#6a9f1f"];

/// The one-letter warning flags and their meanings. They come from `tables::cell_flags`.
const FLAGS: [(char, &str); 6] = [
    ('c', "the client was the bottleneck"),
    ('!', "the client was late or had no CPU to spare"),
    ('p', "a run is incomplete"),
    ('b', "the system fell behind the requested rate"),
    ('d', "the machine disturbed a window"),
    ('x', "a history failed its check"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    Load,
    Latency,
    Connections,
    State,
    Failover,
}

impl Topic {
    pub const ALL: [Topic; 5] =
        [Topic::Load, Topic::Latency, Topic::Connections, Topic::State, Topic::Failover];

    /// The file name of the topic's page, without the extension.
    pub fn slug(self) -> &'static str {
        match self {
            Topic::Load => "load",
            Topic::Latency => "latency",
            Topic::Connections => "connections",
            Topic::State => "state",
            Topic::Failover => "failover",
        }
    }
}

pub struct Figure {
    pub topic: Topic,
    pub title: String,
    /// Whether the overview page prefers this chart to others of its topic. That depends on the
    /// workload, never on the results.
    pub is_representative: bool,
    pub drawing: Drawing,
    /// The paragraphs of text below the drawing.
    pub notes: Vec<String>,
    /// The column headings of the table below the chart.
    pub columns: Vec<&'static str>,
    pub rows: Vec<Row>,
}

/// A row of the table below a chart.
pub struct Row {
    pub cells: Vec<String>,
    /// The raw files behind this row, as (label, path within the results folder).
    pub files: Vec<(String, String)>,
}

impl Figure {
    /// Renders the chart for embedding in a page that includes `STYLE`.
    pub fn svg(&self) -> String {
        inline_svg(&self.title, &self.drawing, &self.notes)
    }

    /// Renders the chart as a standalone SVG file.
    pub fn standalone_svg(&self) -> String {
        standalone_svg(&self.title, &self.drawing, &self.notes)
    }
}

/// Renders a drawing with its title and notes, as a file of its own.
pub fn standalone_svg(title: &str, drawing: &Drawing, notes: &[String]) -> String {
    let attributes = " xmlns=\"http://www.w3.org/2000/svg\" width=\"400\"";
    render(title, drawing, notes, attributes, &format!("<style>{STYLE}</style>\n"))
}

/// Renders a drawing with its title and notes, for a page that includes `STYLE`.
pub fn inline_svg(title: &str, drawing: &Drawing, notes: &[String]) -> String {
    render(title, drawing, notes, "", "")
}

fn render(
    title: &str,
    drawing: &Drawing,
    notes: &[String],
    attributes: &str,
    style: &str,
) -> String {
    let mut body = String::new();
    let mut top = 6.0;
    draw_paragraph(title, "title", (TITLE_LINE_CHARS, 18.0), &mut top, &mut body);
    top += 8.0;
    let _ = writeln!(body, "<g transform=\"translate(0 {top})\">\n{}</g>", drawing.body);
    top += drawing.height;
    for note in notes.iter().filter(|note| !note.is_empty()) {
        draw_paragraph(note, "note", (NOTE_LINE_CHARS, 14.0), &mut top, &mut body);
    }

    let height = top + 12.0;
    let title = escape(title);
    format!(
        "<svg{attributes} class=\"chart\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" \
         aria-label=\"{title}\">\n\
         {style}<rect class=\"card\" width=\"{WIDTH}\" height=\"{height}\" rx=\"8\"/>\n\
         {body}</svg>\n"
    )
}

/// Draws word-wrapped text, because SVG does not wrap lines itself. Advances `top` past the text.
fn draw_paragraph(
    text: &str,
    class: &str,
    (line_chars, line_height): (usize, f64),
    top: &mut f64,
    svg: &mut String,
) {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < line_chars => {
                *line += &format!(" {word}")
            }
            _ => lines.push(word.into()),
        }
    }

    for line in lines {
        *top += line_height;
        let _ = writeln!(
            svg,
            "<text class=\"{class}\" x=\"{MARGIN}\" y=\"{top}\">{}</text>",
            escape(&line)
        );
    }
}

/// Describes the folder, commit and machine that a chart's data comes from. Missing details appear
/// as "not recorded".
pub fn provenance(folder: &str, commit: Option<&str>, env: &Value) -> String {
    let commit = commit.unwrap_or("not recorded");
    let machine =
        if env["cpu"].is_object() { tables::describe_hardware(env) } else { "not recorded".into() };
    format!("Data: {folder}, commit {commit}. Machine: {machine}.")
}

/// Returns `name`, followed by the warning flags in brackets if there are any.
pub fn with_flags(name: &str, flags: &str) -> String {
    let known_flags: String =
        FLAGS.iter().map(|(flag, _)| *flag).filter(|flag| flags.contains(*flag)).collect();
    if known_flags.is_empty() { name.into() } else { format!("{name} [{known_flags}]") }
}

/// Returns the legend for the given warning flags.
pub fn flag_legend(flags: &str) -> String {
    let used_flags = FLAGS.iter().filter(|(flag, _)| flags.contains(*flag));
    used_flags.map(|(flag, meaning)| format!("[{flag}]: {meaning}. ")).collect()
}

/// Returns the colour and style of a system's line. ZooKeeper, etcd and Consul each have the same
/// colour in all charts. Only quorate's lines are solid.
pub fn style(systems: &[String], system: &str) -> (&'static str, LineStyle) {
    if let Some((_, colour)) = PEER_COLOURS.iter().find(|(peer, _)| *peer == system) {
        return (*colour, LineStyle::Dashed);
    }

    let is_quorate = |name: &str| name.starts_with("quorate");
    let is_same_group = |name: &&String| {
        is_quorate(name) == is_quorate(system) && PEER_COLOURS.iter().all(|(peer, _)| peer != name)
    };
    let index = systems.iter().filter(is_same_group).position(|name| name == system).unwrap_or(0);

    if is_quorate(system) {
        (QUORATE_COLOURS[index % QUORATE_COLOURS.len()], LineStyle::Solid)
    } else {
        (OTHER_COLOURS[index % OTHER_COLOURS.len()], LineStyle::Dashed)
    }
}

/// Returns a colour and a style that depend only on the system's position in the list.
pub fn style_by_position(systems: &[String], system: &str) -> (&'static str, LineStyle) {
    let index = systems.iter().position(|name| name == system).unwrap_or(0);
    let line_style = if index < COLOURS.len() { LineStyle::Solid } else { LineStyle::Dashed };
    (COLOURS[index % COLOURS.len()], line_style)
}

/// Draws lines over a logarithmic x axis.
pub fn draw_curves(
    x_label: &'static str,
    ticks: Vec<(f64, String)>,
    y_axis: (&'static str, Scale),
    lines: Vec<Line>,
) -> Option<Drawing> {
    Chart { x_axis: (x_label, Scale::Log), y_axis, lines, ticks }.draw(WIDTH, HEIGHT)
}

/// A labelled row of dots.
pub struct DotRow {
    pub label: String,
    pub colour: &'static str,
    pub values: Vec<f64>,
}

/// Draws one dot for each value of each row. All rows share the x axis.
pub fn dot_plot((axis_label, scale): (&str, Scale), rows: &[DotRow]) -> Option<Drawing> {
    const ROW_HEIGHT: f64 = 58.0;
    const BAND_HEIGHT: f64 = 30.0;
    let values = rows.iter().flat_map(|row| row.values.iter().copied());
    let x_axis = Axis::fit(scale, values, 2.0 * MARGIN, WIDTH - 2.0 * MARGIN)?;

    let mut body = String::new();
    let bottom = rows.len() as f64 * ROW_HEIGHT;
    for (index, row) in rows.iter().enumerate() {
        let top = (index + 1) as f64 * ROW_HEIGHT - BAND_HEIGHT;
        let _ = writeln!(
            body,
            "<text x=\"{MARGIN}\" y=\"{}\">{}</text>",
            top - 7.0,
            escape(&row.label)
        );

        x_axis.draw_band((top, top + BAND_HEIGHT), &mut body);
        for (run, value) in row.values.iter().enumerate() {
            // Draw each run's dot slightly below that of the previous run, so that equal values do
            // not overlap.
            let y = top + 4.0 + (run as f64 + 0.5) / row.values.len() as f64 * (BAND_HEIGHT - 8.0);
            let cx = x_axis.position(*value);
            let colour = row.colour;
            let _ = writeln!(
                body,
                "<circle cx=\"{cx:.1}\" cy=\"{y:.1}\" r=\"4\" fill=\"{colour}\" opacity=\".8\"/>"
            );
        }
    }

    x_axis.draw_horizontal(axis_label, &[], (bottom, bottom), &mut body);
    Some(Drawing { body, height: bottom + 42.0 })
}

//! A chart of the site. Its frame contains the title and the origin of the data, so the chart can be shown anywhere.

use std::fmt::Write;

use serde_json::Value;

use crate::results::report::axis::{Axis, MARGIN, Scale, escape};
use crate::results::report::plot::{Chart, Drawing, Line, Look};
use crate::results::report::tables;

/// About the width of a phone, so that texts keep their size there. Wider screens show several charts in a row.
const WIDTH: f64 = 380.0;
const HEIGHT: f64 = 260.0;
/// Letters in a line of the title and of the notes. They also fit in DejaVu Sans, the wide default font of Linux.
const TITLE_LETTERS: usize = 40;
const NOTE_LETTERS: usize = 56;

/// The style of a chart, in a page or alone.
pub const STYLE: &str = ".chart{--card:#f6f7f7;--ink:#1b2324;--soft:#5a6769;--rule:#dde2e2}\
@media(prefers-color-scheme:dark){.chart{--card:#1c2324;--ink:#e4eaea;--soft:#9dabad;--rule:#364142}}\
.chart .card{fill:var(--card)}.chart .grid{stroke:var(--rule)}.chart text{font:12px Arial,Helvetica,sans-serif;fill:var(--ink)}\
.chart .title{font-size:14px;font-weight:700}.chart .note{font-size:11px;fill:var(--soft)}";

/// These colours are readable on light and on dark ground.
const OURS: [&str; 4] = ["#2f81f7", "#2da44e", "#7d8590", "#17a2b8"];
const PEERS: [(&str, &str); 3] = [("zookeeper", "#b660cd"), ("etcd", "#d9730d"), ("consul", "#e5487a")];
const OTHERS: [&str; 4] = ["#7d8590", "#b08800", "#17a2b8", "#c4704f"];

/// The marks of `tables::marks`, and those that only the measurements of a state have.
const MARKS: [(char, &str); 7] = [
    ('c', "the client was the bottleneck"),
    ('!', "the client was late or had no CPU to spare"),
    ('p', "a run is incomplete"),
    ('b', "the system fell behind the requested rate"),
    ('x', "a history failed its check"),
    ('e', "some writes failed"),
    ('n', "other processes took CPU time"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    Latency,
    Connections,
    State,
    Failover,
}

impl Topic {
    pub const ALL: [Topic; 4] = [Topic::Latency, Topic::Connections, Topic::State, Topic::Failover];

    /// The name of its page, without the extension.
    pub fn slug(self) -> &'static str {
        match self {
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
    /// Whether it may represent its topic. This depends on the load, never on the outcome.
    pub typical: bool,
    pub drawing: Drawing,
    /// Paragraphs below the drawing.
    pub notes: Vec<String>,
    /// The headings of the rows' `cells`.
    pub columns: Vec<&'static str>,
    pub rows: Vec<Row>,
}

/// A row of the table below a chart.
pub struct Row {
    pub cells: Vec<String>,
    /// The raw files of these figures: a label, and the path within the results folder.
    pub files: Vec<(String, String)>,
}

impl Figure {
    /// The chart as a part of a page that includes `STYLE`.
    pub fn svg(&self) -> String {
        self.framed("", "")
    }

    /// The chart as a file.
    pub fn alone(&self) -> String {
        self.framed(
            " xmlns=\"http://www.w3.org/2000/svg\" width=\"400\"",
            &format!("<style>{STYLE}</style>\n"),
        )
    }

    fn framed(&self, attributes: &str, style: &str) -> String {
        let (mut body, mut top) = (String::new(), 6.0);
        paragraph(&self.title, "title", (TITLE_LETTERS, 18.0), &mut top, &mut body);
        top += 8.0;
        let _ = writeln!(body, "<g transform=\"translate(0 {top})\">\n{}</g>", self.drawing.body);
        top += self.drawing.height;
        for note in self.notes.iter().filter(|note| !note.is_empty()) {
            paragraph(note, "note", (NOTE_LETTERS, 14.0), &mut top, &mut body);
        }
        let (height, title) = (top + 12.0, escape(&self.title));
        format!(
            "<svg{attributes} class=\"chart\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{title}\">\n\
             {style}<rect class=\"card\" width=\"{WIDTH}\" height=\"{height}\" rx=\"8\"/>\n{body}</svg>\n"
        )
    }
}

/// SVG does not break lines, so this does. It moves `top` below the text.
fn paragraph(text: &str, class: &str, (letters, step): (usize, f64), top: &mut f64, svg: &mut String) {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < letters => {
                *line += &format!(" {word}")
            }
            _ => lines.push(word.into()),
        }
    }
    for line in lines {
        *top += step;
        let _ = writeln!(svg, "<text class=\"{class}\" x=\"{MARGIN}\" y=\"{top}\">{}</text>", escape(&line));
    }
}

/// Names the folder, commit and machine of a chart's data. It says so if the raw files do not record one.
pub fn origin(folder: &str, commits: &[&str], env: &Value) -> String {
    let commit = match commits {
        [] => "commit not recorded".into(),
        [one] => format!("commit {one}"),
        several => format!("commits {}", several.join(", ")),
    };
    let machine = if env["cpu"].is_object() { tables::hardware(env) } else { "not recorded".into() };
    format!("Data: {folder}, {commit}. Machine: {machine}.")
}

/// Appends marks to a name.
pub fn marked(name: &str, marks: &str) -> String {
    let known: String = MARKS.iter().map(|(mark, _)| *mark).filter(|mark| marks.contains(*mark)).collect();
    if known.is_empty() { name.into() } else { format!("{name} [{known}]") }
}

/// Explains the marks that occur in a chart.
pub fn explained(marks: &str) -> String {
    let used = MARKS.iter().filter(|(mark, _)| marks.contains(*mark));
    used.map(|(mark, meaning)| format!("[{mark}]: {meaning}. ")).collect()
}

/// The colour and look of a system's line. A peer has the same colour in all charts. Only quorate's lines are solid.
pub fn style(systems: &[String], system: &str) -> (&'static str, Look) {
    if let Some((_, colour)) = PEERS.iter().find(|(peer, _)| *peer == system) {
        return (*colour, Look::Dashed);
    }
    let is_ours = |name: &str| name.starts_with("quorate");
    let is_alike =
        |name: &&String| is_ours(name) == is_ours(system) && PEERS.iter().all(|(peer, _)| peer != name);
    let nth = systems.iter().filter(is_alike).position(|name| name == system).unwrap_or(0);
    if is_ours(system) {
        (OURS[nth % OURS.len()], Look::Solid)
    } else {
        (OTHERS[nth % OTHERS.len()], Look::Dashed)
    }
}

/// Draws lines over a logarithmic x axis.
pub fn curves(
    x: &'static str,
    ticks: Vec<(f64, String)>,
    y: (&'static str, Scale),
    lines: Vec<Line>,
) -> Option<Drawing> {
    Chart { x: (x, Scale::Log), y, lines, events: Vec::new(), ticks }.draw(WIDTH, HEIGHT)
}

/// A labelled row of dots.
pub struct Strip {
    pub label: String,
    pub colour: &'static str,
    pub values: Vec<f64>,
}

/// Draws one dot for each value, over a common logarithmic axis.
pub fn strips(name: &str, strips: &[Strip]) -> Option<Drawing> {
    const ROW: f64 = 58.0;
    const BAND: f64 = 30.0;
    let values = strips.iter().flat_map(|strip| strip.values.iter().copied());
    let x = Axis::of(Scale::Log, values, 2.0 * MARGIN, WIDTH - 2.0 * MARGIN)?;
    let (mut body, bottom) = (String::new(), strips.len() as f64 * ROW);
    for (nth, strip) in strips.iter().enumerate() {
        let top = (nth + 1) as f64 * ROW - BAND;
        let _ = writeln!(body, "<text x=\"{MARGIN}\" y=\"{}\">{}</text>", top - 7.0, escape(&strip.label));
        x.draw_band((top, top + BAND), &mut body);
        for (run, value) in strip.values.iter().enumerate() {
            // The dots descend in the order of the runs, which keeps equal values apart.
            let y = top + 4.0 + (run as f64 + 0.5) / strip.values.len() as f64 * (BAND - 8.0);
            let (at, colour) = (x.at(*value), strip.colour);
            let _ = writeln!(
                body,
                "<circle cx=\"{at:.1}\" cy=\"{y:.1}\" r=\"4\" fill=\"{colour}\" opacity=\".8\"/>"
            );
        }
    }
    x.draw_across(name, &[], (bottom, bottom), &mut body);
    Some(Drawing { body, height: bottom + 42.0 })
}

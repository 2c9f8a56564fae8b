//! Plots as SVG text: lines over linear or logarithmic axes, bars, each with its legend. No script, no font, nothing
//! fetched.

use std::fmt::Write;

use super::axis::{Axis, LETTER, MARGIN, Scale, escape};
use super::tables::number;

const WIDTH: f64 = 640.0;
const HEIGHT: f64 = 320.0;
const LEFT: f64 = 50.0;
const RIGHT: f64 = 30.0;
const TOP: f64 = 28.0;
const BOTTOM: f64 = 44.0;
const LEGEND_ROW: f64 = 17.0;
/// The style of a plot, in a page or alone.
pub const STYLE: &str = "svg{background:#fafafa}svg text{font:12px sans-serif;fill:#333}.grid{stroke:#e2e2e2}\
line.event{stroke:#b00;stroke-dasharray:4 3}svg text.event{fill:#b00}svg text.title{font-weight:600}";
const COLOURS: [&str; 8] =
    ["#1b6ca8", "#c8553d", "#3a7d44", "#8e5ea2", "#b8860b", "#4d4d4d", "#d16ba5", "#17a2a2"];

pub fn colour(nth: usize) -> &'static str {
    COLOURS[nth % COLOURS.len()]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Look {
    Solid,
    Dashed,
    /// A thin line without an entry in the legend.
    Faint,
    /// Single points without a line between them.
    Marks,
}

#[derive(Clone, Debug)]
pub struct Line {
    pub name: String,
    pub colour: &'static str,
    pub points: Vec<(f64, f64)>,
    pub look: Look,
}

#[derive(Clone, Debug)]
pub struct Chart {
    pub x: (&'static str, Scale),
    pub y: (&'static str, Scale),
    pub lines: Vec<Line>,
    /// Vertical marks with a word.
    pub events: Vec<(f64, String)>,
    /// Labels of the x axis, instead of numbers.
    pub ticks: Vec<(f64, String)>,
}

/// SVG elements, and the height that they take.
pub struct Drawing {
    pub body: String,
    pub height: f64,
}

impl Chart {
    /// `None`: there is nothing to draw.
    pub fn svg(&self) -> Option<String> {
        let Drawing { body, height } = self.draw(WIDTH, HEIGHT)?;
        let label = escape(&format!("{} against {}", self.y.0, self.x.0));
        Some(format!(
            "<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{label}\">\n{body}</svg>\n"
        ))
    }

    /// The legend adds to the given height.
    pub fn draw(&self, width: f64, height: f64) -> Option<Drawing> {
        let all = || self.lines.iter().flat_map(|line| &line.points);
        let x = Axis::of(self.x.1, all().map(|point| point.0), LEFT, width - RIGHT)?;
        let y = Axis::of(self.y.1, all().map(|point| point.1), height - BOTTOM, TOP)?;
        let mut body = String::new();
        x.draw_across(self.x.0, &self.ticks, (y.to, y.from), &mut body);
        y.draw_upwards(self.y.0, (x.from, x.to), &mut body);
        for (nth, (at, word)) in self.events.iter().enumerate() {
            let at = x.at(*at);
            let _ = writeln!(
                body,
                "<line x1=\"{at:.1}\" x2=\"{at:.1}\" y1=\"{TOP}\" y2=\"{:.1}\" class=\"event\"/>\
                 <text x=\"{:.1}\" y=\"{:.1}\" class=\"event\">{}</text>",
                y.from,
                at + 4.0,
                TOP + 12.0 + nth as f64 * 14.0,
                escape(word)
            );
        }
        for line in &self.lines {
            let points: Vec<_> = line.points.iter().map(|point| (x.at(point.0), y.at(point.1))).collect();
            line.stroke(&points, &mut body);
            if line.look == Look::Marks || (line.look != Look::Faint && points.len() < 24) {
                points.iter().for_each(|point| line.dot(*point, &mut body));
            }
        }
        let height = self.legend(width, height, &mut body);
        Some(Drawing { body, height })
    }

    /// Draws the legend below `top`, and returns where it ends.
    fn legend(&self, width: f64, mut top: f64, svg: &mut String) -> f64 {
        let mut left = MARGIN;
        for line in self.lines.iter().filter(|line| line.look != Look::Faint) {
            let length = 36.0 + line.name.chars().count() as f64 * LETTER;
            if left > MARGIN && left + length > width {
                (left, top) = (MARGIN, top + LEGEND_ROW);
            }
            line.stroke(&[(left, top + 6.0), (left + 20.0, top + 6.0)], svg);
            if line.look == Look::Marks {
                line.dot((left + 10.0, top + 6.0), svg);
            }
            let _ = writeln!(
                svg,
                "<text x=\"{:.1}\" y=\"{:.1}\">{}</text>",
                left + 25.0,
                top + 10.0,
                escape(&line.name)
            );
            left += length;
        }
        top + LEGEND_ROW
    }
}

impl Line {
    fn stroke(&self, points: &[(f64, f64)], svg: &mut String) {
        let style = match self.look {
            Look::Marks => return,
            Look::Solid => "stroke-width=\"2\"",
            Look::Dashed => "stroke-width=\"2\" stroke-dasharray=\"8 3\"",
            Look::Faint => "stroke-width=\"1.2\" opacity=\".45\"",
        };
        let list: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        let (colour, list) = (self.colour, list.join(" "));
        let _ = writeln!(svg, "<polyline fill=\"none\" stroke=\"{colour}\" {style} points=\"{list}\"/>");
    }

    fn dot(&self, (x, y): (f64, f64), svg: &mut String) {
        let radius = if self.look == Look::Marks { 5 } else { 3 };
        let _ =
            writeln!(svg, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{radius}\" fill=\"{}\"/>", self.colour);
    }
}

/// The labels of a spectrum's axis, where x stands for "one in x".
pub fn percentiles() -> Vec<(f64, String)> {
    let labels = ["0", "90", "99", "99.9", "99.99", "99.999", "99.9999"];
    (0..).zip(labels).map(|(power, label)| (10f64.powi(power), label.to_string())).collect()
}

/// One bar for each name, labelled with its value.
pub fn bars(rows: &[(String, f64, &'static str)], unit: &str) -> String {
    const ROW: f64 = 22.0;
    let most = rows.iter().map(|(_, value, _)| *value).fold(0.0, f64::max);
    let height = rows.len() as f64 * ROW + 6.0;
    let mut svg = format!("<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{unit}\">\n");
    for (nth, (name, value, colour)) in rows.iter().enumerate() {
        let top = nth as f64 * ROW + 4.0;
        let width = if most > 0.0 { value / most * (WIDTH - 300.0) } else { 0.0 };
        let _ = writeln!(
            svg,
            "<text x=\"130\" y=\"{:.1}\" text-anchor=\"end\">{}</text>\
             <rect x=\"138\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"14\" fill=\"{colour}\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\">{} {}</text>",
            top + 11.0,
            escape(name),
            144.0 + width,
            top + 11.0,
            number(*value),
            escape(unit)
        );
    }
    svg.push_str("</svg>\n");
    svg
}

/// The same plot as a separate file.
pub fn alone(svg: &str, title: &str) -> String {
    let (head, body) = svg.split_once('>').unwrap_or((svg, ""));
    let open = head.replacen("<svg", "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"960\"", 1);
    format!("{open}>\n<title>{}</title>\n<style>{STYLE}</style>{body}", escape(title))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_chart_is_omitted() {
        let mut chart = Chart {
            x: ("s", Scale::Linear),
            y: ("ops", Scale::Linear),
            lines: Vec::new(),
            events: Vec::new(),
            ticks: Vec::new(),
        };
        assert!(chart.svg().is_none());
        let points = vec![(0.0, 1.0), (1.0, 2.0)];
        chart.lines.push(Line { name: "a<b".into(), colour: colour(0), points, look: Look::Solid });
        let svg = chart.svg().expect("drawn");
        assert!(svg.contains("<polyline") && svg.contains("a&lt;b"), "{svg}");
        let file = alone(&svg, "a & b");
        assert!(file.starts_with("<svg xmlns=\"http://www.w3.org/2000/svg\""), "{file}");
        assert!(file.contains("<title>a &amp; b</title>") && file.ends_with("</svg>\n"), "{file}");
    }
}

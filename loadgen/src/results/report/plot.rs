//! Renders line charts and bar charts as SVG. The output uses no scripts, web fonts or other external resources.

use std::fmt::Write;

use super::axis::{Axis, CHAR_WIDTH, MARGIN, Scale, escape};
use super::tables::format_number;

const WIDTH: f64 = 640.0;
const HEIGHT: f64 = 320.0;
const MARGIN_LEFT: f64 = 50.0;
const MARGIN_RIGHT: f64 = 30.0;
const MARGIN_TOP: f64 = 28.0;
const MARGIN_BOTTOM: f64 = 44.0;
const LEGEND_ROW: f64 = 17.0;
/// The CSS for both inline and standalone plots.
pub const STYLE: &str = "svg{background:#fafafa}svg text{font:12px sans-serif;fill:#333}.grid{stroke:#e2e2e2}\
line.event{stroke:#b00;stroke-dasharray:4 3}svg text.event{fill:#b00}svg text.title{font-weight:600}";
const COLOURS: [&str; 8] = ["#1b6ca8", "#c8553d", "#3a7d44", "#8e5ea2", "#b8860b", "#4d4d4d", "#d16ba5", "#17a2a2"];

pub fn colour(index: usize) -> &'static str {
    COLOURS[index % COLOURS.len()]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineStyle {
    Solid,
    Dashed,
    /// A thin line without an entry in the legend.
    Faint,
    /// Single points without a line between them.
    Points,
}

#[derive(Clone, Debug)]
pub struct Line {
    pub name: String,
    pub colour: &'static str,
    pub points: Vec<(f64, f64)>,
    pub line_style: LineStyle,
}

#[derive(Clone, Debug)]
pub struct Chart {
    pub x: (&'static str, Scale),
    pub y: (&'static str, Scale),
    pub lines: Vec<Line>,
    /// Vertical markers, each with its x value and label.
    pub events: Vec<(f64, String)>,
    /// Custom tick labels for the x axis. If empty, the ticks are numeric.
    pub ticks: Vec<(f64, String)>,
}

/// SVG elements, and the height that they take.
pub struct Drawing {
    pub body: String,
    pub height: f64,
}

impl Chart {
    /// Renders the chart as an SVG element, or returns `None` if it has no data.
    pub fn svg(&self) -> Option<String> {
        let Drawing { body, height } = self.draw(WIDTH, HEIGHT)?;
        let label = escape(&format!("{} against {}", self.y.0, self.x.0));
        Some(format!("<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{label}\">\n{body}</svg>\n"))
    }

    /// Draws the chart. The legend goes below it, so the drawing is taller than `height`.
    pub fn draw(&self, width: f64, height: f64) -> Option<Drawing> {
        let all_points = || self.lines.iter().flat_map(|line| &line.points);
        let x = Axis::fit(self.x.1, all_points().map(|point| point.0), MARGIN_LEFT, width - MARGIN_RIGHT)?;
        let y = Axis::fit(self.y.1, all_points().map(|point| point.1), height - MARGIN_BOTTOM, MARGIN_TOP)?;
        let mut body = String::new();
        x.draw_horizontal(self.x.0, &self.ticks, (y.end, y.start), &mut body);
        y.draw_vertical(self.y.0, (x.start, x.end), &mut body);
        for (index, (pos, label)) in self.events.iter().enumerate() {
            let pos = x.position(*pos);
            let _ = writeln!(
                body,
                "<line x1=\"{pos:.1}\" x2=\"{pos:.1}\" y1=\"{MARGIN_TOP}\" y2=\"{:.1}\" class=\"event\"/>\
                 <text x=\"{:.1}\" y=\"{:.1}\" class=\"event\">{}</text>",
                y.start,
                pos + 4.0,
                MARGIN_TOP + 12.0 + index as f64 * 14.0,
                escape(label)
            );
        }
        for line in &self.lines {
            let points: Vec<_> = line.points.iter().map(|point| (x.position(point.0), y.position(point.1))).collect();
            line.stroke(&points, &mut body);
            if line.line_style == LineStyle::Points || (line.line_style != LineStyle::Faint && points.len() < 24) {
                points.iter().for_each(|point| line.dot(*point, &mut body));
            }
        }
        let height = self.legend(width, height, &mut body);
        Some(Drawing { body, height })
    }

    /// Draws the legend below `top`, and returns where it ends.
    fn legend(&self, width: f64, mut top: f64, svg: &mut String) -> f64 {
        let mut left = MARGIN;
        for line in self.lines.iter().filter(|line| line.line_style != LineStyle::Faint) {
            let length = 36.0 + line.name.chars().count() as f64 * CHAR_WIDTH;
            if left > MARGIN && left + length > width {
                (left, top) = (MARGIN, top + LEGEND_ROW);
            }
            line.stroke(&[(left, top + 6.0), (left + 20.0, top + 6.0)], svg);
            if line.line_style == LineStyle::Points {
                line.dot((left + 10.0, top + 6.0), svg);
            }
            let _ =
                writeln!(svg, "<text x=\"{:.1}\" y=\"{:.1}\">{}</text>", left + 25.0, top + 10.0, escape(&line.name));
            left += length;
        }
        top + LEGEND_ROW
    }
}

impl Line {
    fn stroke(&self, points: &[(f64, f64)], svg: &mut String) {
        let style = match self.line_style {
            LineStyle::Points => return,
            LineStyle::Solid => "stroke-width=\"2\"",
            LineStyle::Dashed => "stroke-width=\"2\" stroke-dasharray=\"8 3\"",
            LineStyle::Faint => "stroke-width=\"1.2\" opacity=\".45\"",
        };
        let coordinates: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        let (colour, coordinates) = (self.colour, coordinates.join(" "));
        let _ = writeln!(svg, "<polyline fill=\"none\" stroke=\"{colour}\" {style} points=\"{coordinates}\"/>");
    }

    fn dot(&self, (x, y): (f64, f64), svg: &mut String) {
        let radius = if self.line_style == LineStyle::Points { 5 } else { 3 };
        let _ = writeln!(svg, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{radius}\" fill=\"{}\"/>", self.colour);
    }
}

/// The tick labels of a percentile axis, where position x stands for the percentile 100 * (1 - 1/x).
pub fn percentile_ticks() -> Vec<(f64, String)> {
    let labels = ["0", "90", "99", "99.9", "99.99", "99.999", "99.9999"];
    (0..).zip(labels).map(|(power, label)| (10f64.powi(power), label.to_string())).collect()
}

/// Draws one horizontal bar per row, labelled with its value.
pub fn bar_chart(rows: &[(String, f64, &'static str)], unit: &str) -> String {
    const ROW_HEIGHT: f64 = 22.0;
    let max_value = rows.iter().map(|(_, value, _)| *value).fold(0.0, f64::max);
    let height = rows.len() as f64 * ROW_HEIGHT + 6.0;
    let mut svg = format!("<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{unit}\">\n");
    for (index, (name, value, colour)) in rows.iter().enumerate() {
        let top = index as f64 * ROW_HEIGHT + 4.0;
        let width = if max_value > 0.0 { value / max_value * (WIDTH - 300.0) } else { 0.0 };
        let _ = writeln!(
            svg,
            "<text x=\"130\" y=\"{:.1}\" text-anchor=\"end\">{}</text>\
             <rect x=\"138\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"14\" fill=\"{colour}\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\">{} {}</text>",
            top + 11.0,
            escape(name),
            144.0 + width,
            top + 11.0,
            format_number(*value),
            escape(unit)
        );
    }
    svg.push_str("</svg>\n");
    svg
}

/// Converts an inline plot to a standalone SVG file.
pub fn standalone_svg(svg: &str, title: &str) -> String {
    let (header, body) = svg.split_once('>').unwrap_or((svg, ""));
    let open_tag = header.replacen("<svg", "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"960\"", 1);
    format!("{open_tag}>\n<title>{}</title>\n<style>{STYLE}</style>{body}", escape(title))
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
        chart.lines.push(Line { name: "a<b".into(), colour: colour(0), points, line_style: LineStyle::Solid });
        let svg = chart.svg().expect("drawn");
        assert!(svg.contains("<polyline") && svg.contains("a&lt;b"), "{svg}");
        let file = standalone_svg(&svg, "a & b");
        assert!(file.starts_with("<svg xmlns=\"http://www.w3.org/2000/svg\""), "{file}");
        assert!(file.contains("<title>a &amp; b</title>") && file.ends_with("</svg>\n"), "{file}");
    }
}

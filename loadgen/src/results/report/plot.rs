//! Renders line charts as SVG. The output uses no scripts, web fonts or other external resources.

use std::fmt::Write;

use super::axis::{Axis, CHAR_WIDTH, MARGIN, Scale, escape};

const MARGIN_LEFT: f64 = 50.0;
const MARGIN_RIGHT: f64 = 30.0;
const MARGIN_TOP: f64 = 28.0;
const MARGIN_BOTTOM: f64 = 44.0;
const LEGEND_ROW_HEIGHT: f64 = 17.0;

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
    /// The label and the scale of the x axis.
    pub x_axis: (&'static str, Scale),
    pub y_axis: (&'static str, Scale),
    pub lines: Vec<Line>,
    /// Custom tick labels for the x axis. If empty, the ticks are numeric.
    pub ticks: Vec<(f64, String)>,
}

/// A list of SVG elements and their total height.
pub struct Drawing {
    pub body: String,
    pub height: f64,
}

impl Chart {
    /// Draws the chart. The legend is added at the bottom, so the drawing is taller than `height`.
    /// Returns `None` if the chart has no data.
    pub fn draw(&self, width: f64, height: f64) -> Option<Drawing> {
        let (x_name, x_scale) = self.x_axis;
        let (y_name, y_scale) = self.y_axis;
        let all_points = || self.lines.iter().flat_map(|line| &line.points);
        let x_values = all_points().map(|&(x, _)| x);
        let y_values = all_points().map(|&(_, y)| y);
        let x_axis = Axis::fit(x_scale, x_values, MARGIN_LEFT, width - MARGIN_RIGHT)?;
        let y_axis = Axis::fit(y_scale, y_values, height - MARGIN_BOTTOM, MARGIN_TOP)?;

        let mut body = String::new();
        x_axis.draw_horizontal(x_name, &self.ticks, (y_axis.end, y_axis.start), &mut body);
        y_axis.draw_vertical(y_name, (x_axis.start, x_axis.end), &mut body);

        let position = |&(x, y): &(f64, f64)| (x_axis.position(x), y_axis.position(y));
        for line in &self.lines {
            let points = Vec::from_iter(line.points.iter().map(position));
            line.stroke(&points, &mut body);
            if line.has_dots() {
                points.iter().for_each(|point| line.dot(*point, &mut body));
            }
        }

        let height = self.legend(width, height, &mut body);
        Some(Drawing { body, height })
    }

    /// Draws the legend from the y coordinate `top` downwards, and returns the y coordinate of its
    /// bottom edge.
    fn legend(&self, width: f64, mut top: f64, svg: &mut String) -> f64 {
        let mut left = MARGIN;
        for line in self.lines.iter().filter(|line| line.line_style != LineStyle::Faint) {
            let entry_width = 36.0 + line.name.chars().count() as f64 * CHAR_WIDTH;
            if left > MARGIN && left + entry_width > width {
                left = MARGIN;
                top += LEGEND_ROW_HEIGHT;
            }

            line.stroke(&[(left, top + 6.0), (left + 20.0, top + 6.0)], svg);
            if line.line_style == LineStyle::Points {
                line.dot((left + 10.0, top + 6.0), svg);
            }
            let _ = writeln!(
                svg,
                "<text x=\"{:.1}\" y=\"{:.1}\">{}</text>",
                left + 25.0,
                top + 10.0,
                escape(&line.name)
            );
            left += entry_width;
        }
        top + LEGEND_ROW_HEIGHT
    }
}

impl Line {
    pub fn faint(colour: &'static str, points: Vec<(f64, f64)>) -> Line {
        Line { name: String::new(), colour, points, line_style: LineStyle::Faint }
    }

    fn has_dots(&self) -> bool {
        match self.line_style {
            LineStyle::Points => true,
            LineStyle::Faint => false,
            LineStyle::Solid | LineStyle::Dashed => self.points.len() < 24,
        }
    }

    fn stroke(&self, points: &[(f64, f64)], svg: &mut String) {
        let style = match self.line_style {
            LineStyle::Points => return,
            LineStyle::Solid => "stroke-width=\"2\"",
            LineStyle::Dashed => "stroke-width=\"2\" stroke-dasharray=\"8 3\"",
            LineStyle::Faint => "stroke-width=\"1.2\" opacity=\".45\"",
        };

        let coordinates: Vec<String> =
            points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        let colour = self.colour;
        let coordinates = coordinates.join(" ");
        let _ = writeln!(
            svg,
            "<polyline fill=\"none\" stroke=\"{colour}\" {style} points=\"{coordinates}\"/>"
        );
    }

    fn dot(&self, (x, y): (f64, f64), svg: &mut String) {
        let radius = if self.line_style == LineStyle::Points { 5 } else { 3 };
        let _ = writeln!(
            svg,
            "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{radius}\" fill=\"{}\"/>",
            self.colour
        );
    }
}

/// The tick labels of a percentile axis, where position x stands for the percentile 100 * (1 -
/// 1/x).
pub fn percentile_ticks() -> Vec<(f64, String)> {
    let labels = ["0", "90", "99", "99.9", "99.99", "99.999", "99.9999"];
    (0..).zip(labels).map(|(power, label)| (10f64.powi(power), label.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_chart_is_omitted() {
        let mut chart = Chart {
            x_axis: ("s", Scale::Linear),
            y_axis: ("ops", Scale::Linear),
            lines: Vec::new(),
            ticks: Vec::new(),
        };
        assert!(chart.draw(380.0, 260.0).is_none());
        let points = vec![(0.0, 1.0), (1.0, 2.0)];
        chart.lines.push(Line {
            name: "a<b".into(),
            colour: "#000",
            points,
            line_style: LineStyle::Solid,
        });
        let svg = chart.draw(380.0, 260.0).expect("the chart has data").body;
        assert!(svg.contains("<polyline") && svg.contains("a&lt;b"), "{svg}");
    }
}

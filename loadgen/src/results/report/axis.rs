//! Linear and logarithmic axes: their range, their ticks, and their SVG text.

use std::fmt::Write;

use super::tables::format_number;

/// The space between the edge of a drawing and its labels, in SVG units.
pub const MARGIN: f64 = 10.0;
/// The approximate width of a label's character, in SVG units.
pub const CHAR_WIDTH: f64 = 6.8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    Linear,
    Log,
}

pub struct Axis {
    scale: Scale,
    low: f64,
    high: f64,
    /// The coordinates of `low` and `high` in the drawing.
    pub start: f64,
    pub end: f64,
}

impl Axis {
    pub fn fit(
        scale: Scale,
        values: impl Iterator<Item = f64>,
        start: f64,
        end: f64,
    ) -> Option<Axis> {
        let is_plottable =
            |value: &f64| value.is_finite() && (scale == Scale::Linear || *value > 0.0);
        let (low, high) = values
            .filter(is_plottable)
            .fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(value), high.max(value)));
        if low > high {
            return None;
        }

        let (low, high) = match scale {
            Scale::Linear => {
                let low = low.min(0.0);
                (low, if high > low { high + (high - low) * 0.05 } else { low + 1.0 })
            }
            Scale::Log => {
                let low = 10f64.powf(low.log10().floor());
                (low, 10f64.powf((high * 0.999).log10().ceil()).max(low * 10.0))
            }
        };
        Some(Axis { scale, low, high, start, end })
    }

    pub fn position(&self, value: f64) -> f64 {
        let fraction = match self.scale {
            Scale::Linear => (value - self.low) / (self.high - self.low),
            Scale::Log => (value.max(self.low) / self.low).log10() / (self.high / self.low).log10(),
        };
        self.start + fraction.clamp(0.0, 1.0) * (self.end - self.start)
    }

    fn ticks(&self) -> Vec<f64> {
        match self.scale {
            Scale::Log => {
                let low = self.low.log10().round() as i32;
                let high = self.high.log10().round() as i32;
                (low..=high).map(|power| 10f64.powi(power)).collect()
            }
            Scale::Linear => {
                let raw_step = (self.high - self.low) / 5.0;
                let unit = 10f64.powf(raw_step.log10().floor());
                let round_steps = [1.0, 2.0, 5.0, 10.0].map(|factor| factor * unit);
                let step =
                    round_steps.into_iter().find(|step| *step >= raw_step).unwrap_or(raw_step);

                let first_index = (self.low / step).ceil() as i64;
                (first_index..)
                    .map(|index| index as f64 * step)
                    .take_while(|tick| *tick <= self.high)
                    .collect()
            }
        }
    }

    /// Draws a horizontal axis at the y coordinate `bottom`, with grid lines up to `top`. `ticks`
    /// holds the value and label of each tick. If it is empty, the ticks are chosen automatically.
    pub fn draw_horizontal(
        &self,
        name: &str,
        ticks: &[(f64, String)],
        (top, bottom): (f64, f64),
        svg: &mut String,
    ) {
        let numeric_ticks: Vec<_> =
            self.ticks().into_iter().map(|tick| (tick, format_short(tick))).collect();
        let ticks = if ticks.is_empty() { &numeric_ticks[..] } else { ticks };

        let mut previous_label_end = f64::MIN;
        for (tick, text) in
            ticks.iter().filter(|(tick, _)| (self.low..=self.high * 1.002).contains(tick))
        {
            let position = self.position(*tick);
            let half_width = text.chars().count() as f64 * CHAR_WIDTH / 2.0;
            let _ = writeln!(
                svg,
                "<line x1=\"{position:.1}\" x2=\"{position:.1}\" y1=\"{top}\" y2=\"{bottom}\" \
                 class=\"grid\"/>"
            );
            // Omit a label that would overlap the previous label.
            if position - half_width >= previous_label_end {
                draw_label((position, bottom + 16.0), "middle", text, svg);
                previous_label_end = position + half_width + 2.0;
            }
        }

        draw_label(((self.start + self.end) / 2.0, bottom + 33.0), "middle", name, svg);
    }

    /// Draws the outline of a horizontal band, with a vertical grid line at each tick.
    pub fn draw_band(&self, (top, bottom): (f64, f64), svg: &mut String) {
        let ticks: String = self
            .ticks()
            .iter()
            .map(|tick| format!("M{:.1} {top}V{bottom}", self.position(*tick)))
            .collect();
        let start = self.start;
        let end = self.end;
        let _ = writeln!(
            svg,
            "<path d=\"M{start} {top}H{end}M{start} {bottom}H{end}{ticks}\" class=\"grid\"/>"
        );
    }

    /// Draws a vertical axis at `left`, with grid lines to `right`, and its name above it.
    pub fn draw_vertical(&self, name: &str, (left, right): (f64, f64), svg: &mut String) {
        for tick in self.ticks() {
            let position = self.position(tick);
            let _ = writeln!(
                svg,
                "<line x1=\"{left}\" x2=\"{right}\" y1=\"{position:.1}\" y2=\"{position:.1}\" \
                 class=\"grid\"/>"
            );
            draw_label((left - 6.0, position + 4.0), "end", &format_short(tick), svg);
        }
        draw_label((MARGIN, self.end - 14.0), "start", name, svg);
    }
}

fn draw_label((x, y): (f64, f64), anchor: &str, text: &str, svg: &mut String) {
    let _ = writeln!(
        svg,
        "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{}</text>",
        escape(text)
    );
}

/// Formats a tick value compactly, such as 0.1, 1,000, 20k or 1.5M.
pub fn format_short(value: f64) -> String {
    let (value, unit) = match value {
        1e6.. => (value / 1e6, "M"),
        1e4.. => (value / 1e3, "k"),
        _ => (value, ""),
    };
    let text = format_number(value);
    let text =
        if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text}{unit}")
}

pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_cover_all_plotted_values() {
        let axis =
            Axis::fit(Scale::Log, [3.0, 0.0, 4000.0].into_iter(), 0.0, 100.0).expect("values");
        assert_eq!(axis.ticks(), [1.0, 10.0, 100.0, 1000.0, 10_000.0]);
        assert!((axis.position(100.0) - 50.0).abs() < 1e-9);
        let axis =
            Axis::fit(Scale::Linear, [0.0, 87_000.0].into_iter(), 0.0, 100.0).expect("values");
        assert_eq!(axis.ticks(), [0.0, 20_000.0, 40_000.0, 60_000.0, 80_000.0]);
        assert!(Axis::fit(Scale::Log, [0.0].into_iter(), 0.0, 1.0).is_none());
    }

    #[test]
    fn labels_are_short() {
        assert_eq!(
            [0.0, 0.1, 100.0, 1e3, 2e4, 1.5e6].map(format_short),
            ["0", "0.1", "100", "1,000", "20k", "1.5M"]
        );
    }
}

//! Draws a run's timeline as SVG, in stacked rows that share one time axis.

use std::fmt::Write as _;

/// The width of the chart, in SVG units.
const WIDTH: f64 = 1_120.0;
/// The left margin, which holds the row names. `RIGHT_MARGIN` leaves room for the last axis label.
const LEFT_MARGIN: f64 = 150.0;
const RIGHT_MARGIN: f64 = 20.0;
/// Height of the time axis below the rows.
const AXIS_HEIGHT: f64 = 26.0;
/// Space between two rows.
const ROW_GAP: f64 = 14.0;
/// The height of one row of bars, in SVG units.
const BAR_ROW_HEIGHT: f64 = 15.0;

/// Escapes text for HTML.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A coloured span of time with its tooltip.
pub(super) struct Bar {
    pub(super) begin: f64,
    pub(super) end: f64,
    pub(super) color: &'static str,
    pub(super) tooltip: String,
}

/// The points and style of one line in a time chart.
pub(super) struct TimeSeries {
    pub(super) points: Vec<(f64, f64)>,
    pub(super) color: &'static str,
    /// Whether the area below the line is filled.
    pub(super) is_filled: bool,
}

/// The vertical scale of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AxisScale {
    /// A linear scale that starts at zero.
    Linear,
    /// A base-10 logarithmic scale that starts at one.
    Logarithmic,
}

/// An SVG drawing under construction.
pub(super) struct Svg {
    duration_seconds: f64,
    body: String,
    content_height: f64,
    /// Shaded time spans drawn behind every line chart.
    bands: Vec<Bar>,
}

impl Svg {
    /// Creates an empty drawing whose time axis runs from zero to `seconds`.
    pub(super) fn new(seconds: f64, bands: Vec<Bar>) -> Self {
        Self { duration_seconds: seconds.max(1.0), body: String::new(), content_height: 4.0, bands }
    }

    fn push(&mut self, text: std::fmt::Arguments<'_>) {
        self.body.write_fmt(text).expect("writing to memory cannot fail");
        self.body.push('\n');
    }

    fn time_to_x(&self, seconds: f64) -> f64 {
        LEFT_MARGIN + (WIDTH - LEFT_MARGIN - RIGHT_MARGIN) * (seconds / self.duration_seconds).clamp(0.0, 1.0)
    }

    fn draw_rectangle(&mut self, (begin, end): (f64, f64), (top, height): (f64, f64), color: &str, tooltip: &str) {
        let (left, right) = (self.time_to_x(begin), self.time_to_x(end));
        let width = (right - left).max(1.5);
        let tooltip = escape(tooltip);
        self.push(format_args!(
            "<rect x=\"{left:.1}\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" fill=\"{color}\">\
             <title>{tooltip}</title></rect>"
        ));
    }

    fn draw_label(&mut self, x: f64, y: f64, anchor: &str, text: &str) {
        let text = escape(text);
        self.push(format_args!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>"));
    }

    /// Adds a line chart with its own vertical scale, drawn over the background bands.
    pub(super) fn add_line_chart(
        &mut self,
        name: &str,
        unit: &str,
        height: f64,
        scale: AxisScale,
        lines: &[TimeSeries],
    ) {
        let (top, bottom) = (self.content_height + ROW_GAP, self.content_height + ROW_GAP + height);
        for (begin, end, color) in self.bands.iter().map(|band| (band.begin, band.end, band.color)).collect::<Vec<_>>()
        {
            let (left, right) = (self.time_to_x(begin), self.time_to_x(end));
            let width = (right - left).max(1.0);
            self.push(format_args!(
                "<rect x=\"{left:.1}\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" fill=\"{color}\" \
                 opacity=\"0.16\"/>"
            ));
        }
        let values = lines.iter().flat_map(|line| line.points.iter().map(|(_, value)| *value));
        let axis_max = round_up_axis_max(values.fold(1.0, f64::max), scale);
        let height_of = |value: f64| match scale {
            AxisScale::Linear => value / axis_max,
            AxisScale::Logarithmic => value.max(1.0).log10() / axis_max.log10().max(0.3),
        };
        let y = |value: f64| bottom - height * height_of(value).clamp(0.0, 1.0);
        for mark in gridline_values(axis_max, scale) {
            let (at, right) = (y(mark), WIDTH - RIGHT_MARGIN);
            self.push(format_args!(
                "<line x1=\"{LEFT_MARGIN}\" x2=\"{right}\" y1=\"{at:.1}\" y2=\"{at:.1}\" class=\"grid\"/>"
            ));
            self.draw_label(LEFT_MARGIN - 6.0, at + 4.0, "end", &format!("{mark}"));
        }
        self.draw_label(4.0, top + height / 2.0 - 4.0, "start", name);
        self.draw_label(4.0, top + height / 2.0 + 10.0, "start", unit);
        for line in lines {
            let points: String = line.points.iter().fold(String::new(), |mut text, (at, value)| {
                write!(text, "{:.1},{:.1} ", self.time_to_x(*at), y(*value)).expect("writing to memory cannot fail");
                text
            });
            let color = line.color;
            if let (true, Some((first, _)), Some((last, _))) = (line.is_filled, line.points.first(), line.points.last())
            {
                let (first, last) = (self.time_to_x(*first), self.time_to_x(*last));
                self.push(format_args!(
                    "<polygon points=\"{first:.1},{bottom:.1} {points}{last:.1},{bottom:.1}\" fill=\"{color}\" \
                     opacity=\"0.35\"/>"
                ));
            }
            self.push(format_args!(
                "<polyline points=\"{points}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"1.4\"/>"
            ));
        }
        self.content_height = bottom;
    }

    /// Adds a labelled row of bars, with a tick mark at each time in `ticks`.
    pub(super) fn add_bar_row(&mut self, name: &str, bars: &[Bar], ticks: &[f64]) {
        let top = self.content_height + 3.0;
        self.draw_label(LEFT_MARGIN - 8.0, top + BAR_ROW_HEIGHT - 4.0, "end", name);
        let (left, width) = (LEFT_MARGIN, WIDTH - LEFT_MARGIN - RIGHT_MARGIN);
        self.push(format_args!(
            "<rect x=\"{left}\" y=\"{top:.1}\" width=\"{width}\" height=\"{BAR_ROW_HEIGHT}\" class=\"empty\"/>"
        ));
        for bar in bars {
            self.draw_rectangle((bar.begin, bar.end), (top, BAR_ROW_HEIGHT), bar.color, &bar.tooltip);
        }
        for tick in ticks {
            let (x, end) = (self.time_to_x(*tick), top + BAR_ROW_HEIGHT);
            self.push(format_args!(
                "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{top:.1}\" y2=\"{end:.1}\" class=\"tick\"/>"
            ));
        }
        self.content_height = top + BAR_ROW_HEIGHT;
    }

    /// Adds a heading above the next group of rows.
    pub(super) fn add_heading(&mut self, text: &str) {
        self.content_height += ROW_GAP + 12.0;
        let y = self.content_height;
        self.push(format_args!("<text x=\"4\" y=\"{y:.1}\" class=\"heading\">{}</text>", escape(text)));
        self.content_height += 3.0;
    }

    /// Adds the time axis and returns the SVG.
    pub(super) fn finish(mut self) -> String {
        let bottom = self.content_height + 4.0;
        let step = [1.0, 2.0, 5.0, 10.0, 15.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1_800.0, 3_600.0]
            .into_iter()
            .find(|step| self.duration_seconds / step <= 16.0)
            .unwrap_or(7_200.0);
        let mut at = 0.0;
        while at <= self.duration_seconds {
            let x = self.time_to_x(at);
            let end = bottom + 4.0;
            self.push(format_args!(
                "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{bottom:.1}\" y2=\"{end:.1}\" class=\"axis\"/>"
            ));
            self.draw_label(x, bottom + 17.0, "middle", &format!("{at} s"));
            at += step;
        }
        let height = bottom + AXIS_HEIGHT;
        format!(
            "<svg viewBox=\"0 0 {WIDTH} {height:.0}\" xmlns=\"http://www.w3.org/2000/svg\">\n{}</svg>\n",
            self.body
        )
    }
}

/// Rounds `value` up to a round number that suits the top of an axis.
fn round_up_axis_max(value: f64, scale: AxisScale) -> f64 {
    let power = 10_f64.powf(value.log10().floor());
    match scale {
        AxisScale::Logarithmic => 10_f64.powf(value.log10().ceil()).max(10.0),
        AxisScale::Linear => [1.0, 2.0, 4.0, 5.0, 8.0, 10.0]
            .map(|factor| factor * power)
            .into_iter()
            .find(|nice| *nice >= value)
            .unwrap_or(value),
    }
}

fn gridline_values(axis_max: f64, scale: AxisScale) -> Vec<f64> {
    match scale {
        AxisScale::Linear => [0.0, 0.5, 1.0].map(|part| part * axis_max).to_vec(),
        AxisScale::Logarithmic => {
            let mut marks = vec![1.0];
            while marks.last().is_some_and(|mark| *mark < axis_max) {
                marks.push(marks.last().copied().unwrap_or(1.0) * 10.0);
            }
            marks
        }
    }
}

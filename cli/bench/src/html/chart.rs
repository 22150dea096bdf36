//! Line charts over time or load, drawn as SVG.

use std::borrow::Cow;

use plotters::coord::Shift;
use plotters::coord::ranged1d::ValueFormatter;
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::*;

/// The width and height of a chart in SVG units. HTML pages scale the chart to their width.
const CHART_WIDTH_AND_HEIGHT: (u32, u32) = (560, 270);
/// The font size in SVG units. The backend draws text slightly smaller.
const FONT_SIZE: u32 = 15;
/// The maximum number of dots on a chart line. A line with more points is drawn without dots.
const DOTS_PER_LINE_MAX: usize = 12;
/// The line colours, in the order in which they are assigned. The palette is safe for colour-blind readers (Okabe and
/// Ito, 2008).
const COLORS: [RGBColor; 7] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
    RGBColor(60, 60, 60),
];
const TEXT_COLOR: RGBColor = RGBColor(66, 74, 83);
const GRID_COLOR: RGBColor = RGBColor(226, 229, 232);
const MINOR_GRID_COLOR: RGBColor = RGBColor(243, 244, 246);

/// An error of the drawing backend. It does not occur when drawing into memory.
type DrawFault = DrawingAreaErrorKind<std::io::Error>;

/// One line of a chart.
#[derive(Debug, Clone)]
pub struct ChartLine {
    pub(super) name: String,
    points: Vec<(f64, f64)>,
}

impl ChartLine {
    /// Creates a line through `points`, labelled `name` in the legend.
    pub fn new(name: impl Into<String>, points: Vec<(f64, f64)>) -> Self {
        Self { name: name.into(), points }
    }
}

/// A line chart with a title and axis labels. The labels include units.
#[derive(Debug, Clone)]
pub struct Chart {
    pub(super) title: String,
    x_label: Cow<'static, str>,
    y_label: Cow<'static, str>,
    is_logarithmic: bool,
    is_scatter_plot: bool,
    lines: Vec<ChartLine>,
}

impl Chart {
    /// Creates an empty chart with the given title and axis labels.
    pub fn new(
        title: impl Into<String>,
        x_label: impl Into<Cow<'static, str>>,
        y_label: impl Into<Cow<'static, str>>,
    ) -> Self {
        let (title, x_label, y_label) = (title.into(), x_label.into(), y_label.into());
        Self { title, x_label, y_label, is_logarithmic: false, is_scatter_plot: false, lines: Vec::new() }
    }

    /// Shows only the points, without lines between them.
    #[must_use]
    pub fn into_scatter_plot(mut self) -> Self {
        self.is_scatter_plot = true;
        self
    }

    /// Makes the vertical axis logarithmic. Values of zero or less are left out.
    #[must_use]
    pub fn with_log_scale(mut self) -> Self {
        self.is_logarithmic = true;
        self
    }

    /// Adds a line, unless it has no points.
    #[must_use]
    pub fn with_line(mut self, mut line: ChartLine) -> Self {
        let logarithmic = self.is_logarithmic;
        line.points.retain(|(x, y)| x.is_finite() && y.is_finite() && (!logarithmic || *y > 0.0));
        if !line.points.is_empty() {
            self.lines.push(line);
        }
        self
    }

    /// Adds several lines.
    #[must_use]
    pub fn with_lines(self, lines: impl IntoIterator<Item = ChartLine>) -> Self {
        lines.into_iter().fold(self, Self::with_line)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn colored_lines(&self) -> impl Iterator<Item = (&ChartLine, RGBColor)> {
        self.lines.iter().zip(COLORS.iter().copied().cycle())
    }

    /// Renders the chart as SVG.
    pub(super) fn to_svg(&self) -> String {
        let mut text = String::new();
        self.draw(&SVGBackend::with_string(&mut text, CHART_WIDTH_AND_HEIGHT).into_drawing_area())
            .expect("drawing into memory cannot fail");
        text
    }

    fn draw(&self, area: &DrawingArea<SVGBackend<'_>, Shift>) -> Result<(), DrawFault> {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let (left, right) = points().fold((f64::MAX, f64::MIN), |(low, high), (x, _)| (low.min(*x), high.max(*x)));
        let (low, high) = points().fold((f64::MAX, f64::MIN), |(low, high), (_, y)| (low.min(*y), high.max(*y)));
        let left = left.min(0.0);
        let right = if right > left { right } else { left + 1.0 };
        let mut builder = ChartBuilder::on(area);
        builder.margin(6).margin_right(16).x_label_area_size(46).y_label_area_size(66);
        if self.is_logarithmic {
            let decade = |exponent: f64| 10_f64.powf(exponent);
            let bottom = low.log10().floor();
            let top = high.log10().ceil().max(bottom + 1.0);
            let range = (decade(bottom)..decade(top)).log_scale();
            self.draw_lines(builder.build_cartesian_2d(left..right, range)?)
        } else {
            let top = if high > 0.0 { high * 1.08 } else { 1.0 };
            self.draw_lines(builder.build_cartesian_2d(left..right, 0.0..top)?)
        }
    }

    fn draw_lines<'a, Y>(
        &self,
        mut context: ChartContext<'a, SVGBackend<'a>, Cartesian2d<RangedCoordf64, Y>>,
    ) -> Result<(), DrawFault>
    where
        Y: Ranged<ValueType = f64> + ValueFormatter<f64>,
    {
        let font = ("sans-serif", FONT_SIZE).into_font().color(&TEXT_COLOR);
        context
            .configure_mesh()
            .disable_x_mesh()
            .y_max_light_lines(if self.is_logarithmic { 8 } else { 1 })
            .bold_line_style(GRID_COLOR)
            .light_line_style(MINOR_GRID_COLOR)
            .axis_style(TEXT_COLOR.mix(0.5))
            .label_style(font.clone())
            .axis_desc_style(font)
            .x_labels(8)
            .y_labels(6)
            .x_label_formatter(&|value| format_axis_value(*value))
            .y_label_formatter(&|value| format_axis_value(*value))
            .x_desc(&*self.x_label)
            .y_desc(&*self.y_label)
            .draw()?;
        for (line, color) in self.colored_lines() {
            if !self.is_scatter_plot {
                context.draw_series(LineSeries::new(line.points.iter().copied(), color.stroke_width(2)))?;
            }
            if self.is_scatter_plot || line.points.len() <= DOTS_PER_LINE_MAX {
                let dots = line.points.iter().map(|point| Circle::new(*point, 3, color.filled()));
                context.draw_series(dots)?;
            }
        }
        Ok(())
    }
}

/// Formats a colour as a CSS `rgb()` value.
pub(super) fn css_color(RGBColor(red, green, blue): RGBColor) -> String {
    format!("rgb({red},{green},{blue})")
}

/// Formats an axis value compactly, with a `k` or `M` suffix for large values.
fn format_axis_value(value: f64) -> String {
    let size = value.abs();
    if size >= 1_000_000.0 {
        format!("{} M", format_decimal(value / 1_000_000.0))
    } else if size >= 10_000.0 {
        format!("{} k", format_decimal(value / 1_000.0))
    } else {
        format_decimal(value)
    }
}

/// Formats a number with up to three decimals and no trailing zeros.
fn format_decimal(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_labels_use_the_shortest_form() {
        for (value, text) in
            [(0.0, "0"), (0.125, "0.125"), (2.5, "2.5"), (9_999.0, "9999"), (12_500.0, "12.5 k"), (3e6, "3 M")]
        {
            assert_eq!(format_axis_value(value), text);
        }
    }

    #[test]
    fn any_points_can_be_drawn() {
        for points in [vec![(0.0, 0.0)], vec![(5.0, 1e9), (5.0, 1e-3)], vec![(0.0, f64::NAN), (1.0, 2.0)]] {
            for chart in [Chart::new("t", "x", "y"), Chart::new("t", "x", "y").with_log_scale()] {
                let chart = chart.with_line(ChartLine::new("l", points.clone()));
                assert!(chart.is_empty() || chart.to_svg().contains("</svg>"));
            }
        }
    }
}

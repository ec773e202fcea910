//! Draws the results of the `load` part as an SVG chart, with one row of panels for each method and
//! one column for each metric.

use std::ops::Range;
use std::path::Path;

use indicatif::HumanFloatCount;
use lab::{Result, fail};
use plotters::coord::Shift;
use plotters::prelude::*;

use crate::measure::Measurements;
use crate::target::{Method, Target};

/// The size in pixels. The other images in the documentation have the same width.
const SIZE: (u32, u32) = (880, 640);
const LEGEND_HEIGHT: u32 = 48;

const FONT: &str = "Helvetica, Arial, sans-serif";
const GRID_COLOR: RGBColor = RGBColor(0xc8, 0xce, 0xd6);

/// One color for each target. They remain distinguishable with color blindness.
const TARGET_COLORS: [RGBColor; 3] =
    [RGBColor(0x33, 0x33, 0x33), RGBColor(0xe6, 0x8a, 0x00), RGBColor(0x1f, 0x7a, 0xe0)];

const METRICS: [Metric; 3] = [
    Metric { title: "calls per second", value: Measurements::throughput },
    Metric { title: "p50 latency (ms)", value: |result| result.latency_ms(0.5) },
    Metric { title: "p99 latency (ms)", value: |result| result.latency_ms(0.99) },
];

/// The results for one method and one number of callers.
pub(crate) struct Comparison {
    pub(crate) method: Method,
    pub(crate) callers: usize,
    /// One entry for each target.
    pub(crate) results: Vec<Measurements>,
}

/// What the vertical axis of a panel shows.
struct Metric {
    title: &'static str,
    value: fn(&Measurements) -> f64,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Writes the chart to `file`.
///
/// # Errors
/// Fails if any call failed, because the chart would show only the successful calls.
pub(crate) fn write(file: &Path, targets: &[Target], comparisons: &[Comparison]) -> Result {
    if all_results(comparisons).any(|result| result.failed > 0) {
        fail!("some calls failed, so no chart was written; use an idle machine or fewer callers");
    }

    let image = SVGBackend::new(file, SIZE).into_drawing_area();
    // An opaque background keeps the text readable on a dark page.
    image.fill(&WHITE)?;
    let (legend, body) = image.split_vertically(LEGEND_HEIGHT);
    draw_legend(&legend, targets)?;
    for (row, method) in body.split_evenly((Method::ALL.len(), 1)).iter().zip(Method::ALL) {
        for (panel, metric) in row.split_evenly((1, METRICS.len())).iter().zip(&METRICS) {
            draw_panel(panel, method, metric, comparisons)?;
        }
    }
    Ok(image.present()?)
}

fn draw_legend(area: &Area<'_>, targets: &[Target]) -> Result {
    let cells = area.split_evenly((1, targets.len()));
    for ((cell, target), color) in cells.iter().zip(targets).zip(TARGET_COLORS) {
        cell.draw(&PathElement::new([(16, 26), (40, 26)], color.stroke_width(3)))?;
        cell.draw(&Text::new(target.name, (46, 20), (FONT, 17)))?;
    }
    Ok(())
}

fn draw_panel(
    area: &Area<'_>,
    method: Method,
    metric: &Metric,
    comparisons: &[Comparison],
) -> Result {
    let columns: Vec<_> =
        comparisons.iter().filter(|comparison| comparison.method == method).collect();
    let title = format!("{method:?}: {}", metric.title);
    let below_title = area.titled(&title, (FONT, 18, FontStyle::Bold))?;
    let mut chart = ChartBuilder::on(&below_title)
        .margin(10)
        .margin_right(20)
        .margin_bottom(20)
        .x_label_area_size(42)
        .y_label_area_size(64)
        .build_cartesian_2d(0..columns.len() - 1, axis_range(metric, comparisons).log_scale())?;
    chart
        .configure_mesh()
        .light_line_style(GRID_COLOR.mix(0.3))
        .bold_line_style(GRID_COLOR)
        .label_style((FONT, 16))
        .x_desc("Concurrent callers")
        .x_label_formatter(&|index| columns[*index].callers.to_string())
        .y_label_formatter(&|value| HumanFloatCount(*value).to_string())
        .draw()?;

    for (target, color) in TARGET_COLORS.iter().enumerate() {
        let values = columns.iter().map(|column| (metric.value)(&column.results[target]));
        let style = color.filled().stroke_width(2);
        chart.draw_series(LineSeries::new(values.enumerate(), style).point_size(3))?;
    }
    Ok(())
}

/// The powers of ten that enclose all values of `metric`, so that both methods have the same axis.
fn axis_range(metric: &Metric, comparisons: &[Comparison]) -> Range<f64> {
    let exponents = || all_results(comparisons).map(metric.value).map(f64::log10);
    let lowest = exponents().fold(f64::INFINITY, f64::min).floor();
    let highest = exponents().fold(f64::NEG_INFINITY, f64::max).ceil();
    // The margins keep rounding errors from dropping the first or the last label.
    0.99 * 10_f64.powf(lowest)..1.01 * 10_f64.powf(highest)
}

fn all_results(comparisons: &[Comparison]) -> impl Iterator<Item = &Measurements> {
    comparisons.iter().flat_map(|comparison| &comparison.results)
}

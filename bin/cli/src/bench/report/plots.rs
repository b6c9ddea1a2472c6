//! Draws the SVG charts of `graven bench report` with the crate plotters.

use std::error::Error;

use plotters::prelude::*;

pub(super) type Drawn = Result<(), Box<dyn Error>>;

const WIDTH: u32 = 960;
/// Width in pixels of the labels left of the bar chart.
const LABELS: u32 = 430;
/// Number of axis units per bar or quantile. The number is more than 1, because plotters puts
/// labels only at integers, and a bar's label belongs at its middle.
const STEP: i32 = 100;
const FONT: (&str, i32) = ("sans-serif", 14);
const TITLE: (&str, i32) = ("sans-serif", 18);

/// Whether `svg` is the beginning of a chart with this title, as this module draws it.
pub(super) fn is_chart(svg: &str, title: &str) -> bool {
    svg.starts_with(&format!("<svg width=\"{WIDTH}\"")) && svg.lines().any(|line| line == title)
}

/// Draws a horizontal bar chart. Each bar is a benchmark's throughput as a fraction of the best
/// possible throughput.
pub(super) fn shares(svg: &mut String, title: &str, bars: &[(&str, f64)]) -> Drawn {
    let root = SVGBackend::with_string(svg, (WIDTH, 80 + 36 * bars.len() as u32)).into_drawing_area();
    root.fill(&WHITE)?;
    let longest = bars.iter().map(|(_, share)| *share).fold(1.0, f64::max);
    let middles = (0..bars.len() as i32).map(|at| at * STEP + STEP / 2).collect();
    let mut chart = ChartBuilder::on(&root)
        .caption(title, TITLE)
        .margin(10)
        .margin_right(30)
        .x_label_area_size(24)
        .y_label_area_size(LABELS)
        .build_cartesian_2d(0.0..longest, (0..STEP * bars.len() as i32).with_key_points(middles))?;

    // Reverse the order, so that the bars run from top to bottom like the rows of the report's
    // table.
    let of = |at: i32| bars.iter().rev().nth((at / STEP) as usize);
    chart
        .configure_mesh()
        .disable_y_mesh()
        .label_style(FONT)
        .y_labels(bars.len())
        .x_label_formatter(&|share| format!("{:.0} %", share * 100.0))
        .y_label_formatter(&|at| of(*at).map(|(what, _)| (*what).to_owned()).unwrap_or_default())
        .draw()?;
    chart.draw_series((0..).step_by(STEP as usize).zip(bars.iter().rev()).map(|(at, (_, share))| {
        Rectangle::new([(0.0, at + STEP / 5), (*share, at + STEP * 4 / 5)], Palette99::pick(2).filled())
    }))?;
    Ok(root.present()?)
}

pub(super) const QUANTILES: [(&str, &str); 4] =
    [("p50", "/p50_us"), ("p99", "/p99_us"), ("p99.9", "/p999_us"), ("max", "/max_us")];

/// Draws one line per benchmark through its p50, p99, p99.9 and maximum latency, in milliseconds.
pub(super) fn latencies(svg: &mut String, title: &str, lines: &[(&str, [f64; 4])]) -> Drawn {
    let root = SVGBackend::with_string(svg, (WIDTH, 420)).into_drawing_area();
    root.fill(&WHITE)?;
    let all = || lines.iter().flat_map(|(_, points)| *points);
    let min_ms = all().fold(f64::MAX, f64::min);
    let max_ms = all().fold(0.0, f64::max);
    let mut chart = ChartBuilder::on(&root)
        .caption(title, TITLE)
        .margin(10)
        .x_label_area_size(24)
        .y_label_area_size(70)
        .build_cartesian_2d(
            (-STEP / 2..STEP * 7 / 2).with_key_points(vec![0, STEP, 2 * STEP, 3 * STEP]),
            (min_ms / 2.0..max_ms * 2.0).log_scale(),
        )?;

    chart
        .configure_mesh()
        .label_style(FONT)
        .disable_x_mesh()
        .x_label_formatter(&|at| {
            QUANTILES.get((*at / STEP) as usize).map(|(name, _)| (*name).to_owned()).unwrap_or_default()
        })
        .y_label_formatter(&|ms| format!("{ms} ms"))
        .draw()?;

    for (number, (what, points)) in lines.iter().enumerate() {
        let colour = Palette99::pick(number).to_rgba();
        let points = (0..).step_by(STEP as usize).zip(points.iter().copied());
        chart
            .draw_series(LineSeries::new(points, colour.stroke_width(2)).point_size(3))?
            .label(*what)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], colour.stroke_width(2)));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .background_style(WHITE.mix(0.8))
        .label_font(FONT)
        .draw()?;
    Ok(root.present()?)
}

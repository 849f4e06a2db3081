//! `cargo xtask charts`: draws the SVG charts of `docs/performance.md` from the results files of the benchmarks.
//!
//! The charts have an opaque background, so that they are legible on both light and dark pages.

use std::error::Error;
use std::fs;
use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use serde_json::Value;

use crate::bench::format_number;
use crate::say;

type Fallible<T> = Result<T, Box<dyn Error>>;
type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;
/// Turns the contents of a results file into SVG.
type Chart = fn(&Value) -> Fallible<String>;

/// Each chart with the stem of its two files.
const CHARTS: [(&str, Chart); 2] = [("comparison", comparison), ("scale-out", scale_out)];

const WIDTH: u32 = 800;
const HEADING_HEIGHT: u32 = 64;
const INK: RGBColor = RGBColor(36, 41, 47);
const GRID: RGBColor = RGBColor(225, 228, 232);
/// Colours of the Okabe-Ito palette, which colour-blind readers can distinguish.
const COLOURS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(230, 159, 0), RGBColor(0, 158, 115), RGBColor(204, 121, 167)];

/// Draws `NAME.svg` from each `NAME.json` in `folder`.
///
/// # Errors
/// A results file is missing or incomplete, or a chart cannot be written. The other chart is still drawn.
pub fn run(folder: &Path) -> Result<(), String> {
    let mut errors = Vec::new();
    for (name, chart) in CHARTS {
        let (input, output) = (folder.join(format!("{name}.json")), folder.join(format!("{name}.svg")));
        let draw = || -> Fallible<()> { Ok(fs::write(&output, chart(&serde_json::from_slice(&fs::read(&input)?)?)?)?) };
        match draw() {
            Ok(()) => say(&output.display().to_string()),
            Err(cause) => errors.push(format!("drawing {}: {cause}", input.display())),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}

/// One bar for each workload, with the ratio of Sinew's throughput to etcd's.
fn comparison(results: &Value) -> Fallible<String> {
    let mut bars = Vec::new();
    for row in results["comparisons"].as_array().into_iter().flatten() {
        if row["compared_with"] == "etcd" {
            let rate = number(&row["sinew"], "ops_per_second")?;
            bars.push((text(row, "label")?, rate, rate / number(&row["reference"], "ops_per_second")?));
        }
    }
    bars.sort_by(|a, b| a.2.total_cmp(&b.2));
    let (longest, top) = (bars.last().ok_or("there is no comparison with etcd")?.2, bars.len() as f64);
    let title = format!("Sinew's throughput relative to {}", text(results, "reference")?);
    let cores = number(&results["machine"], "cores")?;
    let subtitle = format!("All servers and the load generator share {cores} cores. Higher is better.");
    render(&title, &subtitle, 70 + 30 * bars.len() as u32, |canvas| {
        let mut builder = ChartBuilder::on(canvas);
        builder.margin(16).margin_left(240).x_label_area_size(24);
        let mut chart = builder.build_cartesian_2d(0.0..longest.max(1.0) * 1.3, 0.0..top)?;
        let mut mesh = chart.configure_mesh();
        mesh.disable_mesh().label_style(font(16)).axis_style(INK).x_labels(8);
        mesh.x_label_formatter(&|ratio| format!("{ratio:.1}x")).draw()?;
        let label = |text: String, point, (right, down): (i32, i32), side| {
            let (x, y) = chart.backend_coord(&point);
            canvas.draw_text(
                &text,
                &font(17).pos(Pos::new(side, VPos::Center)),
                (x + right, y + down - HEADING_HEIGHT as i32),
            )
        };
        for (at, &(name, rate, ratio)) in bars.iter().enumerate() {
            let y = at as f64 + 0.5;
            chart.plotting_area().draw(&Rectangle::new([(0.0, y + 0.33), (ratio, y - 0.33)], COLOURS[0].filled()))?;
            label(name.to_owned(), (0.0, y), (-10, 0), HPos::Right)?;
            label(format!("{ratio:.2}x ({}/s)", format_number(rate)), (ratio.max(1.0), y), (8, 0), HPos::Left)?;
        }
        chart.plotting_area().draw(&PathElement::new([(1.0, 0.0), (1.0, top)], COLOURS[1].stroke_width(2)))?;
        Ok(label("etcd".to_owned(), (1.0, top), (0, -9), HPos::Center)?)
    })
}

/// One line for each configuration, with its throughput by the number of nodes.
fn scale_out(results: &Value) -> Fallible<String> {
    let mut series: Vec<(&str, Vec<(i32, f64)>)> = Vec::new();
    for row in results["points"].as_array().into_iter().flatten() {
        let (name, point) = (text(row, "series")?, (number(row, "nodes")? as i32, number(row, "ops_per_second")?));
        match series.iter_mut().find(|(known, _)| *known == name) {
            Some((_, points)) => points.push(point),
            None => series.push((name, vec![point])),
        }
    }
    let points = series.iter().flat_map(|(_, points)| points);
    let highest = points.clone().map(|point| point.1).fold(0.0, f64::max);
    let nodes = points.map(|point| point.0);
    let (fewest, most) = nodes.clone().min().zip(nodes.max()).ok_or("there are no points")?;
    let subtitle =
        format!("Each node has a CPU quota of {} cores. Higher is better.", number(results, "cores_per_node")?);
    render("Puts per second by cluster size", &subtitle, 380, |canvas| {
        let mut builder = ChartBuilder::on(canvas);
        builder.margin(16).margin_right(32).x_label_area_size(44).y_label_area_size(60);
        let mut chart = builder.build_cartesian_2d(fewest - 1..most + 1, 0.0..highest * 1.1)?;
        let mut mesh = chart.configure_mesh();
        mesh.disable_x_mesh().y_max_light_lines(0).bold_line_style(GRID).label_style(font(16)).axis_style(INK);
        mesh.x_desc("nodes").y_labels(8).y_label_formatter(&|rate| format_number(*rate)).draw()?;
        for ((name, points), colour) in series.iter().zip(COLOURS.into_iter().cycle()) {
            let line = LineSeries::new(points.iter().copied(), colour.filled().stroke_width(2)).point_size(4);
            chart.draw_series(line)?.label(*name).legend(move |(x, y)| Circle::new((x + 14, y), 5, colour.filled()));
        }
        let mut legend = chart.configure_series_labels();
        Ok(legend.position(SeriesLabelPosition::LowerRight).background_style(WHITE).label_font(font(17)).draw()?)
    })
}

/// Draws the background and the heading, and lets `draw` fill the `height` pixels below them.
fn render(title: &str, subtitle: &str, height: u32, draw: impl FnOnce(&Canvas) -> Fallible<()>) -> Fallible<String> {
    let mut svg = String::new();
    {
        let canvas = SVGBackend::with_string(&mut svg, (WIDTH, HEADING_HEIGHT + height)).into_drawing_area();
        canvas.fill(&WHITE)?;
        canvas.draw_text(title, &font(24), (20, 16))?;
        canvas.draw_text(subtitle, &font(16), (20, 42))?;
        draw(&canvas.split_vertically(HEADING_HEIGHT).1)?;
        canvas.present()?;
    }
    Ok(svg)
}

fn font(size: u32) -> TextStyle<'static> {
    ("Helvetica, Arial, sans-serif", size).into_font().color(&INK)
}

fn number(object: &Value, field: &str) -> Result<f64, String> {
    object[field].as_f64().filter(|value| *value > 0.0).ok_or_else(|| format!("`{field}` must be a positive number"))
}

fn text<'a>(object: &'a Value, field: &str) -> Result<&'a str, String> {
    object[field].as_str().ok_or_else(|| format!("`{field}` must be a string"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{comparison, scale_out};

    #[test]
    fn only_comparisons_with_etcd_get_a_bar() {
        let row = |label, other| {
            let (ours, theirs) = (json!({"ops_per_second": 9000}), json!({"ops_per_second": 2000}));
            json!({"label": label, "compared_with": other, "sinew": ours, "reference": theirs})
        };
        let rows = [row("drawn", "etcd"), row("omitted", "one partition")];
        let svg = comparison(&json!({"reference": "etcd", "machine": {"cores": 2}, "comparisons": rows})).unwrap();
        assert!(svg.contains("drawn"));
        assert!(svg.contains("4.50x (9,000/s)"));
        assert!(!svg.contains("omitted"));
    }

    #[test]
    fn points_are_grouped_into_series() {
        let points = [3, 6].map(|nodes| json!({"series": "factor 3", "nodes": nodes, "ops_per_second": nodes * 100}));
        let svg = scale_out(&json!({"cores_per_node": 0.12, "points": points})).unwrap();
        assert_eq!(svg.matches("factor 3").count(), 1);
    }

    #[test]
    fn empty_results_are_rejected() {
        assert!(comparison(&json!({})).is_err());
        assert!(scale_out(&json!({})).is_err());
    }
}

//! The geometry of line charts, as SVG paths in a box of 1000 by 100 units. Templates add the labels.

use minijinja::{Error, Value, context};
use std::fmt::Write as _;

const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 100.0;
/// The time axis has the first of these lengths that holds all samples.
const SPANS_MS: [f64; 4] = [60_000.0, 120_000.0, 300_000.0, 900_000.0];

/// A sample's time in milliseconds and its value, which is absent if it was not measured.
type Point = (f64, Option<f64>);

/// Plots the `fields` of `samples`, which are in the order of their `time_ms`, on common axes that start at zero.
/// A sample whose field `partial` is true has no values.
pub(super) fn plot(samples: Vec<Value>, fields: Vec<String>, partial: &str) -> Result<Value, Error> {
    let read = |field: &String| -> Result<Vec<Point>, Error> {
        let point = |sample: &Value| {
            let is_partial = sample.get_attr(partial)?.is_true();
            let value = f64::try_from(sample.get_attr(field)?).ok().filter(|_| !is_partial);
            Ok((f64::try_from(sample.get_attr("time_ms")?)?, value))
        };
        samples.iter().map(point).collect()
    };
    let series = fields.iter().map(read).collect::<Result<Vec<_>, _>>()?;

    let points = || series.iter().flatten();
    let end_ms = points().map(|point| point.0).fold(0.0, f64::max);
    let covered_ms = end_ms - points().map(|point| point.0).fold(end_ms, f64::min);
    let span_ms = SPANS_MS.into_iter().find(|span| *span >= covered_ms).unwrap_or(covered_ms);
    let top = round_up(points().filter_map(|point| point.1).fold(0.0, f64::max));

    let (lines, areas): (Vec<_>, Vec<_>) = series.iter().map(|points| draw(points, end_ms, span_ms, top)).unzip();
    Ok(context! { top, span_ms, lines, areas })
}

/// Returns the top of an axis for values up to `highest`: a round number whose half is a round integer too.
fn round_up(highest: f64) -> f64 {
    let magnitude = 10_f64.powf(highest.max(1.0).log10().floor());
    [2.0, 4.0, 6.0, 8.0]
        .into_iter()
        .map(|step| step * magnitude)
        .find(|top| *top >= highest)
        .unwrap_or(10.0 * magnitude)
}

/// Returns the paths of a line and of the area under it. Both are interrupted where a value is absent.
fn draw(points: &[Point], end_ms: f64, span_ms: f64, top: f64) -> (String, String) {
    let x = |time_ms: f64| WIDTH * (1.0 - (end_ms - time_ms) / span_ms);
    let mut line = String::new();
    let mut area = String::new();
    for run in points.split(|point| point.1.is_none()) {
        let Some(first) = run.first() else { continue };
        let mut coordinates = String::new();
        for (time_ms, value) in run {
            let _ = write!(coordinates, " {:.0},{:.1}", x(*time_ms), HEIGHT * (1.0 - value.unwrap_or(0.0) / top));
        }
        // `h0` makes a single point visible.
        let _ = write!(line, "M{coordinates}h0");
        let _ = write!(area, "M{coordinates}V{HEIGHT}H{:.0}Z", x(first.0));
    }
    (line, area)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_ends_at_a_round_number_that_holds_the_highest_value() {
        assert_eq!([0.0, 2.0, 2.1, 85.0, 100.0, 5_300.0].map(round_up), [2.0, 2.0, 4.0, 100.0, 200.0, 6_000.0]);
    }

    #[test]
    fn line_is_interrupted_where_a_value_is_absent() {
        let points = [(0.0, Some(0.0)), (1.0, Some(2.0)), (2.0, None), (4.0, Some(1.0))];
        let (line, area) = draw(&points, 4.0, 4.0, 2.0);
        assert_eq!(line, "M 0,100.0 250,0.0h0M 1000,50.0h0");
        assert_eq!(area, "M 0,100.0 250,0.0V100H0ZM 1000,50.0V100H1000Z");
    }
}

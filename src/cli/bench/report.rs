//! The results of `bench queues`, `moves` and `quotas`: measurements, their baselines and their targets.

use crate::output::{self, OutputFormat};

/// The bound that a measurement should keep.
#[derive(Clone, Copy, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Target {
    RatioAtLeast(f64),
    RatioAtMost(f64),
    /// The ratio differs from 1 by at most this much.
    RatioWithin(f64),
    /// The measurement exceeds its baseline by at most this much.
    ExcessAtMost(f64),
}

/// A measurement and its baseline.
#[derive(serde::Serialize)]
pub(super) struct Comparison {
    /// What was measured, and against what.
    pub(super) measurement: String,
    pub(super) unit: &'static str,
    pub(super) value: f64,
    pub(super) baseline: f64,
    /// Absent if the comparison only helps to explain another.
    pub(super) target: Option<Target>,
}

#[derive(serde::Serialize)]
pub(super) struct Row {
    case: String,
    records: u64,
    #[serde(flatten)]
    comparison: Comparison,
    ratio: f64,
    is_met: Option<bool>,
}

impl Comparison {
    pub(super) fn into_row(self, case: String, records: u64) -> Row {
        let ratio = self.value / self.baseline;
        let is_met = self.target.map(|target| match target {
            Target::RatioAtLeast(bound) => ratio >= bound,
            Target::RatioAtMost(bound) => ratio <= bound,
            Target::RatioWithin(bound) => (ratio - 1.0).abs() <= bound,
            Target::ExcessAtMost(bound) => self.value - self.baseline <= bound,
        });
        Row { case, records, comparison: self, ratio, is_met }
    }
}

/// The results of alternating rounds.
#[derive(Default)]
pub(super) struct Samples {
    pub(super) values: Vec<f64>,
    pub(super) baselines: Vec<f64>,
}

impl Samples {
    /// Compares the medians.
    pub(super) fn compare(self, measurement: &str, unit: &'static str, target: Option<Target>) -> Comparison {
        let measurement = measurement.to_owned();
        Comparison { measurement, unit, value: median(self.values), baseline: median(self.baselines), target }
    }
}

pub(super) fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    let at = |index: usize| samples.get(index).copied().unwrap_or(f64::NAN);
    f64::midpoint(at(samples.len().saturating_sub(1) / 2), at(samples.len() / 2))
}

pub(super) fn print(format: OutputFormat, rows: &[Row]) -> anyhow::Result<()> {
    if format == OutputFormat::Json || rows.is_empty() {
        return rows.iter().try_for_each(|row| output::print_line(serde_json::to_string(row)?));
    }

    let columns = ["CASE", "RECORDS", "MEASUREMENT", "UNIT", "VALUE", "BASELINE", "RATIO", "TARGET", "MET"];
    let cells = rows.iter().map(|Row { case, records, comparison, ratio, is_met }| {
        let Comparison { measurement, unit, value, baseline, target } = comparison;
        let target = target.map(|target| match target {
            Target::RatioAtLeast(bound) => format!("at least {bound}"),
            Target::RatioAtMost(bound) => format!("at most {bound}"),
            Target::RatioWithin(bound) => format!("1 ± {bound}"),
            Target::ExcessAtMost(bound) => format!("at most {bound} {unit} more"),
        });
        vec![
            case.clone(),
            records.to_string(),
            measurement.clone(),
            (*unit).to_owned(),
            format!("{value:.1}"),
            format!("{baseline:.1}"),
            format!("{ratio:.2}"),
            output::or_dash(target),
            output::or_dash(is_met.map(|is_met| if is_met { "yes" } else { "no" })),
        ]
    });
    output::print_line(output::format_table(&columns, cells))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_bench_judges_the_medians_of_its_rounds_against_the_target() {
        let is_met = |target| {
            let samples = Samples { values: vec![900.0, 10.0, 150.0], baselines: vec![110.0, 90.0] };
            samples.compare("", "", Some(target)).into_row(String::new(), 1).is_met.unwrap()
        };
        assert!(is_met(Target::RatioAtLeast(1.5)) && !is_met(Target::RatioAtLeast(1.6)));
        assert!(is_met(Target::RatioAtMost(1.5)) && !is_met(Target::RatioAtMost(1.4)));
        assert!(is_met(Target::ExcessAtMost(50.0)) && !is_met(Target::ExcessAtMost(49.0)));
    }
}

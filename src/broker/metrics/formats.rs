//! The two text formats of a scrape.

use std::collections::BTreeMap;

/// The media type of [`Metrics::encode`](super::Metrics::encode).
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The media type of [`to_prometheus_text`].
pub const CONTENT_TYPE_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Converts the text of [`Metrics::encode`](super::Metrics::encode) to Prometheus' older format: the same samples, with
/// families named like their samples.
pub fn to_prometheus_text(open_metrics: &str) -> String {
    let mut types = BTreeMap::new();
    let declarations = open_metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    types.extend(declarations);

    let sample_name = |family: &str| match types.get(family) {
        Some(&"counter") => format!("{family}_total"),
        Some(&"info") => format!("{family}_info"),
        _ => family.to_owned(),
    };

    let line = |line: &str| match line.strip_prefix("# ").and_then(|rest| rest.split_once(' ')) {
        Some((keyword @ ("HELP" | "TYPE"), rest)) => {
            let (family, rest) = rest.split_once(' ').unwrap_or((rest, ""));
            let rest = if keyword == "TYPE" && rest == "info" { "gauge" } else { rest };
            Some(format!("# {keyword} {} {rest}\n", sample_name(family)))
        }
        _ if line.starts_with('#') => None,
        _ => Some(format!("{line}\n")),
    };

    open_metrics.lines().filter_map(line).collect()
}

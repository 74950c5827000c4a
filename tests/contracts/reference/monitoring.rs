//! Checks the queries of the alert rules and the dashboard in `config/monitoring` against the exported metrics.

use super::{page::read, scrape_every_metric};
use highwater::{
    client::Code,
    metrics::{RequestClass, RequestProtocol},
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The labels that Prometheus adds to every series.
const TARGET_LABELS: [&str; 2] = ["job", "instance"];
/// The keywords of PromQL that a list of labels follows.
const GROUPING_KEYWORDS: [&str; 4] = ["by", "without", "on", "ignoring"];
/// The other words of PromQL that may appear without an opening parenthesis after them.
const KEYWORDS: [&str; 7] = ["and", "or", "unless", "bool", "sum", "max", "min"];

/// The label names of each series name.
type Series = BTreeMap<String, BTreeSet<String>>;

fn exported_series() -> Series {
    let mut series = Series::new();
    // Prometheus records `up` itself.
    let scrape = scrape_every_metric() + "up 1\n";
    for line in scrape.lines().filter(|line| !line.starts_with('#')) {
        let name = line.split(['{', ' ']).next().unwrap();
        let labels = line.split(['{', ',']).filter_map(|label| Some(label.split_once('=')?.0));
        series.entry(name.into()).or_default().extend(labels.chain(TARGET_LABELS).map(String::from));
    }
    series
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns what is wrong with a query, and with the labels that the texts of its alert or graph use.
fn problems(query: &str, mut used_labels: Vec<String>, series: &Series) -> Vec<String> {
    let mut problems = Vec::new();
    let mut known_labels = BTreeSet::new();
    let mut rest = query;
    while let Some(start) = rest.find(|c| is_word_char(c) || c == '[') {
        rest = &rest[start..];
        if rest.starts_with('[') {
            rest = rest.split_once(']').unwrap().1;
            continue;
        }

        let (word, after) = rest.split_at(rest.find(|c| !is_word_char(c)).unwrap_or(rest.len()));
        rest = after;
        if GROUPING_KEYWORDS.contains(&word) {
            let (list, after) = rest.split_once(')').unwrap();
            used_labels.extend(list.split(|c| !is_word_char(c)).filter(|it| !it.is_empty()).map(String::from));
            rest = after;
        } else if let Some(labels) = series.get(word) {
            known_labels.extend(labels);
            if let Some((selector, after)) = rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
                problems.extend(selector.split(',').filter_map(|matcher| check_matcher(word, matcher, labels)));
                rest = after;
            }
        } else if !(rest.starts_with('(') || KEYWORDS.contains(&word) || word.parse::<u64>().is_ok()) {
            problems.push(format!("no metric {word}"));
        }
    }

    let unknown = used_labels.iter().filter(|label| !known_labels.contains(label));
    problems.extend(unknown.map(|label| format!("no metric of the query has the label {label}")));
    problems
}

/// Checks a matcher such as `request=~"produce|fetch"`.
fn check_matcher(metric: &str, matcher: &str, labels: &BTreeSet<String>) -> Option<String> {
    let (name, values) = matcher.split_once('"').unwrap();
    let name = name.trim_matches(|c| !is_word_char(c));
    if !labels.contains(name) {
        return Some(format!("{metric} has no label {name}"));
    }

    let known: Vec<&str> = match name {
        "protocol" => RequestProtocol::LABELS.into(),
        "request" => RequestClass::LABELS.into(),
        "error" => Code::ALL.iter().map(|code| code.name()).collect(),
        _ => return None,
    };
    let unknown = values.trim_end_matches('"').split('|').find(|value| !known.contains(value))?;
    Some(format!("the label {name} has no value {unknown}"))
}

/// Returns the word after each occurrence of `prefix`.
fn words_after(text: &str, prefix: &str) -> Vec<String> {
    text.split(prefix).skip(1).map(|rest| rest.chars().take_while(|c| is_word_char(*c)).collect()).collect()
}

#[test]
fn alert_rules_use_only_exported_metrics_and_labels_and_are_documented() {
    let series = exported_series();
    let rules = read("config/monitoring/alerts.yml");
    let page = read("docs/operations/monitoring.md");
    assert!(rules.contains("- alert: "));

    for rule in rules.split("- alert: ").skip(1) {
        let (name, rule) = rule.split_once('\n').unwrap();
        let query = rule.split_once("expr:").unwrap().1.split_once("labels:").unwrap().0;
        let query = query.split("for:").next().unwrap();
        assert_eq!(problems(query, words_after(rule, "$labels."), &series), [""; 0], "{name}");
        assert!(page.contains(&format!("`{name}`")), "describe {name} in monitoring.md");
    }
}

#[test]
fn dashboard_uses_only_exported_metrics_and_labels() {
    let series = exported_series();
    let dashboard: Value = serde_json::from_str(&read("config/monitoring/dashboard.json")).unwrap();

    for panel in dashboard["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] != "row") {
        for target in panel["targets"].as_array().unwrap() {
            let legend = words_after(target["legendFormat"].as_str().unwrap_or_default(), "{{");
            assert_eq!(problems(target["expr"].as_str().unwrap(), legend, &series), [""; 0], "{}", panel["title"]);
        }
    }

    for variable in dashboard["templating"]["list"].as_array().unwrap().iter().filter(|it| it["type"] == "query") {
        let (query, label) = variable["query"].as_str().unwrap().rsplit_once(", ").unwrap();
        assert_eq!(problems(query, vec![label.trim_end_matches(')').into()], &series), [""; 0], "{variable}");
    }
}

#[test]
fn query_check_finds_unknown_metrics_labels_and_label_values() {
    let query =
        r#"sum by (topic) (rate(highwater_request_errors_total{api="a",request=~"fetch|b"}[5m])) / highwater_c"#;
    let expected = [
        "highwater_request_errors_total has no label api",
        "the label request has no value b",
        "no metric highwater_c",
        "no metric of the query has the label topic",
    ];
    assert_eq!(problems(query, Vec::new(), &exported_series()), expected);
}

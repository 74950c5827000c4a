//! Checks the reference pages in `docs/reference` against the code, and the links of the whole manual.
//!
//! The parts of a page between `<!-- generated -->` and `<!-- /generated -->` are built here; to rewrite them, run
//! `UPDATE_DOCS=1 cargo test --test contracts reference`. Hand-written tables must have a row for each name in the code.

mod command_line;
mod copies;
mod limits;
mod links;
// Some of the process metrics exist only on Linux.
#[cfg(target_os = "linux")]
mod monitoring;
mod page;
mod protocol;
mod releases;

use highwater::{
    NodeId,
    advice::Advice,
    client::{ErrorCode, Refused, RequestError},
    config::Config,
    metrics::{self, Metrics},
    types::QueueMode,
};
use highwater_protocol::types::{
    queue_table::QUEUE_OPTIONS,
    setting_table::{SETTINGS, SettingDef, Unset},
};
use page::{assert_generated, assert_rows, between, declarations, doc_of, files, read, row, table};

#[test]
fn configuration_reference_page_matches_the_config_file_template() {
    let template = read("config/highwater.toml");
    let fields: Vec<_> = files("src/broker/config", ".rs").iter().flat_map(|path| declarations(path)).collect();
    let defaults = Config::parse("", "empty.toml").unwrap();
    assert_eq!(Config::parse(&template, "highwater.toml").unwrap(), defaults);

    let mut text = String::new();
    let mut comment = String::new();
    let mut sections = Vec::new();
    let mut is_repeated = false;
    for line in template.lines() {
        if let Some(words) = line.strip_prefix("# ").filter(|words| !words.starts_with("---")) {
            comment += &format!("{words} ");
            continue;
        }
        if line == "#" {
            continue;
        }

        let comment = std::mem::take(&mut comment);
        if line.starts_with('[') {
            is_repeated = sections.contains(&line);
            sections.push(line);
            if !is_repeated {
                text += &format!("\n### `{line}`\n\n{}\n\n{}", comment.trim(), table("Key|Default|Description"));
            }
        } else if let Some((key, value)) = line.split_once(" = ").filter(|_| !is_repeated && !line.starts_with(' ')) {
            let (key, default) = match key.strip_prefix('#') {
                Some(optional) => (optional, "none".into()),
                None if key == "seeds" => (key, "see [Seeds](#seeds)".into()),
                None if key == "kind" || key == "bind" => (key, "required".into()),
                None => (key, format!("`{value}`")),
            };
            // Several sections have keys of the same name.
            let section = format!("pub struct {} {{", sections[sections.len() - 1].trim_matches(['[', ']']));
            let fields = &fields[fields.iter().position(|item| item.line.eq_ignore_ascii_case(&section)).unwrap()..];
            let description = if comment.is_empty() { doc_of(fields, &format!("pub {key}:")) } else { &comment };
            text += &row(&[&format!("`{key}`"), &default, description]);
        }
    }

    let listeners = defaults
        .listeners
        .0
        .iter()
        .map(|it| row(&[&format!("`{:?}`", it.kind).to_lowercase(), &format!("`{}`", it.bind)]));
    assert_generated("configuration", &[text, table("Kind|Address") + &listeners.collect::<String>()]);
    assert_rows("configuration", defaults.to_toml().lines().filter_map(|line| Some(line.split_once(" = ")?.0)));
}

#[test]
fn reference_page_for_topic_settings_lists_every_setting() {
    let code = |text: &str| format!("`{text}`");

    let mut settings = table("Name|Values|Default|Kafka's name|Description");
    for SettingDef { name, values, default, kafka, description, since: _ } in SETTINGS {
        let default = match default {
            Unset::Value(value) => value,
            Unset::NodeConfig if !name.starts_with("retention.") => "the [node's](configuration.md#topics)",
            Unset::NodeConfig => "the [node's](configuration.md#retention)",
            Unset::Unmarked => "not set",
        };
        let kafka =
            kafka.as_ref().map(|config| if config.name == *name { "the same".into() } else { code(config.name) });
        settings += &row(&[&code(name), &values.expected(), default, &kafka.unwrap_or_default(), description]);
    }

    let mut options = table("Option|Values|Default|Description");
    for option in QUEUE_OPTIONS {
        let default = option.default_value().unwrap_or("not set".into());
        options += &row(&[&code(option.name), &option.expected(), &default, option.description]);
    }

    assert_generated("topic-settings", &[settings, options]);
    assert_rows("topic-settings", QueueMode::ALL.map(QueueMode::name));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "some of the process metrics exist only on Linux")]
fn metrics_reference_page_lists_every_exported_metric() {
    let scrape = scrape_every_metric();
    for (file, families, prefix) in [
        ("mod", "MetricFamilies", ""),
        ("health", "HealthMetrics", ""),
        ("storage", "StorageMetrics", ""),
        ("archive", "ArchiveMetrics", "archive_"),
    ] {
        let path = format!("src/broker/metrics/{file}.rs");
        for field in between(&read(&path), &format!("pub struct {families} {{"), "\n}").lines() {
            let name = field.trim().strip_prefix("pub ").and_then(|field| Some(field.split_once(':')?.0));
            let nested = ["health", "storage", "paths", "mirrors", "archive", "activity"];
            if let Some(name) = name.filter(|name| !nested.contains(name)) {
                let metric = format!("highwater_{prefix}{name}");
                assert!(scrape.contains(&metric), "give {metric} a sample in scrape_every_metric");
            }
        }
    }

    let mut current = table("Metric|Type|Labels|Description");
    let mut deprecated = table("Deprecated name|Use instead");
    for family in scrape.split("# HELP ").skip(1) {
        let [help, kind, sample] = family.lines().take(3).collect::<Vec<_>>().try_into().unwrap();
        let (name, help) = help.split_once(' ').unwrap();
        let labels = sample.split(['{', ',']).filter_map(|label| Some(format!("`{}`", label.split_once('=')?.0)));

        let (kind, labels) = (kind.rsplit(' ').next().unwrap(), labels.collect::<Vec<_>>().join(", "));
        match help.trim_end_matches('.').strip_prefix("Deprecated alias of ") {
            Some(new) if kind == "counter" => deprecated += &row(&[&format!("`{name}`"), &format!("`{new}_total`")]),
            Some(new) => deprecated += &row(&[&format!("`{name}`"), &format!("`{new}`")]),
            None => current += &row(&[&format!("`{name}`"), kind, &labels, help]),
        }
    }

    assert_generated("metrics", &[current, deprecated]);
}

/// Scrapes a registry in which each family with labels has a sample: an empty family is not exported.
fn scrape_every_metric() -> String {
    let registry = Metrics::new(NodeId(1));
    macro_rules! add_sample {
        ($labels:expr => $($family:ident),+) => { $(drop(registry.$family.get_or_create(&$labels));)+ };
    }

    registry
        .mirrors
        .lag_records
        .replace([(metrics::MirroredTopicLabels { mirror: String::new(), topic: String::new() }, 0)]);
    for gauges in [&registry.mirrors.fetch_age_seconds, &registry.mirrors.problems] {
        gauges.replace([(metrics::MirrorLabel { mirror: String::new() }, 0)]);
    }
    drop(registry.archive.requests.get_or_create(&metrics::StoreRequestLabels { operation: "", result: "" }));
    registry.archive.topic_bytes.replace([(metrics::TopicLabel { topic: String::new() }, 0)]);
    registry.paths.sample(&[Default::default()]);
    let any = String::new;
    add_sample!(metrics::ReasonLabel { reason: "" } => produce_rejected, connections_rejected);
    add_sample!(metrics::TopicLabel { topic: any() } => topic_produce_records, topic_produce_bytes, topic_fetch_bytes);
    add_sample!(metrics::ListenerLabel { listener: any() } => certificate_expiration_timestamp_seconds);
    add_sample!(metrics::PoolLabel { pool: "" } => pool_used_bytes, pool_size_bytes);
    add_sample!(metrics::PeerStateLabel { state: "" } => peers);
    add_sample!(metrics::QuotaLabel { quota: "" } => throttled_seconds);
    add_sample!(metrics::TransactionLabel { outcome: "" } => transactions);

    registry.topic_stored_bytes.replace([(metrics::TopicLabel { topic: any() }, 0)]);
    for gauges in [&registry.group_lag_records, &registry.group_lag_seconds] {
        gauges.replace([(metrics::ConsumerGroupLabels { group: any(), topic: any() }, 0)]);
    }
    let health = &registry.health;
    health.set_problems(&[]);
    for gauges in [&health.replicas_out_of_sync, &health.replica_lag_seconds, &health.replica_lag_entries] {
        gauges.replace([(metrics::ReplicaNodeLabel { replica_node: 1 }, 0)]);
    }
    registry.storage.background_task_behind.replace([(metrics::TaskLabel { task: "" }, 0)]);
    let damage = metrics::DamageLabels { raft_group: any(), offsets: any(), state: "" };
    registry.storage.damaged_offsets.replace([(damage, 0)]);
    let now = highwater_raft::clock::now();
    registry.request.record(metrics::RequestProtocol::Native, metrics::RequestClass::Other, now, Some(""));
    registry.queue.publish(vec![(metrics::QueueLabels { topic: any(), queue: any() }, Default::default())]);
    metrics::to_prometheus_text(&registry.encode())
}

#[test]
fn error_reference_page_lists_every_error_code() {
    let source = declarations("src/protocol/api/error.rs");

    let mut text = table("Number|Name|Meaning|Retriable|What to do");
    for &code in ErrorCode::ALL {
        let number = u16::from(code).to_string();
        let declared = source.iter().find(|it| between(&it.line, " = ", ",").replace('_', "") == number).unwrap();
        let advice = RequestError::Refused { refused: Refused::with_error_code(code, "") }.advice();
        text += &row(&[
            &number,
            &format!("`{code}`"),
            &declared.doc,
            if code.is_retriable() { "yes" } else { "no" },
            &format!("{}.", capitalize(&advice)),
        ]);
    }

    assert_generated("errors", &[text]);
}

fn capitalize(text: &str) -> String {
    text[..1].to_uppercase() + &text[1..]
}

//! The log filter of `RUST_LOG`.
//!
//! A log target is the path of a module. Releases up to 0.1.2 were one crate, so their filters name targets such as
//! `highwater::queue`. Those are translated.

use tracing_subscriber::EnvFilter;

/// Targets of those releases below `highwater::`, and the current targets of their code.
const MOVED_TARGETS: &[(&str, &[&str])] = &[
    ("auth", &["highwater_broker::security::auth"]),
    ("broker", &["highwater_broker::operations", "highwater_broker::security::acl"]),
    ("chaos", &["highwater_harness"]),
    ("cli", &["highwater_cli"]),
    ("client", &["highwater_client"]),
    ("consumer_group", &["highwater_broker::consumer_group"]),
    ("controller", &["highwater_broker::controller"]),
    ("embed", &["highwater_node::embed", "highwater_client::actors"]),
    ("gateway", &["highwater_gateway"]),
    ("node", &["highwater_node"]),
    ("partition", &["highwater_broker::partition", "highwater_broker::compaction"]),
    ("peer", &["highwater_broker::peer"]),
    ("queue", &["highwater_broker::queue"]),
    ("quota", &["highwater_broker::quota"]),
    ("replica", &["highwater_broker::replica"]),
    ("routing", &["highwater_gateway::routing"]),
    ("runtime", &["highwater_broker::runtime"]),
    ("session", &["highwater_broker::session"]),
    ("tls", &["highwater_protocol::tls"]),
    ("wire", &["highwater_protocol::wire"]),
];

/// Modules that moved into a folder within their crate: the old parent, the current one, and their names.
const NESTED_TARGETS: &[(&str, &str, &[&str])] = &[
    ("client", "highwater_client::connection", &["login", "pool"]),
    (
        "node",
        "highwater_node::cluster",
        &["address_book", "bootstrap", "cluster_upkeep", "leader_balancer", "member_changes", "membership"],
    ),
    ("node", "highwater_node::monitoring", &["disk_monitor", "health_monitor"]),
    ("node", "highwater_node::recovery", &["rollback_detection", "segment_repair"]),
    ("partition", "highwater_broker", &["compaction"]),
];

/// Returns the filter of `RUST_LOG`, or `None` if the variable is unset or invalid.
pub(super) fn from_environment() -> Option<EnvFilter> {
    parse(&std::env::var(EnvFilter::DEFAULT_ENV).ok()?)
}

fn parse(filter: &str) -> Option<EnvFilter> {
    let directives: Vec<_> = filter.split(',').flat_map(with_current_target).collect();
    EnvFilter::try_new(directives.join(",")).ok()
}

/// Returns the directives that mean today what `directive` meant in a release that was one crate.
fn with_current_target(directive: &str) -> Vec<String> {
    let moved = directive.trim().strip_prefix("highwater::").and_then(|path| {
        let (module, rest) = split_first_name(path);
        let (submodule, _) = split_first_name(rest.trim_start_matches(':'));
        let nested = NESTED_TARGETS.iter().find(|(old, _, names)| *old == module && names.contains(&submodule));
        if let Some((_, parent, _)) = nested {
            return Some(vec![format!("{parent}{rest}")]);
        }

        let (_, targets) = MOVED_TARGETS.iter().find(|(old, _)| *old == module)?;
        Some(targets.iter().map(|target| format!("{target}{rest}")).collect())
    });
    moved.unwrap_or_else(|| vec![directive.to_owned()])
}

fn split_first_name(path: &str) -> (&str, &str) {
    path.split_at(path.find([':', '=', '[']).unwrap_or(path.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::{Level, enabled};
    use tracing_subscriber::layer::SubscriberExt as _;

    fn with_filter(filter: &str, test: impl FnOnce()) {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(parse(filter).unwrap()), test);
    }

    #[test]
    fn filter_with_targets_of_a_single_crate_release_selects_the_moved_modules() {
        with_filter(
            "warn,highwater::queue=debug,highwater::gateway::kafka,highwater::audit=info,highwater::node::bootstrap=info",
            || {
                assert!(enabled!(target: "highwater_broker::queue::leases", Level::DEBUG));
                assert!(enabled!(target: "highwater_gateway::kafka::fetch", Level::TRACE));
                assert!(enabled!(target: "highwater::audit", Level::INFO));
                assert!(enabled!(target: "highwater_node::cluster::bootstrap", Level::INFO));
                assert!(!enabled!(target: "highwater_broker::partition", Level::INFO));
                assert!(!enabled!(target: "highwater_gateway::amqp", Level::INFO));
            },
        );
    }

    #[test]
    fn target_highwater_selects_every_crate() {
        with_filter("off,highwater=debug", || {
            assert!(enabled!(target: "highwater_broker::queue", Level::DEBUG));
            assert!(enabled!(target: module_path!(), Level::DEBUG));
            assert!(!enabled!(target: "openraft", Level::ERROR));
        });
    }
}

//! Selection of the nodes that a command contacts first, and of the CA that must have signed their certificates.
//!
//! **Invariant:** an option outranks the environment, so `--cluster` never reaches the nodes of `$HIGHWATER_SERVER`.

use super::{
    GLOBAL_OPTIONS,
    config::parse_server_address,
    find::{self, ClusterFile},
};
use anyhow::anyhow;
use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

const SERVER_VARIABLE: &str = "HIGHWATER_SERVER";
const CA_VARIABLE: &str = "HIGHWATER_CA";

/// Whether a variable keeps commands without `--cluster` from using the cluster of `highwater dev`.
pub(super) fn is_selected_by_environment() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    ["HIGHWATER_CLUSTER", SERVER_VARIABLE, CA_VARIABLE].into_iter().any(is_set)
}

/// The options that name nodes directly.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub(super) struct ServerOptions {
    /// Nodes to contact, separated by commas; the first to respond is used. The default port is 7420 [default:
    /// $HIGHWATER_SERVER]
    #[arg(
        long = "server",
        global = true,
        help_heading = GLOBAL_OPTIONS,
        value_name = "HOST[:PORT]",
        value_delimiter = ',',
        value_parser = parse_server_address
    )]
    pub(super) servers: Vec<String>,
    /// Certificate of the cluster's CA, which verifies the nodes [default: $HIGHWATER_CA, then that of --cluster]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "FILE")]
    pub(super) ca: Option<PathBuf>,
}

impl ServerOptions {
    /// Completes the options from the environment, unless `cluster`, the value of `--cluster`, is given.
    pub(super) fn or_environment(&self, cluster: Option<&Path>) -> anyhow::Result<Self> {
        self.or_variables(|name| std::env::var_os(name).filter(|value| cluster.is_none() && !value.is_empty()))
    }

    fn or_variables(&self, variable: impl Fn(&str) -> Option<OsString>) -> anyhow::Result<Self> {
        let servers = match variable(SERVER_VARIABLE).filter(|_| self.servers.is_empty()) {
            Some(list) => {
                let parsed: Result<_, _> = list.to_string_lossy().split(',').map(parse_server_address).collect();
                parsed.map_err(|problem| anyhow!("${SERVER_VARIABLE}: {problem}"))?
            }
            None => self.servers.clone(),
        };
        Ok(Self { servers, ca: self.ca.clone().or_else(|| variable(CA_VARIABLE).map(PathBuf::from)) })
    }

    /// Finds the cluster. What these options leave open comes from the cluster file.
    pub(super) fn find_cluster(&self, cluster: Option<&Path>) -> anyhow::Result<ClusterFile> {
        if self.servers.is_empty() {
            return find::find_cluster_file_with_ca(cluster, self.ca.as_deref());
        }

        let ca = match &self.ca {
            Some(ca) => ca.clone(),
            None => find::find_cluster_file(cluster).map(|file| file.ca).map_err(|_| {
                anyhow!("--server needs the certificate of the cluster's CA; add --ca FILE or set ${CA_VARIABLE}")
            })?,
        };
        Ok(ClusterFile {
            name: String::new(),
            ca,
            debug_build: false,
            nodes: Vec::new(),
            fallback_addresses: self.servers.clone(),
            from_dev: false,
        })
    }

    /// Returns the variables to set, or with `None` to remove, so that a child process selects the same nodes and CA.
    pub(super) fn child_variables(&self, cluster: Option<&Path>) -> [(&'static str, Option<OsString>); 2] {
        let Self { servers, ca } = self.or_environment(cluster).unwrap_or_default();
        [
            (SERVER_VARIABLE, (!servers.is_empty()).then(|| servers.join(",").into())),
            (CA_VARIABLE, ca.and_then(|ca| std::path::absolute(ca).ok()).map(OsString::from)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn parse(arguments: &str) -> Result<ServerOptions, clap::Error> {
        let line = format!("highwater cluster status {arguments}");
        crate::cli::Args::try_parse_from(line.split_whitespace()).map(|args| args.target)
    }

    #[test]
    fn server_option_takes_names_and_ip_addresses_with_or_without_a_port() {
        let servers = parse("--server a,b:1,127.0.0.1,::1 --server [::1],[::1]:2").unwrap().servers;
        assert_eq!(servers, ["a:7420", "b:1", "127.0.0.1:7420", "[::1]:7420", "[::1]:7420", "[::1]:2"]);

        for invalid in ["a,,b", "a:", "a:0", "a:70000", "quic://a", "0.0.0.0", "[a]"] {
            assert!(parse(&format!("--server {invalid}")).is_err(), "{invalid}");
        }
    }

    #[test]
    fn server_and_ca_options_outrank_their_variables() {
        let variables = |name: &str| Some(OsString::from(if name == SERVER_VARIABLE { "x, y:1" } else { "env.pem" }));
        let resolve = |arguments| parse(arguments).unwrap().or_variables(variables).unwrap();
        assert_eq!(resolve(""), parse("--server x,y:1 --ca env.pem").unwrap());
        assert_eq!(resolve("--server a --ca a.pem"), parse("--server a --ca a.pem").unwrap());

        let invalid = ServerOptions::default().or_variables(|_| Some("a:b".into())).unwrap_err();
        assert!(invalid.to_string().starts_with("$HIGHWATER_SERVER: invalid address"), "{invalid}");
    }

    #[test]
    fn server_option_without_any_ca_is_an_error() {
        let missing = Some(Path::new("/nowhere/dev.toml"));
        let error = parse("--server a").unwrap().find_cluster(missing).unwrap_err();
        assert!(error.to_string().contains("add --ca FILE"), "{error}");

        let cluster = parse("--server a,b --ca ca.pem").unwrap().find_cluster(missing).unwrap();
        assert_eq!(cluster.addresses(), ["a:7420", "b:7420"]);
    }
}

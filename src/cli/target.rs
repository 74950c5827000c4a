//! The options that select a cluster. `client::locator` gives them their meaning.
//!
//! **Invariant:** an option outranks the environment, so `--cluster` never reaches the nodes of `$HIGHWATER_SERVER`.

use super::{CommandContext, GLOBAL_OPTIONS, error_with_advice, waiting};
use highwater_client::{
    Builder, Client, TokioHost,
    locator::{
        self, CA_VARIABLE, CLUSTER_VARIABLE, ClusterFile, Environment, SERVER_VARIABLE, Selection, parse_server_address,
    },
};
use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Whether a variable keeps commands without `--cluster` from using the cluster of `highwater dev`.
pub(super) fn is_selected_by_environment() -> bool {
    let environment = Environment::of_process();
    [CLUSTER_VARIABLE, SERVER_VARIABLE, CA_VARIABLE].into_iter().any(|name| environment.get(name).is_some())
}

/// Returns the value of `--cluster` for a child process, which may change its working directory.
pub(super) fn for_child(cluster: &Path) -> PathBuf {
    locator::with_absolute_paths(cluster.as_os_str()).into()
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
    /// Combines these options with `cluster`, the value of `--cluster`.
    fn selection(&self, cluster: Option<&Path>) -> Selection {
        Selection { locator: cluster.map(OsString::from), servers: self.servers.clone(), ca: self.ca.clone() }
    }

    /// Returns the variables to set, or with `None` to remove, so that a child process selects the same nodes and CA.
    pub(super) fn child_variables(&self, cluster: Option<&Path>) -> [(&'static str, Option<OsString>); 2] {
        let environment = Environment::of_process();
        let selection = self.selection(cluster);
        let Selection { servers, ca, .. } = selection.or_variables(&environment).unwrap_or_default();

        // Even under `--cluster`, the variable supplies the CA of a locator that has none.
        let lacks_ca = || selection.locate(&environment).is_ok_and(|target| target.ca().is_none());
        let ca = ca.or_else(|| environment.get(CA_VARIABLE).filter(|_| lacks_ca()).map(PathBuf::from));
        [
            (SERVER_VARIABLE, (!servers.is_empty()).then(|| servers.join(",").into())),
            (CA_VARIABLE, ca.and_then(|ca| std::path::absolute(ca).ok()).map(OsString::from)),
        ]
    }
}

impl CommandContext {
    /// Finds the cluster that the options and the environment select.
    pub(super) fn find_cluster(&self) -> anyhow::Result<ClusterFile> {
        let target = self.target.selection(self.cluster.as_deref()).locate(&Environment::of_process());
        Ok(target.map_err(error_with_advice)?.cluster)
    }

    /// Connects to the cluster that the options and the environment select.
    pub(super) async fn connect_with(&self, builder: Builder) -> anyhow::Result<Client> {
        // A command keeps its runtime running, so the client needs no thread of its own.
        self.connect_as_library(builder.host(Arc::new(TokioHost::current()))).await
    }

    /// Like [`connect_with`](Self::connect_with), with the threads that the client has in an application.
    pub(super) async fn connect_as_library(&self, mut builder: Builder) -> anyhow::Result<Client> {
        let environment = Environment::of_process();
        let target = self.target.selection(self.cluster.as_deref()).locate(&environment).map_err(error_with_advice)?;

        // The parser fills in variables as if they were options, but a variable must not outrank the locator.
        let is_variable = self.certificate.as_deref().map(Path::as_os_str) == environment.get("HIGHWATER_CERTIFICATE");
        if !(is_variable && target.access.certificate.is_some())
            && let Some(identity) = self.load_identity()?
        {
            builder = builder.identity(identity);
        }

        if let Some(credentials) = self.login.credentials()? {
            builder = builder.credentials(credentials);
        }

        let notice = || Some(format!("connecting to {}", target.cluster.addresses().join(" or ")));
        waiting::with_wait_notice(notice, target.connect(builder, &environment)).await.map_err(error_with_advice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn parse(arguments: &str) -> Result<ServerOptions, clap::Error> {
        let line = format!("highwater cluster status {arguments}");
        crate::Args::try_parse_from(line.split_whitespace()).map(|args| args.context.target)
    }

    #[test]
    fn server_option_takes_names_and_ip_addresses_with_or_without_a_port() {
        let servers = parse("--server a,b:1,127.0.0.1,::1 --server [::1],[::1]:2").unwrap().servers;
        assert_eq!(servers, ["a:7420", "b:1", "127.0.0.1:7420", "[::1]:7420", "[::1]:7420", "[::1]:2"]);

        for invalid in ["a,,b", "a:", "a:0", "a:70000", "quic://a", "0.0.0.0", "[a]"] {
            assert!(parse(&format!("--server {invalid}")).is_err(), "{invalid}");
        }
    }
}

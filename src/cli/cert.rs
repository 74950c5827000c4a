//! `highwater cert`: creates the cluster's certificate authority (CA), and certificates for its nodes and clients.

use super::output::{self, OutputFormat};
use highwater_protocol::{
    limits,
    tls::{self, Authority, CLIENT_FOR_DAYS_DEFAULT, FOR_DAYS_DEFAULT, TlsError},
    types::NodeId,
};
use highwater_raft::env::Env;
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

/// Subcommands of `highwater cert`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Create the certificate authority (CA) that signs all other certificates; do not store its key on the nodes
    Ca {
        #[command(flatten)]
        place: CertOptions,
    },
    /// Create node certificates
    Node {
        #[command(flatten)]
        place: CertOptions,
        /// Node id; can be repeated
        #[arg(
            long = "node",
            value_name = "ID",
            required = true,
            value_parser = clap::value_parser!(u32).range(1..NODE_ID_END)
        )]
        nodes: Vec<u32>,
        /// Host name or IP address that clients use to reach the node (localhost and 127.0.0.1 are always included);
        /// can be repeated, and applies to every --node, with {id} replaced by its id
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Create a client certificate
    Client {
        #[command(flatten)]
        place: CertOptions,
        /// Client name
        #[arg(long, value_name = "NAME")]
        name: String,
    },
    /// Revoke certificates; writes revoked.pem, to be set as `revoked` in [tls] of the nodes' config files
    Revoke {
        #[command(flatten)]
        place: CertOptions,
        /// Certificates to revoke; earlier revocations are kept
        #[arg(value_name = "FILE.pem", required = true)]
        certificates: Vec<PathBuf>,
    },
}

/// Stands for the node's id in `--host`.
const ID_PLACEHOLDER: &str = "{id}";

/// The cluster name in the config files that come with the program.
const CLUSTER_NAME_DEFAULT: &str = "highwater";

/// Options of all `cert` subcommands: the directory, the cluster's name and the validity.
#[derive(clap::Args)]
pub(super) struct CertOptions {
    /// Cluster name, as in [cluster] of the config files
    #[arg(long, default_value = CLUSTER_NAME_DEFAULT, value_name = "NAME")]
    cluster_name: String,
    /// Certificate directory
    #[arg(long, default_value = "highwater-certs", value_name = "DIR")]
    out: PathBuf,
    /// Validity period in days [default: ten years; one year for clients]
    #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..))]
    days: Option<u32>,
}

/// The exclusive upper bound of node ids in certificates.
const NODE_ID_END: i64 = limits::NODE_ID_END as i64;

impl CertOptions {
    /// Returns the command to suggest next, with this directory and cluster name.
    fn suggested_next_command(&self) -> String {
        let mut command = format!("highwater cert node --out {}", output::shell_quote(&self.out.display().to_string()));
        if self.cluster_name != CLUSTER_NAME_DEFAULT {
            command += &format!(" --cluster-name {}", self.cluster_name);
        }
        command + " --node 1 --node 2 --node 3"
    }
}

pub(super) fn run(output: OutputFormat, command: Command) -> anyhow::Result<ExitCode> {
    let created = execute(command).map_err(super::error_with_advice)?;
    output.print_value(&created, || {
        let files = created.iter().flat_map(|created| [Some(&created.certificate), created.key.as_ref()]).flatten();
        files.map(|file| file.display().to_string()).collect::<Vec<_>>().join("\n")
    })?;
    Ok(ExitCode::SUCCESS)
}

fn execute(command: Command) -> Result<Vec<CertFiles>, TlsError> {
    let mut created = Vec::new();
    let now_ms = Env::real().now_ms();

    match command {
        Command::Ca { place } => {
            let written = Authority::create(&place.cluster_name, place.days.unwrap_or(FOR_DAYS_DEFAULT), now_ms)?
                .write(&place.out)?;
            created.push(CertFiles::from(written));
            super::output::eprint_line(format!("next: {}", place.suggested_next_command()));
        }
        Command::Node { place, nodes, hosts } => {
            let authority = Authority::read(&place.out, &place.cluster_name, now_ms)?;
            shared_hosts_warning(&nodes, &hosts).into_iter().for_each(output::eprint_line);
            for node in nodes {
                let hosts: Vec<_> = hosts.iter().map(|host| host.replace(ID_PLACEHOLDER, &node.to_string())).collect();
                let issued = authority.issue_node(NodeId(node), &hosts, place.days.unwrap_or(FOR_DAYS_DEFAULT))?;
                created.push(replace(&issued, &place.out, &format!("node-{node}"))?);
                super::output::eprint_line(format!(
                    "to run node {node} on another machine, copy ca.pem, node-{node}.pem and node-{node}.key there, \
                     but no other key"
                ));
            }
        }
        Command::Client { place, name } => {
            let authority = Authority::read(&place.out, &place.cluster_name, now_ms)?;
            let issued = authority.issue_client(&name, place.days.unwrap_or(CLIENT_FOR_DAYS_DEFAULT))?;
            created.push(replace(&issued, &place.out, &format!("client-{name}"))?);
        }
        Command::Revoke { place, certificates } => {
            let authority = Authority::read(&place.out, &place.cluster_name, now_ms)?;
            created.push(CertFiles { certificate: authority.write_revoked(&place.out, &certificates)?, key: None });
        }
    }
    Ok(created)
}

/// Writes a certificate and its key. An earlier certificate of the same name stays valid, so a copy is kept.
fn replace(issued: &tls::Issued, directory: &Path, stem: &str) -> Result<CertFiles, TlsError> {
    if let Some(copy) = tls::keep_replaced_certificate(directory, stem)? {
        output::eprint_line(format!("the previous certificate stays valid until you revoke {}", copy.display()));
    }
    issued.write(directory, stem).map(CertFiles::from)
}

/// Returns a warning if there are fewer hosts than nodes, which is right only for nodes that share a machine.
fn shared_hosts_warning(nodes: &[u32], hosts: &[String]) -> Option<String> {
    let is_shared = !hosts.iter().any(|host| host.contains(ID_PLACEHOLDER));
    (is_shared && (1..nodes.len()).contains(&hosts.len())).then(|| {
        format!(
            "warning: all {} certificates are valid only for {}; clients reject a node that advertises another host. \
             For nodes on different machines, run this command once per node with its \
             own --host, or put {ID_PLACEHOLDER} in the name",
            nodes.len(),
            hosts.join(" and ")
        )
    })
}

/// Creates the certificates for a local cluster of nodes 1 to `nodes`, signed by the existing CA if there is one.
/// `host` gives the name by which clients reach a node, in addition to this machine's own names.
///
/// # Errors
/// When the directory cannot be written, or the CA in it belongs to another cluster.
pub fn create_certificates(
    directory: &Path,
    cluster: &str,
    nodes: u16,
    host: impl Fn(u32) -> Option<String>,
) -> anyhow::Result<()> {
    Authority::write_local_cluster(directory, cluster, nodes, Env::real().now_ms(), host)
        .map_err(super::error_with_advice)
}

/// Paths of a written certificate and its key, or of a revocation list.
#[derive(serde::Serialize)]
struct CertFiles {
    certificate: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<PathBuf>,
}

impl From<(PathBuf, PathBuf)> for CertFiles {
    fn from((certificate, key): (PathBuf, PathBuf)) -> Self {
        Self { certificate, key: Some(key) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn cert_options(out: &Path, cluster_name: &str) -> CertOptions {
        CertOptions { cluster_name: cluster_name.into(), out: out.into(), days: Some(1) }
    }

    #[derive(clap::Parser)]
    struct CommandLine {
        #[command(subcommand)]
        command: Command,
    }

    #[test]
    fn command_that_cli_cert_suggests_after_creating_a_ca_works_with_that_ca() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("of prod");
        let place = CertOptions { cluster_name: "prod".into(), out, days: Some(1) };
        let next = place.suggested_next_command();
        let rest = next.strip_prefix("highwater cert node --out ").unwrap();
        let rest = rest.strip_prefix(&format!("'{}'", place.out.display())).unwrap();

        execute(Command::Ca { place }).unwrap();
        let out = dir.path().join("of prod");
        let words = ["cert", "node", "--out"].into_iter().chain([out.to_str().unwrap()]).chain(rest.split_whitespace());
        assert_eq!(execute(CommandLine::try_parse_from(words).unwrap().command).unwrap().len(), 3);

        assert!(
            CertOptions { cluster_name: CLUSTER_NAME_DEFAULT.into(), out: "certs".into(), days: None }
                .suggested_next_command()
                .contains("--out certs --node 1")
        );
    }

    #[test]
    fn cli_cert_rejects_out_of_range_node_id_or_validity_period() {
        for words in [["--node", "0"], ["--node", "65536"], ["--days", "0"]] {
            let words = ["cert", "node", "--node", "1"].into_iter().chain(words);
            assert!(CommandLine::try_parse_from(words.clone()).is_err(), "{words:?}");
        }

        let out = tempfile::tempdir().unwrap();
        execute(Command::Ca { place: CertOptions { days: Some(u32::MAX), ..cert_options(out.path(), "a") } }).unwrap();
        let place = CertOptions { days: Some(u32::MAX), ..cert_options(out.path(), "a") };
        execute(Command::Node { place, nodes: vec![65_535], hosts: Vec::new() }).unwrap();
    }

    #[test]
    fn cli_cert_warns_when_several_nodes_get_one_host() {
        let hosts = ["broker-1".to_owned(), "broker-2".to_owned()];
        assert!(shared_hosts_warning(&[1, 2, 3], &hosts[..1]).unwrap().contains("once per node"));
        assert_eq!(shared_hosts_warning(&[1], &hosts[..1]), None);
        assert_eq!(shared_hosts_warning(&[1, 2], &hosts), None);
        assert_eq!(shared_hosts_warning(&[1, 2, 3], &[]), None);
        assert_eq!(shared_hosts_warning(&[1, 2, 3], &["broker-{id}".to_owned()]), None);
    }

    #[test]
    fn revoking_a_certificate_keeps_earlier_revocations() {
        let dir = tempfile::tempdir().unwrap();
        let client = |name: &str| Command::Client { place: cert_options(dir.path(), "a"), name: name.into() };
        execute(Command::Ca { place: cert_options(dir.path(), "a") }).unwrap();
        for (name, expected_min) in [("ada", 1), ("bob", 2), ("bob", 2)] {
            let created = execute(client(name)).unwrap();
            let certificates = vec![created[0].certificate.clone()];
            let revoked = execute(Command::Revoke { place: cert_options(dir.path(), "a"), certificates }).unwrap();
            assert_eq!(revoked[0].certificate, dir.path().join("revoked.pem"));
            let revoked_count = std::fs::read_dir(dir.path().join("revoked")).unwrap().count();
            assert!(revoked_count >= expected_min, "{revoked_count} certificates are revoked");
        }
    }

    #[test]
    fn cli_cert_error_messages_say_how_to_fix_the_problem() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("certs");
        let ca = |cluster| Command::Ca { place: cert_options(&out, cluster) };
        let node = |cluster, host: &str| Command::Node {
            place: cert_options(&out, cluster),
            nodes: vec![1],
            hosts: vec![host.into()],
        };
        let error_of = |command| run(OutputFormat::Json, command).unwrap_err().to_string();
        let assert_error = |command, problem: &str, advice: &str| {
            let message = error_of(command);
            assert!(message.contains(problem) && message.contains(advice), "{message}");
        };

        assert_error(node("a", "b"), "certs/ca.pem", "`highwater cert` creates it");
        assert_error(ca("A"), "\"A\"", "1 to 40 characters from a-z");

        assert_eq!(run(OutputFormat::Json, ca("a")).unwrap(), ExitCode::SUCCESS);
        assert_error(ca("a"), "certs/ca.pem already exists", "use the existing CA");
        assert_error(node("b", "b"), "for cluster \"b\"", "pass the name from [cluster]");
        assert_error(node("a", "b c"), "\"b c\"", "specify a host name");
        assert_error(
            Command::Client { place: cert_options(&out, "a"), name: "B".into() },
            "\"B\"",
            "choose a client name",
        );

        // A directory below a regular file cannot be created.
        let below = cert_options(&out.join("ca.pem/below"), "a");
        assert_error(Command::Ca { place: below }, "ca.pem/below", "is writable");

        let message = create_certificates(&out, "b", 1, |_| None).unwrap_err().to_string();
        assert!(message.contains("pass the name from [cluster]"), "{message}");
        let message = create_certificates(&out, "a", 1, |_| Some("b c".into())).unwrap_err().to_string();
        assert!(message.contains("specify a host name"), "{message}");
    }
}

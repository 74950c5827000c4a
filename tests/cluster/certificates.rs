//! Tests of the command line against a listener that requires client certificates.

use crate::support::{self, Cluster};
use std::fs;

#[test]
fn cli_presents_client_certificate_when_listener_requires_one() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::prepare(1, "");
    let path = cluster.config_path(1);
    let text = fs::read_to_string(&path).unwrap();
    let with_client_auth = text.replacen("kind = \"native\"\n", "kind = \"native\"\nclient_certificates = true\n", 1);
    assert_ne!(with_client_auth, text);
    fs::write(&path, with_client_auth).unwrap();
    cluster.run(&["cert", "client", "--name", "billing"]);
    cluster.start(1);
    cluster.wait_until_ready();

    let run_rejected = |args: &[&str]| {
        let output = cluster.try_run(args);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        eprintln!("{args:?}: {}", stderr.trim());
        stderr
    };
    let stderr = run_rejected(&["topic", "list"]);
    assert!(stderr.contains("--certificate FILE --key FILE") && stderr.contains("cert client"), "{stderr}");
    let (certificate, key) = ("highwater-certs/client-billing.pem", "highwater-certs/client-billing.key");
    assert!(run_rejected(&["topic", "list", "--certificate", certificate]).contains("add --key"));
    assert!(run_rejected(&["topic", "list", "--key", key]).contains("add --certificate"));

    cluster.run(&["--certificate", certificate, "--key", key, "topic", "create", "orders"]);
    let by_environment = cluster
        .command(&["topic", "list"])
        .env("HIGHWATER_CERTIFICATE", certificate)
        .env("HIGHWATER_KEY", key)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&by_environment.stdout).contains("orders"), "{by_environment:?}");
}

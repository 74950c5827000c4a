//! Tests of client certificates on the command line, and of reloading a node's certificates.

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

#[test]
fn sighup_reloads_all_credential_files_and_keeps_the_previous_ones_if_they_are_unusable() {
    let _guard = support::run_exclusively();
    let bucket = tempfile::tempdir().unwrap();
    let config = format!(
        "\n[archive]\nurl = 'file://{}'\nkey_file = 'archive.key'\n\
         [oauth]\njwks_file = 'jwks.json'\nissuer = 'test'\naudience = 'test'\n",
        bucket.path().display()
    );
    let mut cluster = Cluster::prepare(1, &config);
    let files = ["archive.key", "jwks.json", "highwater-certs/node-1.key"].map(|name| cluster.dir.path().join(name));
    fs::write(&files[0], "ab".repeat(32)).unwrap();
    fs::write(&files[1], r#"{"keys": []}"#).unwrap();
    cluster.start(1);
    cluster.wait_until_ready();

    let reload = |expected: &[&str]| {
        let start = cluster.read_log(1).len();
        cluster.node(1).signal(rustix::process::Signal::HUP);
        for line in expected {
            support::wait_until(line, || cluster.read_log(1)[start..].contains(line).then_some(()));
        }
        cluster.run(&["topic", "list"]);
    };
    reload(&["reloaded TLS", "reloaded the [tls]", "reloaded the [archive]", "loaded the OAuth"]);

    // These files are well-formed, but would lock out clients and make objects unreadable.
    cluster.run(&["cert", "ca", "--out", "other"]);
    cluster.run(&["cert", "node", "--out", "other", "--node", "1", "--host", "127.0.0.1"]);
    for name in ["node-1.pem", "node-1.key"] {
        fs::copy(cluster.dir.path().join("other").join(name), files[2].with_file_name(name)).unwrap();
    }
    fs::write(&files[0], "cd".repeat(32)).unwrap();
    reload(&["failed to reload the TLS files of a listener", "lacks a loaded key"]);

    files.iter().for_each(|file| fs::write(file, "broken").unwrap());
    reload(&["failed to reload the [tls]", "failed to reload the [archive]", "failed to load the OAuth"]);
}

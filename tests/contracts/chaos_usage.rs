//! Invalid arguments of `highwater chaos`, which must fail before any node starts.

use std::process::Command;

const SCENARIO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/chaos/scenarios/kills.toml");

/// Runs the command with a private key but no certificate in the environment; returns its exit code and stderr.
fn chaos(args: &[&str]) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater"));
    command.current_dir(&dir).env("HIGHWATER_KEY", "client.key").env_remove("HIGHWATER_CERTIFICATE");

    let output = command.arg("chaos").args(args).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn cli_chaos_exits_with_code_2_when_its_options_conflict() {
    for (args, expected) in [(&[SCENARIO, "--cluster", "dev.toml"][..], "its own nodes"), (&[], "given together")] {
        let (code, stderr) = chaos(args);
        assert_eq!(code, Some(2), "{stderr}");
        assert!(stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn cli_chaos_rejects_an_invalid_duration_without_panicking() {
    for minutes in ["--minutes=-1", "--minutes=NaN", "--minutes=1e17"] {
        let (code, stderr) = chaos(&[SCENARIO, minutes]);
        assert_eq!(code, Some(1), "{stderr}");
        assert!(stderr.contains("invalid minutes"), "{stderr}");
    }
}

//! Checks of the node's and its listeners' certificates.

use super::{Check, Finding, Status};
use crate::time::format_duration;
use highwater_broker::config::{Config, Listener, TlsMode};
use highwater_gateway::Certificates;
use highwater_node::preflight;
use highwater_protocol::tls::Certificate;
use highwater_raft::{env::Env, transport::tls::Credentials};
use std::{os::unix::fs::PermissionsExt as _, path::Path};

const DAY_S: u64 = 24 * 3_600;
/// Remaining validity below which a certificate should be renewed, in days.
const VALID_DAYS_MIN: u64 = 30;

/// Loads the `[tls]` files, and verifies the node's certificate as its peers would.
pub(super) fn load_credentials(config: &Config, env: &Env) -> anyhow::Result<Credentials> {
    Ok(preflight::verified_identity(config, None, env)?.1)
}

/// `problem` is the error of [`load_credentials`].
pub(super) fn check(config: &Config, problem: Option<&anyhow::Error>, now_ms: u64) -> Vec<Finding> {
    let node = config.node.id;
    let issue = format!("`highwater cert node --cluster-name {} --node {node} --host HOST`", config.cluster.name);
    let check = Check::new("node certificate", format!("for node {node}, signed by tls.ca"));
    let mut findings = vec![match problem {
        None => check.passed("valid"),
        Some(problem) => {
            let remedy = format!("correct the paths in [tls], or issue a certificate with {issue}");
            check.result(Status::Failed, format!("{problem:#}"), remedy)
        }
    }];

    let expiry_of = |name: &str, file: &Path, remedy: &str| {
        Some(expiry(name, Certificate::read(file).ok()?.expires_at_s()?, now_ms / 1_000, remedy))
    };
    findings.extend(expiry_of("node certificate", &config.tls.certificate, &format!("renew it with {issue}")));
    findings.extend(expiry_of("CA", &config.tls.ca, "create a new CA, and issue all certificates again"));
    findings.extend(key_permissions(&config.tls.key));

    for (listener, name) in config.listeners.0.iter().zip(config.listeners.names()) {
        let name = format!("{name} listener certificate");
        findings.extend(listener_certificate(&name, listener, config));
        findings.extend(listener.certificate.as_ref().and_then(|file| expiry_of(&name, file, "renew it")));
    }
    findings
}

fn expiry(name: &str, expires_at_s: u64, now_s: u64, remedy: &str) -> Finding {
    let days = expires_at_s.abs_diff(now_s) / DAY_S;
    let distance = format_duration(if days > 0 { days * DAY_S } else { expires_at_s.abs_diff(now_s) } * 1_000);
    let has_expired = expires_at_s < now_s;
    Check::new(format!("{name} expiry"), format!("in {VALID_DAYS_MIN} d or more")).result(
        Status::from_conditions(has_expired, days < VALID_DAYS_MIN),
        if has_expired { format!("{distance} ago") } else { format!("in {distance}") },
        remedy,
    )
}

fn key_permissions(key: &Path) -> Option<Finding> {
    let mode = std::fs::metadata(key).ok()?.permissions().mode() & 0o777;
    Some(Check::new("private key", "not world-readable").result(
        Status::from_conditions(false, mode & 0o004 != 0),
        format!("mode {mode:o}"),
        format!("chmod o-r {}", key.display()),
    ))
}

/// Describes the keys and chains on which a node would fail. Missing files do not count: they may be on its machine.
pub(crate) fn unusable_files(config: &Config) -> Vec<String> {
    let errors = preflight::unusable_files(config, None, &Env::real());
    errors.iter().filter(|error| !error.is_missing()).map(ToString::to_string).collect()
}

/// Checks the certificate of a listener that uses TLS against its advertised host.
fn listener_certificate(name: &str, listener: &Listener, config: &Config) -> Option<Finding> {
    let status = match listener.tls_mode() {
        TlsMode::Off => return None,
        TlsMode::Optional => Status::Warning,
        _ => Status::Failed,
    };
    let check = Check::new(name, format!("valid for {}", listener.advertised().host()));
    // A problem with the node's certificate has its own finding.
    let file = listener.certificate.as_ref().unwrap_or(&config.tls.certificate);
    let has_own_files = listener.certificate.is_some() || listener.client_ca.is_some();
    let certificate = match Certificates::new(config, None).check(listener).err().filter(|_| has_own_files) {
        Some(problem) => Err(problem),
        None => Ok(Certificate::read(file).ok()?),
    };
    Some(match certificate.map(|certificate| listener.certificate_mismatch(&certificate)) {
        Ok(None) => check.passed("valid"),
        Ok(Some(mismatch)) => check.result(status, "for other hosts", mismatch),
        Err(error) => {
            check.result(Status::Failed, error.to_string(), "correct the listener's certificate, key and client_ca")
        }
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::create_certificates;

    /// Returns the config of one of three nodes, whose certificates are created in `directory` unless they exist.
    pub(in crate::doctor) fn certified_config(directory: &Path, id: u16) -> Config {
        if !directory.join("ca.pem").exists() {
            create_certificates(directory, "highwater", 3, |_| None).unwrap();
        }
        let mut config = Config::local(id, 3);
        for file in [&mut config.tls.ca, &mut config.tls.certificate, &mut config.tls.key] {
            *file = directory.join(file.file_name().unwrap());
        }
        config
    }

    /// Returns the checks that do not pass `days_ahead` days from now.
    fn problems(config: &Config, days_ahead: u64) -> Vec<String> {
        let env = Env::real();
        let now_ms = env.now_ms() + days_ahead * DAY_S * 1_000;
        let findings = check(config, load_credentials(config, &env).as_ref().err(), now_ms).into_iter();
        findings.filter(|it| it.status != Status::Ok).map(|it| format!("{}: {:?}", it.check, it.status)).collect()
    }

    #[test]
    fn doctor_reports_a_certificate_that_is_missing_or_for_another_node_key_or_ca() {
        let dir = tempfile::tempdir().unwrap();
        let config = certified_config(dir.path(), 1);
        assert_eq!(problems(&config, 0), Vec::<String>::new());

        let second = certified_config(dir.path(), 2).tls;
        let foreign = certified_config(&dir.path().join("other"), 1).tls;
        let own = || config.tls.clone();
        for tls in [
            highwater_broker::config::Tls { certificate: "missing.pem".into(), ..own() },
            highwater_broker::config::Tls { key: second.key.clone(), ..own() },
            highwater_broker::config::Tls { ca: foreign.ca, ..own() },
            second,
        ] {
            assert_eq!(problems(&Config { tls, ..config.clone() }, 0), ["node certificate: Failed"]);
        }
    }

    #[test]
    fn preflight_rejects_a_malformed_revocation_list() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = certified_config(dir.path(), 1);
        std::fs::write(config.tls.revoked.insert(dir.path().join("revoked.pem")), "junk").unwrap();
        assert_eq!(preflight::unusable_files(&config, None, &Env::real()).len(), 1);
    }

    #[test]
    fn doctor_reports_certificates_that_expire_soon_or_have_expired() {
        let dir = tempfile::tempdir().unwrap();
        let config = certified_config(dir.path(), 1);
        assert_eq!(problems(&config, 3_640), ["node certificate expiry: Warning", "CA expiry: Warning"]);
        assert_eq!(problems(&config, 3_700), ["node certificate expiry: Failed", "CA expiry: Failed"]);
    }

    #[test]
    fn doctor_reports_a_readable_key_and_a_host_that_the_certificate_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = certified_config(dir.path(), 1);
        config.listeners.0[0].advertised = Some("broker:7420".parse().unwrap());
        std::fs::set_permissions(&config.tls.key, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(problems(&config, 0), ["private key: Warning", "native listener certificate: Failed"]);
    }
}

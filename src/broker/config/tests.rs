use super::*;

fn read_shipped_file(name: &str) -> String {
    std::fs::read_to_string(format!("{}/../../config/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn problems(text: &str) -> String {
    Config::parse(text, "x.toml").unwrap_err().to_string()
}

/// Uncomments the lines of the form `#key = value` (no space), by which the template shows keys that have no default.
fn with_optional_keys(text: &str) -> String {
    let shows_key =
        |line: &&str| line.strip_prefix('#').is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_lowercase()));
    text.lines().map(|line| if shows_key(&line) { &line[1..] } else { line }.to_owned() + "\n").collect()
}

fn collect_key_paths(table: &toml::Table, prefix: &str, key_paths: &mut std::collections::BTreeSet<String>) {
    for (key, value) in table {
        let path = format!("{prefix}{key}");
        match value {
            toml::Value::Table(inner) => collect_key_paths(inner, &format!("{path}."), key_paths),
            toml::Value::Array(items) => {
                items
                    .iter()
                    .filter_map(toml::Value::as_table)
                    .for_each(|inner| collect_key_paths(inner, &format!("{path}."), key_paths));
            }
            _ => _ = key_paths.insert(path),
        }
    }
}

#[test]
fn config_template_parses_to_the_default_config() {
    assert_eq!(Config::parse(&read_shipped_file("highwater.toml"), "highwater.toml"), Ok(empty_file_config()));
}

/// Returns the config that an empty file gives. Unlike `Config::default()`, which embedded nodes use, it has listeners.
fn empty_file_config() -> Config {
    let listeners = Listeners::file_defaults();
    assert_eq!((listeners.0.len(), Config::default().listeners.0.len()), (2, 0));
    Config { listeners, ..Config::default() }
}

#[test]
fn config_template_lists_every_config_key() {
    let mut documented = Default::default();
    let mut known = Default::default();
    let text = with_optional_keys(&read_shipped_file("highwater.toml"));
    collect_key_paths(&text.parse().unwrap(), "", &mut documented);
    collect_key_paths(&toml::Table::try_from(Config::with_every_key_set()).unwrap(), "", &mut known);
    assert_eq!(documented, known);

    let reported = problems(&text);
    assert_eq!(
        reported.lines().filter(|line| line.contains("unknown") || line.contains("invalid")).count(),
        0,
        "{reported}"
    );
}

#[test]
fn example_config_files_match_the_built_in_config_of_a_local_three_node_cluster() {
    for id in 1..=3 {
        let name = format!("node-{id}.toml");
        let mut config = Config::local(id, 3);
        config.listeners.0.push(Listener::new(ListenerKind::Kafka, loopback(limits::PORT_KAFKA + id - 1)));
        assert_eq!(Config::parse(&read_shipped_file(&name), &name), Ok(config));
    }
}

#[test]
fn empty_file_parses_to_default_config() {
    assert_eq!(Config::parse("", "x.toml"), Ok(empty_file_config()));
}

#[test]
fn config_round_trips_through_toml() {
    let mut config = Config::local(2, 3);
    config.listeners.0[0].anonymous = true;
    config.retention.bytes = RetentionLimit(Some(1 << 40));
    config.retention.ms = RetentionLimit(None);
    assert_eq!(Config::parse(&config.to_toml(), "x.toml"), Ok(config));
    let config = Config::default();
    assert_eq!(Config::parse(&config.to_toml(), "x.toml"), Ok(config));
}

#[test]
fn unknown_config_keys_are_rejected_with_suggestions() {
    let errors = problems(
        "nodes = 3\n[log]\nwal_fle_bytes = 3\nheartbeat_ms = 7\nzebra = 1\n[rafts]\nx = 1\n\
         [cluster]\nseeds = [\n  { id = 1, peer = \"h:1\", control = \"h:2\", adress = 1 },\n]\n\
         [[listener]]\nkind = \"http\"\nbind = \"127.0.0.1:1\"\nadvertized = \"h:1\"",
    );
    insta::assert_snapshot!(errors, @r"
    x.toml:1: 127.0.0.1:7421 is only reachable from this machine, but the node advertises h:1; bind to 0.0.0.0:7421
    x.toml:1: 127.0.0.1:7422 is only reachable from this machine, but the node advertises h:2; bind to 0.0.0.0:7422
    x.toml:1: unknown key `nodes` at the top level; did you mean `node`?
    x.toml:3: unknown key `wal_fle_bytes` in [log]; did you mean `wal_file_bytes`?
    x.toml:4: unknown key `heartbeat_ms` in [log]; it belongs in [raft]
    x.toml:5: unknown key `zebra` in [log]; expected one of cache_bytes, free_bytes_min, scrub_bytes_per_s, scrub_interval_ms, segment_bytes, shared_files, tail_bytes, wal_file_bytes, wal_files_max
    x.toml:6: unknown key `rafts` at the top level; did you mean `raft`?
    x.toml:10: unknown key `adress` in [cluster.seeds]; expected one of control, id, peer
    x.toml:15: unknown key `advertized` in [listener]; did you mean `advertised`?
    ");
}

#[test]
fn unknown_config_key_that_is_a_number_is_reported_with_its_line() {
    let errors = problems("7 = 1\n[node]\n7 = 1\n");
    assert!(errors.contains("x.toml:1: unknown key `7` at the top level"), "{errors}");
    assert!(errors.contains("x.toml:3: unknown key `7` in [node]; expected one of"), "{errors}");
}

#[test]
fn config_validation_reports_all_problems_together() {
    let errors = problems(
        r#"
[cluster]
name = "Köln"
seeds = [
  { id = 1, peer = "10.0.0.1:7421", control = "10.0.0.1:7422" },
  { id = 1, peer = "10.0.0.1:7421", control = "10.0.0.2:7422" },
]
home_groups = 0
[node]
id = 70000
peer_bind = "0.0.0.0:7421"
control_bind = "127.0.0.1:7420"
[[listener]]
kind = "native"
bind = "0.0.0.0:7420"
[[listener]]
kind = "http"
bind = "192.168.1.1:7423"
[[listener]]
kind = "kafka"
bind = "127.0.0.1:9092"
[[listener]]
kind = "http"
bind = "0.0.0.0:7423"
anonymous = true
client_certificates = true
[log]
segment_bytes = 5
[raft]
heartbeat_ms = 400
[retention]
bytes = 1
"#,
    );

    insta::assert_snapshot!(errors, @r#"
    x.toml:3: invalid cluster name "Köln"; use 1 to 40 characters of a-z, 0-9 and '-' (not first or last), because the name is part of certificates
    x.toml:6: duplicate seed address 10.0.0.1:7421; use unique peer and control addresses for each seed
    x.toml:6: duplicate seed id 1; use a unique id for each node
    x.toml:8: home_groups must be between 1 and 16
    x.toml:10: invalid node id 70000; expected 1 to 65535
    x.toml:11: 0.0.0.0:7421 listens on all interfaces and this node is not a seed: set peer_advertised to the address that other nodes connect to
    x.toml:15: 0.0.0.0:7420 is exposed to the network without authentication: bind to 127.0.0.1, set require_login = true, set client_certificates = true, or set anonymous = true to allow all clients
    x.toml:15: 0.0.0.0:7420 listens on all interfaces: set `advertised` to the address that clients use
    x.toml:15: UDP port 7420 is already used by node.control_bind
    x.toml:18: 192.168.1.1:7423 is exposed to the network without authentication: bind to 127.0.0.1, set require_login = true, set client_certificates = true, or set anonymous = true to allow all clients
    x.toml:24: TCP port 7423 is already used by listener.1.bind
    x.toml:25: anonymous and client_certificates are mutually exclusive; choose one
    x.toml:28: log.segment_bytes must be between 4096 and 17179869184, but is 5: each segment takes several files
    x.toml:29: suspicion_ms must be at least twice heartbeat_ms (400), or one lost packet marks a node as dead
    x.toml:32: retention.bytes must be between 5 and 18446744073709551615, but is 1: retention removes whole segments (log.segment_bytes)
    "#);
}

#[test]
fn type_and_syntax_errors_in_config_file_are_reported_with_line_numbers() {
    let errors = [
        problems("[node]\n\nid = \"one\""),
        problems("[node]\nid = -1"),
        problems("[node]\npeer_bind = \"localhost:7421\""),
        problems("[[listener]]\nkind = \"nativ\"\nbind = \"127.0.0.1:1\""),
        problems("[[listener]]\nkind = \"NATIVE\"\nbind = \"127.0.0.1:1\""),
        problems("[[listener]]\nkind = \"pulsar\"\nbind = \"127.0.0.1:1\""),
        problems("[[listener]]\nkind = \"native\""),
        problems("[node]\npeer_advertised = \"host\""),
        problems("[node]\npeer_advertised = \"host:0\""),
        problems("[node]\npeer_advertised = \"a b:1\""),
        problems("[node]\nid = 1\nid = 2\n[log\nx = 1"),
        problems("[cluster]\nseeds = [{ id = 1 }]"),
        Config::load("no/such/file.toml".as_ref()).unwrap_err().to_string(),
    ];

    insta::assert_snapshot!(errors.join("\n"), @r#"
    x.toml:3: invalid type: string "one", expected u32
    x.toml:2: invalid value: integer `-1`, expected u32
    x.toml:2: invalid socket address syntax; expected an IP address and port, such as "127.0.0.1:7420"
    x.toml:2: unknown listener kind "nativ", expected "native", "kafka", "http", "rocketmq", "rocketmq_grpc" or "amqp"; did you mean "native"?
    x.toml:2: unknown listener kind "NATIVE", expected "native", "kafka", "http", "rocketmq", "rocketmq_grpc" or "amqp"; did you mean "native"?
    x.toml:2: unknown listener kind "pulsar", expected "native", "kafka", "http", "rocketmq", "rocketmq_grpc" or "amqp"
    x.toml:1: missing field `bind`
    x.toml:2: invalid address "host" (missing port); expected "host:port"
    x.toml:2: invalid address "host:0" (the port must not be 0); expected "host:port"
    x.toml:2: invalid address "a b:1" (invalid character in the host; an IPv6 address must be in brackets); expected "host:port"
    x.toml:3: duplicate key
    x.toml:4: unclosed table, expected `]`
    x.toml:2: missing field `peer`
    no/such/file.toml: failed to read the file: No such file or directory (os error 2); specify an existing file, or create one with `highwater config template`
    "#);
}

#[test]
fn config_requires_auth_setting_and_advertised_address_for_listener_on_all_interfaces() {
    let listener = |extra_keys: &str| {
        Config::parse(&format!("[[listener]]\nkind = \"native\"\nbind = \"0.0.0.0:7420\"\n{extra_keys}"), "x.toml")
    };
    assert!(listener("advertised = \"h:1\"").is_err());
    assert!(listener("anonymous = true").is_err());
    assert!(listener("advertised = \"h:1\"\nanonymous = true").is_ok());
    assert!(listener("advertised = \"h:1\"\nclient_certificates = true").is_ok());
}

#[test]
fn config_rejects_listener_of_kind_console_as_unsupported() {
    let text = "[[listener]]\nkind = \"console\"\nbind = \"127.0.0.1:7424\"";
    let errors = Config::parse(text, "x.toml").unwrap_err().to_string();
    assert!(errors.contains("x.toml:2: kind \"console\" is not supported"), "{errors}");
}

#[test]
fn address_parser_accepts_valid_host_and_port_and_rejects_malformed_ones() {
    for text in ["localhost:1", "10.0.0.1:7421", "[::1]:7421", "broker-1.example.org:65535"] {
        assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
    }
    for bad in ["", ":1", "h", "h:", "h:0", "h:65536", "::1:80", "[h]:1", "a b:1", "h:1:2", "h/x:1"] {
        assert!(bad.parse::<Address>().is_err(), "{bad}");
    }
    assert!("[::1]:1".parse::<Address>().unwrap().is_loopback());
    assert!(!"10.0.0.1:1".parse::<Address>().unwrap().is_loopback());
}

#[test]
fn cluster_config_digest_changes_with_cluster_settings_but_not_with_node_id_or_seed_order() {
    let digest = |change: fn(&mut Config)| {
        let mut config = Config::local(1, 3);
        change(&mut config);
        config.cluster.digest()
    };
    let baseline = digest(|_| ());
    assert_eq!(baseline, Config::local(3, 3).cluster.digest());
    assert_eq!(baseline, digest(|c| c.cluster.seeds.reverse()));

    // The digest is stored, and exchanged between releases: it may change only with the version number that leads the
    // hashed text.
    assert_eq!(format!("{baseline:016x}"), "fb289f62f9f94185");

    for other in [
        digest(|c| c.cluster.name.push('x')),
        digest(|c| c.cluster.home_groups = 4),
        digest(|c| c.cluster.seeds[1].id = NodeId(9)),
        digest(|c| _ = c.cluster.seeds.pop()),
        digest(|c| c.cluster.seeds[2].control = "h:1".parse().unwrap()),
    ] {
        assert_ne!(baseline, other);
    }
}

#[test]
fn advertised_peer_address_defaults_to_the_one_in_seed_list_or_else_the_bind_address() {
    let mut config = Config::local(2, 3);
    assert_eq!(config.advertised_to_peers().0.to_string(), "127.0.0.1:7431");
    config.cluster.seeds[1].peer = "ten:7431".parse().unwrap();
    assert_eq!(config.advertised_to_peers().0.to_string(), "ten:7431");
    config.node.id = NodeId(7);
    assert_eq!(config.advertised_to_peers().1.to_string(), "127.0.0.1:7432");
    config.node.control_advertised = Some("seven:1".parse().unwrap());
    assert_eq!(config.advertised_to_peers().1.to_string(), "seven:1");
}

#[test]
fn loading_non_utf8_config_file_fails_with_error_that_explains_the_encoding() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("x.toml");
    let text = "[node]\nid = 2\n";
    let utf_16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    let with_bom = [vec![0xff, 0xfe], utf_16(u16::to_le_bytes)].concat();
    let latin_1 = [text.as_bytes(), b"# K\xf6ln\n"].concat();

    let utf_16_error = "x.toml: the file is UTF-16 (the default of PowerShell and some editors); save it as UTF-8";
    for (bytes, expected) in [
        (with_bom, utf_16_error),
        (utf_16(u16::to_be_bytes), utf_16_error),
        (latin_1, "x.toml:3: invalid byte 0xf6 in UTF-8 text; save the file as UTF-8"),
    ] {
        std::fs::write(&path, bytes).unwrap();
        let found = Config::load(&path).unwrap_err().to_string();
        assert!(found.ends_with(expected), "{found}");
    }

    std::fs::write(&path, [b"\xef\xbb\xbf", text.as_bytes()].concat()).unwrap();
    assert_eq!(Config::load(&path).unwrap().node.id, NodeId(2), "a UTF-8 byte order mark is accepted");
}

#[test]
fn config_warns_when_publicly_bound_listener_advertises_a_loopback_address() {
    let listener = "[[listener]]\nkind = \"native\"\nbind = \"0.0.0.0:7420\"\nanonymous = true\nadvertised = ";
    let warnings = |address: &str| Config::parse(&format!("{listener}\"{address}\""), "x.toml").unwrap().warnings();
    assert!(warnings("localhost:7420")[0].contains("clients on other machines cannot reach"));
    assert_eq!(warnings("broker-1:7420"), Vec::<String>::new());
    assert!(!Config::sets_node_id("") && !Config::sets_node_id("[node]\ndata_dir = \"x\""));
    assert!(Config::sets_node_id("node = { id = 1 }"));
}

#[test]
fn config_built_in_code_is_validated_like_a_config_file() {
    assert_eq!(Config::local(1, 3).problems(), Vec::<String>::new());
    let mut config = Config::local(1, 3);
    config.listeners.0[1].superuser = true;
    assert!(config.problems()[0].contains("superuser is allowed only on a native listener"));
}

#[test]
fn config_rejects_login_settings_that_would_admit_too_much() {
    let listener = |bind: &str, keys: &str| format!("[[listener]]\nkind = \"native\"\nbind = \"{bind}:1\"\n{keys}\n");
    let oauth = |keys: &str| format!("[oauth]\nissuer = \"i\"\naudience = \"a\"\n{keys}\n");
    let valid = listener("10.0.0.1", "require_login = true") + &oauth("jwks_url = \"https://a.example/keys\"");
    assert!(Config::parse(&valid, "x.toml").is_ok());

    let errors = [
        listener("10.0.0.1", "require_login = true\nanonymous = true"),
        listener("10.0.0.1", "superuser = true\nanonymous = true"),
        listener("127.0.0.1", "superuser = true\nanonymous = true\nadvertised = \"proxy:1\""),
        "[oauth]\njwks_file = \"keys.json\"\nissuer = \"i\"".into(),
        oauth(""),
        oauth("jwks_url = \"http://a.example/keys\""),
    ];
    insta::assert_snapshot!(errors.map(|text| problems(&text)).join("\n"), @r"
    x.toml:5: anonymous and require_login are mutually exclusive; choose one
    x.toml:4: superuser is allowed only on a native listener on 127.0.0.1 or [::1]
    x.toml:4: superuser is allowed only on a native listener on 127.0.0.1 or [::1]
    x.toml:1: [oauth] needs audience, or it would accept tokens that are meant for others
    x.toml:1: [oauth] needs exactly one of jwks_file and jwks_url
    x.toml:4: jwks_url must have the form https://HOST[:PORT]/PATH
    ");
}

#[test]
fn config_rejects_a_wildcard_in_every_address_that_is_told_to_others() {
    for host in ["0.0.0.0", "[::]", "[::ffff:0.0.0.0]", "0", "0x0.0"] {
        let errors = problems(&format!(
            "[cluster]\nseeds = [{{ id = 1, peer = \"{host}:1\", control = \"{host}:2\" }}]\n\
             [node]\nid = 2\npeer_bind = \"0.0.0.0:1\"\ncontrol_bind = \"0.0.0.0:2\"\n\
             peer_advertised = \"{host}:1\"\ncontrol_advertised = \"{host}:2\"\n\
             [[listener]]\nkind = \"kafka\"\nbind = \"0.0.0.0:3\"\nanonymous = true\nadvertised = \"{host}:3\"\n\
             [[listener]]\nkind = \"native\"\nbind = \"127.0.0.1:3\"\nadvertised = \"{host}:3\""
        ));
        let lines: Vec<_> = errors.lines().map(|line| line.split(':').nth(1).unwrap()).collect();
        assert_eq!(lines, ["2", "2", "7", "8", "13", "17"], "{errors}");
        assert!(errors.lines().all(|line| line.contains("is a wildcard address")), "{errors}");
    }
    assert!(
        ["10.0.0.0:1", "0.example.org:1", "[::1]:1"].iter().all(|it| !it.parse::<Address>().unwrap().is_wildcard())
    );
}

#[test]
fn config_rejects_conflicting_listener_names_and_tls_keys() {
    let listener = |kind: &str, keys: &str| format!("[[listener]]\nkind = {kind:?}\nbind = \"127.0.0.1:0\"\n{keys}\n");
    let errors = [
        listener("kafka", "name = \"a\"") + &listener("native", "name = \"a\""),
        listener("kafka", "") + &listener("kafka", "name = \"kafka\""),
        listener("kafka", "name = \"a b\""),
        listener("kafka", "tls = \"require\""),
        listener("kafka", "tls = \"optional\"\nclient_certificates = true"),
        listener("native", "tls = \"off\""),
        listener("kafka", "certificate = \"a.pem\""),
        listener("kafka", "key = \"a.key\""),
        listener("kafka", "certificate = \"a.pem\"\nkey = \"a.key\"\ntls = \"off\""),
    ];

    insta::assert_snapshot!(errors.map(|text| problems(&text)).join("\n"), @r#"
    x.toml:8: duplicate listener name "a"; give each listener its own name
    x.toml:8: duplicate listener name "kafka"; give each listener its own name
    x.toml:4: invalid listener name "a b"; use 1 to 64 letters, digits, '.', '_' or '-'
    x.toml:4: unknown value "require", expected "required", "optional" or "off"; did you mean "required"?
    x.toml:4: client_certificates requires TLS; set tls = "required", or remove this key
    x.toml:4: a native listener always uses TLS; remove this key
    x.toml:4: certificate requires key, the path of its private key
    x.toml:4: key requires certificate, the path of the listener's certificate
    x.toml:4: this listener does not use TLS; remove certificate and key, or set tls = "required"
    "#);
}

#[test]
fn loopback_listener_may_advertise_a_proxy_only_with_an_authentication_setting() {
    let listener = "[[listener]]\nkind = \"kafka\"\nbind = \"127.0.0.1:9092\"\nadvertised = \"proxy:9092\"\n";
    assert!(problems(listener).contains("behind a local proxy"));
    let config = Config::parse(&format!("{listener}anonymous = true"), "x.toml").unwrap();
    assert!(config.warnings()[0].contains("only through a proxy"));
}

#[test]
fn config_warns_of_two_replicas_and_of_two_seeds() {
    let mut config = Config::local(1, 3);
    assert_eq!(config.warnings(), Vec::<String>::new());
    config.topics.replication_factor = 2;
    assert!(config.warnings()[0].contains("no node may fail"));
    assert!(Config::local(1, 2).warnings()[0].contains("2 seeds"));
}

#[test]
fn syntax_error_names_a_character_that_only_looks_like_a_space_or_quote() {
    assert!(problems("[node]\nid\u{a0}= 1").contains("U+00A0: replace it with a plain space"));
    assert!(problems("[node]\nrack = “a”").contains("U+201C: replace it with a plain quote"));
    assert!(!problems("# “a”\n[node]\nrack = a").contains("U+"));
}

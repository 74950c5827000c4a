//! Tests of locators. Each has its own home and working directory, and none reads the environment of the process.

use super::*;
use highwater_broker::config::{Config, Variables};
use highwater_protocol::tls::Authority;
use std::{fs, os::unix::fs::PermissionsExt as _};

struct Machine {
    root: tempfile::TempDir,
    environment: Environment,
}

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let environment = Environment {
            variables: [("HOME".to_owned(), root.path().join("home").into())].into(),
            working_directory: root.path().join("work"),
            user: Environment::of_process().user,
        };
        Self { root, environment }
    }

    fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.variables.insert(name.into(), value.into());
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    fn write(&self, path: &str, text: &str) -> PathBuf {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        path
    }

    /// Writes the files of a development cluster, and returns the path of its cluster file and its CA.
    fn dev_cluster(&self, directory: &str, port: u16) -> (PathBuf, String) {
        let ca = Authority::create("dev", 1, 0).unwrap().certificate_pem().to_owned();
        self.write(&format!("{directory}/ca.pem"), &ca);
        let node = format!("[[node]]\nid = 1\nnative = '127.0.0.1:{port}'\nhttp = ''\nconfig = 'node-1.toml'");
        (self.write(&format!("{directory}/dev.toml"), &format!("name = 'dev'\nca = 'ca.pem'\n{node}")), ca)
    }

    fn locate(&self, locator: &str) -> Result<Target> {
        Selection { locator: Some(locator.into()), ..Selection::default() }.locate(&self.environment)
    }

    fn dev_authorities(&self, locator: &str) -> String {
        let addresses = self.locate(locator).unwrap().cluster.addresses();
        profiles::dev_authorities(&addresses, &self.environment).pem.trim().to_owned()
    }

    fn trust_error(&self, locator: &str) -> Error {
        self.locate(locator).unwrap().roots(&self.environment).unwrap_err()
    }
}

fn describe(text: &str, environment: &Environment) -> ClusterFile {
    node_config::describe(text.parse().unwrap(), "node.toml".as_ref(), environment).unwrap()
}

pub(super) fn describe_local_config(id: u16, nodes: u16) -> ClusterFile {
    describe(&Config::local(id, nodes).to_toml(), &Environment::default())
}

#[test]
fn addresses_and_urls_take_names_and_ip_addresses_with_or_without_a_port() {
    let machine = Machine::new();
    for locator in ["a, b:1,::1,[::1]:2", "highwater://a,b:1,[::1],[::1]:2/", " highwater://a,b:1,::1,[::1]:2?\n"] {
        let addresses = machine.locate(locator).unwrap().cluster.addresses();
        assert_eq!(addresses, ["a:7420", "b:1", "[::1]:7420", "[::1]:2"], "{locator}");
    }

    let target = machine.locate("highwater://a?ca=my%20certs/ca.pem&user=ada%40shop&secret_file=/run/ada").unwrap();
    assert_eq!(target.cluster.ca, machine.path("work/my certs/ca.pem"));
    assert_eq!(target.access.user.as_deref(), Some("ada@shop"));
    assert_eq!(target.access.secret_file, Some("/run/ada".into()));
}

#[test]
fn invalid_locator_is_rejected_without_quoting_a_secret() {
    let machine = Machine::new();
    machine.write("work/token", "hunter2 hunter2");
    for locator in [
        "",
        "a,,b",
        "a:0",
        "0.0.0.0",
        "amqp://a",
        "highwater://",
        "highwater://a/orders",
        "highwater://ada:hunter2@a",
        "highwater://ada:hunter2?x@a",
        "amqp://ada:hunter2@a",
        "ada:hunter2@a",
        "ada:hunter2@a/vhost",
        "highwater://a?password=hunter2",
        "highwater://a?hunter2",
        "highwater://a?key=-----BEGIN hunter2&certificate=c",
        "highwater://a?ca=%zz",
        "highwater://a?ca=a&ca=b",
        "highwater://a?certificate=c",
        "highwater://a?user=ada",
        "highwater://a?user=ada&secret_file=s&token_file=t",
        "@../shop",
        "token",
    ] {
        let error = machine.locate(locator).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{locator}: {error}");
        assert!(!format!("{error:?} {error:#?}").contains("hunter2"), "{error:?}");
    }
}

#[test]
fn address_without_a_known_ca_is_an_error_that_names_the_ways_to_give_one() {
    let mut machine = Machine::new();
    let error = machine.trust_error("localhost");
    assert_eq!(error.kind(), ErrorKind::Untrusted);
    for way in
        ["`highwater dev`", "highwater://localhost:7420?ca=FILE", "$HIGHWATER_CA", "dev.toml", "@PROFILE", "--ca"]
    {
        assert!(error.advice().contains(way), "{way}: {error:?}");
    }

    machine.environment.variables.clear();
    assert_eq!(machine.trust_error("localhost").kind(), ErrorKind::Untrusted, "without a home directory");
    assert_eq!(machine.locate("@shop").unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn address_leads_to_the_ca_of_the_running_dev_cluster_that_has_it_and_to_no_other() {
    let machine = Machine::new();
    let (first_file, first_ca) = machine.dev_cluster("first", 7420);
    let (second_file, second_ca) = machine.dev_cluster("second", 8000);
    let first = DevProfile::register(&first_file, 7420, &machine.environment).unwrap();
    let _second = DevProfile::register(&second_file, 8000, &machine.environment).unwrap();

    for address in ["localhost", "127.0.0.1:7420", "[::1]"] {
        assert_eq!(machine.dev_authorities(address), first_ca.trim(), "{address}");
    }
    assert_eq!(machine.dev_authorities("localhost:8000"), second_ca.trim());
    assert_eq!(machine.locate("@dev-8000").unwrap().cluster.addresses(), ["127.0.0.1:8000"]);
    for other in ["localhost:7421", "example.invalid", "localhost,example.invalid"] {
        assert_eq!(machine.trust_error(other).kind(), ErrorKind::Untrusted, "{other}");
    }

    // A third cluster takes over the port before the first one has removed its profile.
    let (third_file, third_ca) = machine.dev_cluster("third", 7420);
    let third = DevProfile::register(&third_file, 7420, &machine.environment).unwrap();
    drop(first);
    assert_eq!(machine.dev_authorities("localhost"), third_ca.trim());
    drop(third);
    assert_eq!(machine.dev_authorities("localhost"), "");
}

#[test]
fn stale_profile_hides_no_cluster_and_is_removed_once_its_cluster_is_deleted() {
    let machine = Machine::new();
    let (killed, _) = machine.dev_cluster("killed", 7420);
    std::mem::forget(DevProfile::register(&killed, 7420, &machine.environment).unwrap());
    let (here, ca) = machine.dev_cluster("work/highwater-dev", 7420);
    assert!(machine.dev_authorities("localhost").contains(ca.trim()));

    fs::remove_dir_all(machine.path("killed")).unwrap();
    assert_eq!(machine.dev_authorities("localhost"), ca.trim());
    let _profile = DevProfile::register(&here, 9000, &machine.environment).unwrap();
    assert!(!machine.path("home/.config/highwater/clusters/dev-7420.toml").exists());
}

#[test]
fn dev_profile_fails_without_a_usable_home_directory() {
    let mut machine = Machine::new();
    let (file, _) = machine.dev_cluster("dev", 7420);
    machine.write("home", "not a directory");
    let error = DevProfile::register(&file, 7420, &machine.environment).unwrap_err();
    assert!(error.to_string().contains("dev-7420.toml"), "{error}");

    machine.set("HOME", "relative");
    assert!(DevProfile::register(&file, 7420, &machine.environment).is_err());
}

#[test]
fn files_that_another_user_could_have_written_lead_to_no_ca() {
    let mut machine = Machine::new();
    let (cluster_file, _) = machine.dev_cluster("dev", 7420);
    let locator = format!("locator = '{}'", cluster_file.display());
    let profile = machine.write("home/.config/highwater/clusters/dev-7420.toml", &locator);

    for file in [&profile, &cluster_file, &machine.path("dev/ca.pem")] {
        assert_ne!(machine.dev_authorities("localhost"), "");
        fs::set_permissions(file, fs::Permissions::from_mode(0o666)).unwrap();
        let error = machine.trust_error("localhost").to_string();
        assert!(error.contains(&format!("{} is writable by all users", file.display())), "{error}");
        fs::set_permissions(file, fs::Permissions::from_mode(0o644)).unwrap();
    }

    // Root's files are trusted, so under root the file changes its owner; otherwise the user changes.
    match machine.environment.user {
        Some(0) => std::os::unix::fs::chown(&profile, Some(12_345), None).unwrap(),
        _ => machine.environment.user = Some(12_345),
    }
    assert!(machine.trust_error("localhost").to_string().contains("belongs to another user"));
    assert_eq!(machine.locate("@dev-7420").unwrap_err().kind(), ErrorKind::Untrusted);
}

#[test]
fn profile_resolves_relative_paths_against_its_directory_and_cannot_loop() {
    let machine = Machine::new();
    machine.write("home/.config/highwater/clusters/shop.toml", "locator = 'highwater://shop?ca=shop.pem'");
    machine.write("home/.config/highwater/clusters/loop.toml", "locator = '@loop'");

    let cluster = machine.locate("@shop").unwrap().cluster;
    assert_eq!(cluster.addresses(), ["shop:7420"]);
    assert_eq!(cluster.ca, machine.path("home/.config/highwater/clusters/shop.pem"));
    assert!(machine.locate("@loop").unwrap_err().to_string().contains("cycle"));
    assert!(machine.locate("@shpo").unwrap_err().advice().ends_with("or use @loop, or use @shop"));
}

#[test]
fn existing_file_is_a_file_whatever_its_name_and_its_paths_start_at_its_directory() {
    let machine = Machine::new();
    let (file, _) = machine.dev_cluster("work", 8000);
    fs::rename(file, machine.path("work/staging")).unwrap();
    fs::create_dir(machine.path("work/broker")).unwrap();

    let cluster = machine.locate("staging").unwrap().cluster;
    assert_eq!((cluster.addresses(), cluster.ca), (vec!["127.0.0.1:8000".into()], machine.path("work/ca.pem")));
    assert_eq!(cluster.nodes[0].config, machine.path("work/node-1.toml"));
    assert_eq!(machine.locate("broker").unwrap().cluster.addresses(), ["broker:7420"]);

    for missing in ["x.toml", "/nowhere/x"] {
        let error = machine.locate(missing).unwrap_err();
        assert!(error.kind() == ErrorKind::NotFound && error.advice().contains("dev.toml"), "{error:?}");
    }
}

#[test]
fn options_outrank_the_locator_which_outranks_the_variables() {
    let mut machine = Machine::new();
    let locate = |machine: &Machine, selection: Selection| {
        let cluster = selection.locate(&machine.environment).unwrap().cluster;
        format!("{} {}", cluster.addresses().join(","), cluster.ca.file_name().unwrap_or_default().display())
    };
    let servers = || Selection { servers: vec!["option:1".into()], ..Selection::default() };

    assert_eq!(Selection::default().locate(&machine.environment).unwrap_err().kind(), ErrorKind::NotFound);
    machine.dev_cluster("work/highwater-dev", 7420);
    assert_eq!(locate(&machine, Selection::default()), "127.0.0.1:7420 ca.pem");
    assert_eq!(locate(&machine, servers()), "option:1 ca.pem");

    machine.set(CLUSTER_VARIABLE, "highwater://cluster?ca=cluster.pem");
    assert_eq!(locate(&machine, Selection::default()), "cluster:7420 cluster.pem");
    machine.set(SERVER_VARIABLE, "x, y:1");
    assert_eq!(locate(&machine, Selection::default()), "x:7420,y:1 cluster.pem");
    machine.set(CA_VARIABLE, "variable.pem");
    assert_eq!(locate(&machine, Selection::default()), "x:7420,y:1 variable.pem");
    assert_eq!(locate(&machine, Selection { ca: Some("option.pem".into()), ..servers() }), "option:1 option.pem");

    let locator = Some("highwater://locator?ca=locator.pem".into());
    assert_eq!(locate(&machine, Selection { locator, ..Selection::default() }), "locator:7420 locator.pem");
    assert!(machine.trust_error("locator").to_string().contains("variable.pem"), "only a missing CA is filled in");

    machine.set(SERVER_VARIABLE, "a:b");
    let error = Selection::default().locate(&machine.environment).unwrap_err();
    assert!(error.to_string().starts_with("$HIGHWATER_SERVER: invalid address"), "{error}");
}

#[test]
fn node_config_leads_to_its_node_then_the_other_seeds_and_to_the_ca_beside_it() {
    assert_eq!(describe_local_config(2, 3).addresses(), ["127.0.0.1:7430", "127.0.0.1:7420", "127.0.0.1:7440"]);

    let machine = Machine::new();
    let config = machine.write("etc/node.toml", "[tls]\nca = 'ca.pem'\nkey_of_a_later_release = 1");
    let error = machine.locate(config.to_str().unwrap()).unwrap_err().to_string();
    let places = [machine.path("work/ca.pem"), machine.path("etc/ca.pem")];
    assert!(error.contains(&format!("not found at {} or {}", places[0].display(), places[1].display())), "{error}");

    machine.write("etc/ca.pem", "");
    assert_eq!(machine.locate(config.to_str().unwrap()).unwrap().cluster.ca, places[1]);
}

#[test]
fn client_reads_defaults_and_variables_of_a_node_config_as_the_node_does() {
    let seeds = r#"[{ id = 2, peer = "localhost:7421", control = "localhost:7422" }]"#;
    let listener = "[[listener]]\nkind = 'native'\nbind = '[::1]:9'\nadvertised = 'localhost:8'";
    let cases: [(&str, &[(&str, &str)]); 5] = [
        ("[cluster]", &[]),
        (listener, &[("CLUSTER__NAME", "shop"), ("TLS__CA", "other.pem")]),
        (listener, &[("LISTENER__0__ADVERTISED", "")]),
        ("[node]", &[("NODE__ID", "2"), ("CLUSTER__SEEDS", seeds), ("LISTENER__0__BIND", "127.0.0.1:5")]),
        (
            "[node]",
            &[
                ("LISTENER__1__KIND", "native"),
                ("LISTENER", "[{ kind = 'http', bind = '127.0.0.1:1' }]"),
                ("LISTENER__1__BIND", "127.0.0.1:2"),
            ],
        ),
    ];

    for (text, variables) in cases {
        let variables = variables.iter().map(|(name, value)| (format!("HIGHWATER__{name}"), OsString::from(value)));
        let environment = Environment { variables: variables.clone().collect(), ..Environment::default() };
        let node = Config::parse_with_variables(text, "node.toml", &Variables::new(variables)).unwrap();
        let native =
            node.listeners.0.iter().find(|it| it.protocol() == highwater_broker::config::Protocol::Native).unwrap();

        let client = describe(text, &environment);
        assert_eq!(client.addresses(), [native.advertised().to_string()], "{text}");
        assert_eq!((client.name, client.ca, client.nodes[0].id), (node.cluster.name, node.tls.ca, node.node.id.0));
    }
}

#[test]
fn url_for_a_child_process_has_absolute_paths() {
    assert_eq!(
        url::with_absolute_paths("highwater://a?ca=ca.pem&user=ada&secret_file=/run/ada", "/r&d".as_ref()),
        "highwater://a?ca=/r%26d/ca.pem&user=ada&secret_file=/run/ada"
    );
}

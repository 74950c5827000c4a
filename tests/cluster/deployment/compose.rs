//! `config/compose.yaml`.

use super::{
    hosts::{Environment, Host, Network},
    image::Image,
    items, strings,
};
use crate::support;
use std::process::Command;
use yaml_rust2::Yaml;

/// Looks up a key in a mapping, or in the mapping that it merges with `<<`.
fn get<'a>(mapping: &'a Yaml, key: &'a str) -> &'a Yaml {
    if mapping[key].is_badvalue() { &mapping["<<"][key] } else { &mapping[key] }
}

struct Container {
    host: Host,
    environment: Environment,
    words: Vec<String>,
}

impl Container {
    fn create(network: &Network, image: &Image, name: &str, service: &Yaml) -> Self {
        let host = network.add_host();
        network.set_name(name, &host);
        for volume in items(get(service, "volumes")) {
            let parts: Vec<_> = volume.as_str().unwrap().split(':').collect();
            host.mount(&network.directory(parts[0]), parts[1]);
        }
        image.create_directories(&host);

        let mut environment = image.environment();
        environment.directory = get(service, "working_dir").as_str().map_or(environment.directory, str::to_owned);
        let variables = get(service, "environment");
        for (name, value) in [&variables["<<"], variables].into_iter().filter_map(Yaml::as_hash).flatten() {
            let name = name.as_str().unwrap().to_owned();
            environment.variables.extend(value.as_str().map(|value| (name, value.to_owned())));
        }

        let entrypoint = strings(get(service, "entrypoint")).unwrap_or_else(|| image.command("ENTRYPOINT"));
        let arguments = strings(get(service, "command")).unwrap_or_else(|| image.command("CMD"));
        Self { host, environment, words: [entrypoint, arguments].concat() }
    }

    fn command(&self) -> Command {
        self.host.command(&self.environment, &self.words)
    }
}

#[test]
fn compose_file_starts_a_healthy_cluster() {
    let Some(network) = Network::create() else { return };
    let image = Image::read();
    let file = &super::read_yaml("config/compose.yaml")[0];
    let create = |name: &str| Container::create(&network, &image, name, &file["services"][name]);

    // Each `up` runs this service again.
    let certificates = create("certificates");
    for _ in 0..2 {
        let output = certificates.command().output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    let nodes = ["node-1", "node-2", "node-3"].map(create);
    let _processes = nodes.each_ref().map(|node| network.spawn(node.command()));
    for Container { host, environment, .. } in &nodes {
        let mut health_check = host.command(environment, &image.command("HEALTHCHECK"));
        support::wait_until("the health check", || health_check.output().unwrap().status.success().then_some(()));
    }

    let Container { host, environment, .. } = &nodes[0];
    super::wait_until_healthy(host, environment, "", 3);
    super::produce_and_consume(host, environment, "");
    super::assert_doctor_passes(host, environment, "highwater doctor");
}

//! `config/kubernetes.yaml`.

use super::{
    hosts::{Environment, Host, Network},
    image::Image,
    items, strings,
};
use crate::support::{self, ChildGuard};
use rustix::process::Signal;
use std::fs;
use yaml_rust2::Yaml;

const MANIFEST: &str = "config/kubernetes.yaml";
const NAMESPACE: &str = "default";
/// Stands in for kubectl: copies the files of a new Secret to a directory of its name.
const KUBECTL: &str =
    r#"kubectl() { [ "$1" = apply ] || { mkdir "$4"; files=("${@:5}"); cp "${files[@]#--from-file=}" "$4"; }; }"#;

struct Pod {
    process: ChildGuard,
    host: Host,
    name: String,
    environment: Environment,
}

struct StatefulSet<'a> {
    network: &'a Network,
    objects: Vec<Yaml>,
}

fn text(value: &Yaml) -> &str {
    value.as_str().unwrap()
}

fn find_named<'a>(list: &'a Yaml, name: &Yaml) -> Option<&'a Yaml> {
    items(list).iter().find(|item| item["name"] == *name)
}

impl<'a> StatefulSet<'a> {
    /// Runs the commands at the top of the manifest.
    fn apply(network: &'a Network) -> Self {
        let manifest = super::read_shipped(MANIFEST);
        let commands: Vec<_> = manifest.lines().filter_map(|line| line.strip_prefix("#   ")).collect();
        network.hub.mount(&network.directory("secrets"), "/var/lib/work");
        network.hub.run(&Environment::root("/var/lib/work"), &format!("{KUBECTL}\n{}", commands.join("\n")));
        Self { network, objects: super::read_yaml(MANIFEST) }
    }

    fn object(&self, kind: &str) -> &Yaml {
        self.objects.iter().find(|object| text(&object["kind"]) == kind).unwrap()
    }

    fn spec(&self) -> &Yaml {
        &self.object("StatefulSet")["spec"]
    }

    fn container(&self) -> &Yaml {
        &self.spec()["template"]["spec"]["containers"][0]
    }

    /// Starts a pod at a new address, to which its name does not resolve yet.
    fn start_pod(&self, ordinal: i64) -> Pod {
        let name = format!("{}-{ordinal}", text(&self.object("StatefulSet")["metadata"]["name"]));
        let image = Image::read();
        let host = self.network.add_host();
        image.create_directories(&host);
        items(&self.container()["volumeMounts"]).iter().for_each(|mount| self.mount_volume(&host, &name, mount));

        let mut environment = image.environment();
        let user = self.spec()["template"]["spec"]["securityContext"]["runAsUser"].as_i64().unwrap();
        environment.user = user.try_into().unwrap();
        for variable in items(&self.container()["env"]) {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.name") => name.clone(),
                Some("metadata.namespace") => NAMESPACE.into(),
                Some("metadata.labels['apps.kubernetes.io/pod-index']") => ordinal.to_string(),
                Some(other) => panic!("unknown field {other}"),
                None => {
                    environment.variables.iter().fold(text(&variable["value"]).to_owned(), |text, (name, value)| {
                        text.replace(&format!("$({name})"), value)
                    })
                }
            };
            environment.variables.insert(text(&variable["name"]).into(), value);
        }

        let words = [image.command("ENTRYPOINT"), strings(&self.container()["args"]).unwrap()].concat();
        Pod { process: self.network.spawn(host.command(&environment, &words)), host, name, environment }
    }

    fn mount_volume(&self, host: &Host, pod: &str, mount: &Yaml) {
        let pod_spec = &self.spec()["template"]["spec"];
        let (source, file_mode) = match find_named(&pod_spec["volumes"], &mount["name"]) {
            Some(volume) if volume["secret"].is_badvalue() => {
                assert_eq!(volume["configMap"]["name"], self.object("ConfigMap")["metadata"]["name"]);
                let directory = self.network.directory(&format!("{pod}-config"));
                for (file, content) in self.object("ConfigMap")["data"].as_hash().unwrap() {
                    fs::write(directory.join(text(file)), text(content)).unwrap();
                }
                (directory, Some(0o644))
            }
            Some(volume) => {
                let secret = self.network.directory("secrets").join(text(&volume["secret"]["secretName"]));
                (secret, volume["secret"]["defaultMode"].as_i64())
            }
            None => {
                assert_eq!(self.spec()["volumeClaimTemplates"][0]["metadata"]["name"], mount["name"]);
                (self.network.directory(pod), None)
            }
        };

        // Volumes belong to root and to the pod's `fsGroup`.
        let target = text(&mount["mountPath"]);
        let group = pod_spec["securityContext"]["fsGroup"].as_i64().unwrap();
        host.mount(&source, target);
        host.run_as_root(&match file_mode {
            Some(mode) => format!("chown 0:{group} {target}/*; chmod {mode:o} {target}/*"),
            None => format!("chown 0:{group} {target}; chmod 2775 {target}"),
        });
    }

    /// Publishes the names that the headless Service gives a pod.
    fn publish(&self, pod: &Pod) {
        let service = self.object("Service");
        assert_eq!(service["metadata"]["name"], self.spec()["serviceName"]);
        assert_eq!(service["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));
        let name = format!("{}.{}", pod.name, text(&service["metadata"]["name"]));
        self.network.set_name(&name, &pod.host);
        self.network.set_name(&format!("{name}.{NAMESPACE}.svc"), &pod.host);
    }

    /// Sends a probe as the kubelet does: from outside the pod, to its IP address.
    fn probe(&self, pod: &Pod, probe: &str) -> Option<()> {
        let request = &self.container()[probe]["httpGet"];
        let port = find_named(&self.container()["ports"], &request["port"]).unwrap()["containerPort"].as_i64().unwrap();
        let command = format!("curl -fsS -m 5 http://{}:{port}{}", pod.host.ip, text(&request["path"]));
        self.network.hub.try_run(&Environment::root("/"), &command).ok().map(drop)
    }

    fn wait_for_probe(&self, pod: &Pod, probe: &str) {
        support::wait_until(&format!("{probe} of {}", pod.name), || self.probe(pod, probe));
    }
}

#[test]
fn stateful_set_forms_a_cluster_that_survives_new_pod_addresses_and_scales_up() {
    let Some(network) = Network::create() else { return };
    let set = StatefulSet::apply(&network);
    let first = set.spec()["ordinals"]["start"].as_i64().unwrap();
    let end = first + set.spec()["replicas"].as_i64().unwrap();

    // Pods are live, but not ready, as long as their names do not resolve.
    let mut pods: Vec<_> = (first..end).map(|ordinal| set.start_pod(ordinal)).collect();
    for pod in &pods {
        set.wait_for_probe(pod, "startupProbe");
        set.wait_for_probe(pod, "livenessProbe");
        assert_eq!(set.probe(pod, "readinessProbe"), None);
    }
    pods.iter().for_each(|pod| set.publish(pod));
    pods.iter().for_each(|pod| set.wait_for_probe(pod, "readinessProbe"));
    super::wait_until_healthy(&pods[0].host, &pods[0].environment, "", 3);
    super::produce_and_consume(&pods[0].host, &pods[0].environment, "");

    let mut deleted = pods.remove(0);
    deleted.process.signal(Signal::TERM);
    assert!(deleted.process.wait_for_exit("the pod stops").success());
    drop(deleted);

    // The first pod's name still resolves to its old address when it starts again.
    for ordinal in [first, end] {
        let pod = set.start_pod(ordinal);
        set.wait_for_probe(&pod, "startupProbe");
        set.publish(&pod);
        set.wait_for_probe(&pod, "readinessProbe");
        pods.push(pod);
    }

    let Pod { host, environment, .. } = pods.last().unwrap();
    super::wait_until_healthy(host, environment, "", 4);
    assert_eq!(host.run(environment, "highwater consume orders --from earliest --count 30").lines().count(), 30);
    super::assert_doctor_passes(host, environment, "highwater doctor --config /etc/highwater/config/node.toml");
}

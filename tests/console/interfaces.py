"""The four administrative interfaces, with the same methods. Each method returns whether its change was accepted."""

import re
import socket
import struct
from urllib.parse import quote, urlencode

from confluent_kafka import KafkaException
from confluent_kafka import admin as kafka

from console.cluster import Api, Cluster, log_in, send

# The option of `quota set` and Kafka's key for each kind of quota.
QUOTAS = {
    "produce-bytes": ("--produce", "producer_byte_rate"),
    "fetch-bytes": ("--fetch", "consumer_byte_rate"),
    "requests": ("--requests", "request_rate"),
    "connections": ("--connections", "connection_count"),
    "partitions": ("--partitions", "partition_count"),
    "stored-bytes": ("--storage", "stored_bytes"),
}


class Inexpressible(Exception):
    """An interface has no way to request a change."""


class CommandLine:
    def __init__(self, cluster):
        self.cluster = cluster

    def run(self, *arguments, input=""):
        result = self.cluster.attempt(*map(str, arguments), stdin=input)
        assert result.returncode in (0, 1, 2), result.stderr
        return result.returncode == 0

    def create(self, name, partitions=1, replicas=3, settings=()):
        options = [f"--set={key}={value}" for key, value in dict(settings).items()]
        return self.run(
            "topic", "create", name, f"--partitions={partitions}", f"--replication-factor={replicas}", *options
        )

    def configure(self, name, key, value):
        return self.run("topic", "alter", name, f"--unset={key}" if value is None else f"--set={key}={value}")

    def grow(self, name, partitions):
        return self.run("topic", "alter", name, f"--partitions={partitions}")

    def acl(self, verb, acl):
        kind = acl["resource_type"] + ("-prefix" if acl["pattern_type"] == "prefixed" else "")
        options = ["--on-cluster" if kind == "cluster" else f"--{kind}={acl['name']}"]
        options += [f"--host={acl['host']}"] * (acl["host"] != "*") + ["--deny"] * (acl["effect"] == "deny")
        return self.run("acl", verb, acl["principal"], "--operation", acl["operation"], *options)

    def quota(self, entity, kind, limit):
        parts = [f"{key.replace('_', '-')}={name}" for key, name in entity.items()]
        return self.run("quota", "set", *parts, f"{QUOTAS[kind][0]}={'none' if limit is None else limit}")

    def user(self, name, password):
        return (
            self.run("user", "delete", name) if password is None else self.run("user", "create", name, input=password)
        )


class HttpApi:
    def __init__(self, cluster):
        self.api = Api(cluster.node_urls[1], None, cluster.create_token(Cluster.ADMIN))

    def submit(self, _action, method, path, fields, **_segments):
        response = self.api.request(method, path, fields)
        assert response.status in (200, 400, 404, 409), response.text
        return response.status == 200

    def create(self, name, partitions=1, replicas=3, settings=()):
        fields = {"name": name, "partitions": partitions, "replication_factor": replicas, "settings": dict(settings)}
        return self.submit("create_topic", "POST", "/topics", fields)

    def configure(self, name, key, value):
        return self.submit("alter_topic", "PATCH", f"/topics/{name}", {"settings": {key: value}, "confirm": name})

    def grow(self, name, partitions):
        fields = {"partitions": partitions, "confirm": name}
        return self.submit("alter_topic", "PATCH", f"/topics/{name}", fields, topic=name)

    def acl(self, verb, acl):
        action, method = ("create_acl", "POST") if verb == "add" else ("delete_acl", "DELETE")
        return self.submit(action, method, "/acls", {**acl, "confirm": acl["principal"]})

    def quota(self, entity, kind, limit):
        action = "remove_quota" if limit is None else "set_quota"
        return self.submit(action, "PUT", "/quotas", {**entity, "kind": kind, "limit": limit, "confirm": kind})

    def user(self, name, password):
        if password is None:
            return self.submit("delete_user", "DELETE", f"/users/{quote(name)}", {"confirm": name}, user=name)
        return self.submit("set_user", "PUT", f"/users/{quote(name)}", {"password": password}, user=name, confirm=name)


class Forms(HttpApi):
    """The forms have the fields of the API, except for settings."""

    def __init__(self, cluster):
        self.url = cluster.node_urls[2]
        self.headers = log_in(self.url, Cluster.ADMIN) | {"Content-Type": "application/x-www-form-urlencoded"}
        self.csrf = re.search(
            r'name="csrf" value="([^"]+)"', send(self.url, "GET", "/new-topic", None, self.headers).text
        )[1]

    def submit(self, action, _method, _path, fields, **segments):
        fields = {key: "" if value is None else value for key, value in (fields | segments).items()}
        fields["setting_lines"] = "\r\n".join(f"{key}={value}" for key, value in fields.pop("settings", {}).items())
        body = urlencode({**fields, "action": action, "csrf": self.csrf})
        response = send(self.url, "POST", "/new-topic", body, self.headers)
        assert response.status in (303, 400, 404, 409), response.text
        return response.status == 303

    def configure(self, name, key, value):
        return self.submit("alter_topic", None, None, {"setting": key, "value": value, "confirm": name}, topic=name)


class Kafka:
    def __init__(self, cluster):
        self.address = re.search(r"^kafka \D*([\d.]+):(\d+)", cluster.banner, re.MULTILINE).groups()
        self.admin = kafka.AdminClient({"bootstrap.servers": ":".join(self.address)})

    def call(self, method, item):
        try:
            [future] = method([item]).values()
            future.result(60)
        except ValueError as error:
            raise Inexpressible from error
        except KafkaException as error:
            # Negative codes are the client's own.
            assert error.args[0].code() > 0, error
            return False
        return True

    def create(self, name, partitions=1, replicas=3, settings=()):
        config = {config_name(key): value for key, value in dict(settings).items()}
        return self.call(self.admin.create_topics, kafka.NewTopic(name, partitions, replicas, config=config))

    def configure(self, name, key, value):
        operation = kafka.AlterConfigOpType.DELETE if value is None else kafka.AlterConfigOpType.SET
        entries = [kafka.ConfigEntry(config_name(key), value, incremental_operation=operation)]
        return self.call(
            self.admin.incremental_alter_configs, kafka.ConfigResource("topic", name, None, None, None, entries)
        )

    def grow(self, name, partitions):
        return self.call(self.admin.create_partitions, kafka.NewPartitions(name, partitions))

    def acl(self, verb, acl):
        name = {key: value.replace("cluster", "broker").replace("-", "_") for key, value in acl.items()}
        method, kind = (
            (self.admin.create_acls, kafka.AclBinding)
            if verb == "add"
            else (self.admin.delete_acls, kafka.AclBindingFilter)
        )
        resource = name["resource_type"], acl["name"], acl["pattern_type"]
        return self.call(method, kind(*resource, acl["principal"], acl["host"], name["operation"], acl["effect"]))

    def quota(self, entity, kind, limit):
        """Sends AlterClientQuotas, which librdkafka lacks."""
        if "topic_prefix" in entity:
            raise Inexpressible
        parts = b"".join(text(key.replace("_", "-")) + text(name) for key, name in entity.items())
        change = text(QUOTAS[kind][1]) + struct.pack(">d?", limit or 0, limit is None)
        request = struct.pack(">hhihii", 49, 0, 1, -1, 1, len(entity)) + parts + struct.pack(">i", 1) + change + b"\0"
        with socket.create_connection(self.address, 60) as connection, connection.makefile("rb") as response:
            connection.sendall(struct.pack(">i", len(request)) + request)
            return struct.unpack(">16xh", response.read(18)) == (0,)

    def user(self, name, password):
        if password == "":
            raise Inexpressible  # The broker gets only a hash.
        mechanism = kafka.ScramMechanism.SCRAM_SHA_256
        if password is None:
            change = kafka.UserScramCredentialDeletion(name, mechanism)
        else:
            change = kafka.UserScramCredentialUpsertion(
                name, kafka.ScramCredentialInfo(mechanism, 4096), password.encode()
            )
        return self.call(self.admin.alter_user_scram_credentials, change)


def config_name(setting):
    """Returns Kafka's name for a setting of a topic."""
    if setting.startswith(("queue.", "copy.of.")):
        raise Inexpressible
    return {"max.batch.bytes": "max.message.bytes", "compression": "compression.type"}.get(setting, setting)


def text(value):
    return struct.pack(">h", len(value.encode())) + value.encode()

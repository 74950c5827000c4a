"""Installs and upgrades the chart with Helm, on a real control plane without containers. Needs root."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from harness import wait_until
from helm.chart import manual_commands
from helm.control_plane import CLAIMS, PODS, STATEFUL_SET, VERSION, ControlPlane, condition, start_control_plane
from helm.network import TIMEOUT_SECONDS

INSTALL = "helm install highwater config/helm --set image=old"
UPGRADE = "helm upgrade highwater config/helm --reuse-values"
# Release 0.1.3, whose chart let pods share a host.
OLD_CHART_COMMIT = "819836b"


@pytest.fixture
def plane(tmp_path: Path) -> Iterator[ControlPlane]:
    with start_control_plane(tmp_path) as plane:
        yield plane
        print(plane.run("kubectl get pods -o wide; kubectl get events --field-selector type=Warning"))


def wait_for_images(plane: ControlPlane, *images: str) -> None:
    def ready_images() -> tuple[str, ...]:
        pods = [pod for pod in plane.pods() if condition(pod, "Ready").get("status") == "True"]
        return tuple(pod["spec"]["containers"][0]["image"] for pod in pods)

    wait_until(f"ready pods with {images}", lambda: ready_images() == images, TIMEOUT_SECONDS)


def wait_for_unschedulable_pod(plane: ControlPlane, reason: str) -> None:
    wait_until(reason, lambda: any(reason in condition(pod, "PodScheduled").get("message", "") for pod in plane.pods()))


def uids(plane: ControlPlane) -> list[str]:
    return [pod["metadata"]["uid"] for pod in plane.pods()]


def test_pods_spread_over_zones_and_never_share_a_host(plane: ControlPlane) -> None:
    # By their free resources, the scheduler prefers the hosts of zone a.
    plane.add_hosts("a", "a", "a", cores=64)
    plane.add_hosts("b", "c", cores=2)
    plane.run(f"{INSTALL} --wait")
    assert sorted(plane.zones[pod["spec"]["nodeName"]] for pod in plane.pods()) == ["a", "b", "c"]

    plane.run(f"{UPGRADE} --set replicas=6")
    wait_for_images(plane, *["old"] * 5)
    wait_for_unschedulable_pod(plane, "anti-affinity")


def test_required_zones_leave_a_pod_pending_until_its_zone_has_room(plane: ControlPlane) -> None:
    plane.add_hosts("a", "a", "b")
    plane.add_hosts("c", cores=0)
    plane.run(f"{INSTALL} --set spread.zones=required")
    wait_for_unschedulable_pod(plane, "topology spread")

    plane.add_hosts("c")
    wait_for_images(plane, "old", "old", "old")


def test_one_host_runs_all_pods_once_the_rule_is_relaxed(plane: ControlPlane) -> None:
    plane.add_hosts("")
    assert "spread.hosts=preferred" in plane.run(INSTALL)
    wait_for_unschedulable_pod(plane, "anti-affinity")
    # A pod that is deleted while it waits for its volume still repels new pods, which the scheduler retries only late.
    wait_until("a scheduled pod", lambda: any("nodeName" in pod["spec"] for pod in plane.pods()))

    plane.run("\n".join(manual_commands("Hosts and zones")))
    assert [pod["spec"]["nodeName"] for pod in plane.pods()] == ["host-1"] * 3


@pytest.mark.parametrize("values", ["--reuse-values", "--reset-values"])
def test_upgrade_from_the_old_chart_keeps_pods_with_their_volumes(plane: ControlPlane, values: str) -> None:
    plane.add_hosts("a")
    plane.run(f"git archive {OLD_CHART_COMMIT} config/helm | tar -x -C {plane.directory}")
    plane.run(f"cd {plane.directory}; {INSTALL} --wait")
    plane.add_hosts("b", "c")

    for image in ["new", "newer"]:
        notes = plane.run(f"helm upgrade highwater config/helm {values} --set image={image},minReadySeconds=0")
        assert "may share a host" in notes
        wait_for_images(plane, image, image, image)

    plane.run("helm rollback highwater 1")
    wait_for_images(plane, "old", "old", "old")


def test_staged_update_keeps_the_image_and_config_of_held_pods(plane: ControlPlane) -> None:
    def has_new_config() -> list[bool]:
        configs = plane.request("GET", "/api/v1/namespaces/default/configmaps/highwater")["data"]
        return ["partitions = 6" in config for config in configs.values()]

    plane.add_hosts("a", "b", "c")
    plane.run(f"{INSTALL} --set firstId=4 --wait")
    first, *_, last = manual_commands("Staged updates")
    plane.run(f"{first} --set image=new --set-literal 'config=topics.partitions = 6'")
    wait_for_images(plane, "old", "old", "new")
    plane.run("kubectl delete pod highwater-5")
    wait_for_images(plane, "old", "old", "new")
    assert has_new_config() == [False, False, True]

    plane.run(last)
    wait_for_images(plane, "new", "new", "new")
    assert has_new_config() == [True, True, True]

    # Earlier versions ignore `minReadySeconds` in the updates of a parallel StatefulSet.
    if VERSION >= "1.34":
        later, earlier, _ = plane.pods()
        ready_at = datetime.fromisoformat(condition(earlier, "Ready")["lastTransitionTime"])
        assert datetime.fromisoformat(later["metadata"]["creationTimestamp"]) >= ready_at + timedelta(seconds=10)

    # The API server rejects this strategy if a partition remains.
    plane.run(f"{UPGRADE} --set updateStrategy=OnDelete")


def test_failed_check_stops_an_upgrade_but_not_a_rollback_or_the_override(plane: ControlPlane) -> None:
    plane.add_hosts("a", "b", "c")
    plane.run(f"{INSTALL} --wait")
    plane.break_pod(1)
    before = plane.request("GET", STATEFUL_SET)["spec"]
    assert "pre-upgrade hooks failed" in plane.try_run(f"{UPGRADE} --set image=new").stderr
    assert plane.request("GET", STATEFUL_SET)["spec"] == before
    plane.run("helm rollback highwater 1")

    plane.unsafe_to_stop = set(uids(plane)[1:])
    upgrade, delete = manual_commands("Updating while a node is down")
    plane.run(f"{upgrade} --set image=fixed,minReadySeconds=0; {delete}")
    wait_for_images(plane, "fixed", "old", "old")
    plane.unsafe_to_stop.clear()
    wait_for_images(plane, "fixed", "fixed", "fixed")

    plane.break_pod(2)
    assert "pre-upgrade hooks failed" in plane.try_run(UPGRADE).stderr, "the override has persisted"


def test_unready_pods_can_be_evicted_when_ready_ones_cannot(plane: ControlPlane) -> None:
    def evict(name: str) -> int:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return int(plane.request("POST", f"{PODS}/{name}/eviction", eviction)["code"])

    plane.add_hosts("a", "b", "c")
    plane.run(f"{INSTALL} --wait")
    plane.break_pod(1)
    plane.break_pod(2)
    plane.run("kubectl wait pdb/highwater --for 'jsonpath={.status.currentHealthy}=1'")
    assert (evict("highwater-3"), evict("highwater-1")) == (429, 201)


def test_enlarging_volumes_restarts_no_pod(plane: ControlPlane) -> None:
    plane.add_hosts("a", "b", "c", "a")
    plane.run(f"{INSTALL} --wait")
    before = uids(plane)
    template = plane.request("GET", STATEFUL_SET)["spec"]["template"]
    plane.run("\n".join(manual_commands("Enlarging volumes")))

    plane.run(f"{UPGRADE} --set replicas=4 --wait")
    assert uids(plane)[:3] == before
    assert plane.request("GET", STATEFUL_SET)["spec"]["template"] == template
    claims = plane.request("GET", CLAIMS)["items"]
    assert [claim["spec"]["resources"]["requests"]["storage"] for claim in claims] == ["50Gi"] * 4

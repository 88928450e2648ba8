"""The Helm chart, installed by Helm into a real control plane."""

import base64
import json
import secrets
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from control_plane import CHART, CORE, NAMESPACE, ZONES, ControlPlane, Json
from hosts import PATIENCE, PROGRAM, TEST_VARIABLES, Host, Network, run, wait
from kubelet import Kubelet
from load import ColorLoad, Load
from workers import deploy_and_call

IMAGE = {"image": {"repository": "flexlog"}}
WAIT = ["--wait", "--wait-for-jobs", f"--timeout={PATIENCE}s"]


@pytest.fixture(scope="module")
def api(network: Network) -> Iterator[ControlPlane]:
    control_plane = ControlPlane(network.folder)
    # The kinds of cert-manager and of the Prometheus operator, without their schemas.
    for group, kind in ("cert-manager.io", "Certificate"), ("monitoring.coreos.com", "ServiceMonitor"):
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": f"{kind.lower()}s"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        definition = {"metadata": {"name": f"{kind.lower()}s.{group}"}, "spec": spec}
        control_plane.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    control_plane.kubectl("wait", "--for=condition=Established", "crd", "--all", f"--timeout={PATIENCE}s")
    yield control_plane
    control_plane.stop()


@pytest.fixture
def kubelet(api: ControlPlane, network: Network) -> Iterator[Kubelet]:
    kubelet = Kubelet(api, network)
    yield kubelet
    # Or the controllers would replace the pods.
    for kind in "statefulsets", "deployments", "replicasets":
        api.call("DELETE", f"/apis/apps/v1/namespaces/{NAMESPACE}/{kind}")
    api.call("DELETE", f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs", {"propagationPolicy": "Background"})
    kubelet.stop()
    api.call("DELETE", f"{CORE}/pods", {"gracePeriodSeconds": 0})
    assert kubelet.faults == []


def begin(step: str) -> None:
    """Marks a step in the output of a failed test, by the clock of the logs."""
    print(time.strftime("%T", time.gmtime()), step, flush=True)


def small(**values: object) -> Json:
    """Values for a small cluster on a busy machine."""
    variables = dict(TEST_VARIABLES)
    storage = {"areaLimit": variables.pop("FLEXLOG_AREA_LIMIT")}
    env = [{"name": name, "value": value} for name, value in variables.items()]
    return {**IMAGE, "storage": storage, "env": env, **values}


def client_of(network: Network, admin: Host, release: str) -> Host:
    """An application's pod, which knows only the service and its own token."""
    admin.retry("flexlog", "role", "grant", "shop", "read,append", "*")
    client = Host(network, "client")
    client.variables["FLEXLOG_TOKEN"] = admin.retry("flexlog", "token", "create", "shop").strip()
    client.variables["FLEXLOG_CLUSTER"] = f"{release}.{NAMESPACE}.svc.cluster.local:7480"
    return client


def nodes(admin: Host) -> dict[str, Json]:
    return {node["name"]: node for node in json.loads(admin.retry("flexlog", "node", "ls", "--json"))["nodes"]}


def wait_for_nodes(kubelet: Kubelet, count: int) -> None:
    """Waits until the placement is settled on the first `count` pods, each with replicas."""

    def is_settled() -> bool:
        admin = kubelet.pod("flexlog-0").host
        listed = json.loads(admin.run("flexlog", "node", "ls", "--json"))
        assert listed["settled"], listed
        assert sorted(node["name"] for node in listed["nodes"]) == [f"flexlog-{index}" for index in range(count)]
        assert all(node["replicas"] for node in listed["nodes"]), listed
        return True

    wait(f"{count} nodes", is_settled, interval=1)
    assert kubelet.faults == []


def replace_pod(api: ControlPlane, kubelet: Kubelet, name: str) -> None:
    """Fails a pod's machine, and waits until the next pod of that name is ready."""
    lost = kubelet.pod(name)
    lost.lose()
    wait(f"a new {name}", lambda: kubelet.pod(name) is not lost)
    api.kubectl("wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={PATIENCE}s")
    assert kubelet.pod(name).host.address != lost.host.address


def issue_certificate(api: ControlPlane, folder: Path, spec: Json) -> None:
    """Does what cert-manager does for a Certificate, with a new CA."""
    folder.mkdir()
    request = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "90",
    ]
    run(*request, "-subj", "/CN=ca", "-keyout", folder / "ca.key", "-out", folder / "ca.crt")
    usages = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
    run(
        *request,
        *("-subj", f"/CN={spec['commonName']}", "-keyout", folder / "tls.key", "-out", folder / "tls.crt"),
        *("-CA", folder / "ca.crt", "-CAkey", folder / "ca.key", "-addext", "basicConstraints=critical,CA:FALSE"),
        *("-addext", "subjectAltName=" + ",".join(f"DNS:{name}" for name in spec["dnsNames"])),
        *("-addext", "extendedKeyUsage=" + ",".join(usages)),
    )
    files = {name: (folder / name).read_text() for name in ("ca.crt", "tls.crt", "tls.key")}
    api.call("POST", f"{CORE}/secrets", {"metadata": {"name": spec["secretName"]}, "stringData": files})


def test_the_chart_passes_lint_and_names_this_version() -> None:
    run("helm", "lint", "--strict", CHART, "--values", "-", stdin=json.dumps(IMAGE))
    version = run(PROGRAM, "-V").split()[1]
    assert f'appVersion: "{version}"' in (CHART / "Chart.yaml").read_text()


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("image.repository=", "image.repository is not set"),
        ("nodes=0", "nodes"),
        ("replicas=5", "replicas"),
        ("access=none", "access"),
        ("tls.existingSecret=a,tls.issuerRef.name=b", "exclude each other"),
        ("serviceMonitor.enabled=true", "serviceMonitor.tokenSecret"),
        ("workers.bank.replicas=1", "workers.bank.tokenSecret"),
        ("tls.transport=quic,tls.generate=false", "needs a certificate"),
    ],
)
def test_wrong_values_are_refused(setting: str, message: str) -> None:
    with pytest.raises(AssertionError, match=f"(?s)Error: .*{message}"):
        run("helm", "template", "flexlog", CHART, "--set=image.repository=flexlog", f"--set={setting}")


def test_the_api_server_accepts_every_option(api: ControlPlane) -> None:
    values = {
        "image": {"repository": "flexlog", "tag": "1", "pullSecrets": [{"name": "registry"}]},
        "nodes": 1,
        "init": {"replicas": 1, "shards": 2},
        "access": "open",
        "secret": {"existingSecret": "mine"},
        "tls": {"existingSecret": "my-tls", "transport": "quic"},
        "storage": {"className": "fast"},
        "resources": None,
        "zoneFieldPath": "metadata.annotations['zone']",
        "spread": {"hosts": "preferred", "zones": "required"},
        "bindAddress": "[::]",
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "env": [{"name": "FLEXLOG_LOG", "value": "info"}],
        "envFrom": [{"secretRef": {"name": "bucket"}}],
        "workers": {"bank": {"replicas": 3, "tokenSecret": "bank", "args": ["--drain=5s"]}},
        "serviceAccountName": "archive",
        "priorityClassName": "high",
        "podAnnotations": {"note": "a: 'b'"},
        "podLabels": {"team": "1"},
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "storage", "operator": "Exists"}],
    }
    objects = api.helm("template", "a" * 40, CHART, values=values)
    create = [
        "create",
        "--dry-run=server",
        "--validate=strict",
        "--warnings-as-errors",
        "--output=name",
        "--filename=-",
    ]
    kinds = sorted(line.split("/")[0].split(".")[0] for line in api.kubectl(*create, stdin=objects).splitlines())
    assert kinds == ["deployment", "job", "poddisruptionbudget", *["service"] * 3, "servicemonitor", "statefulset"]


def test_a_cluster_is_installed_updated_repaired_and_scaled_under_load(
    api: ControlPlane, kubelet: Kubelet, network: Network
) -> None:
    def upgrade(**values: object) -> None:
        api.helm("upgrade", "flexlog", CHART, *WAIT, "--reuse-values", values=dict(values))

    begin("the installation")
    api.helm("install", "flexlog", CHART, *WAIT, values=small())
    wait_for_nodes(kubelet, 3)
    first_pods = [kubelet.pod(f"flexlog-{index}") for index in range(3)]
    zones = {name: node["zone"] for name, node in nodes(first_pods[0].host).items()}
    assert zones == {pod.name: pod.machine[0] for pod in first_pods}
    assert sorted(zones.values()) == ZONES
    begin("the load")
    client = client_of(network, first_pods[0].host, "flexlog")
    certificates = api.call("GET", f"{CORE}/secrets/flexlog-generated-tls")["data"]
    ca = network.folder / "generated-ca.crt"
    ca.write_bytes(base64.b64decode(certificates["ca.crt"]))
    client.mount(ca, "/ca.crt")
    client.variables["FLEXLOG_CA"] = "/ca.crt"
    load = Load(client)
    load.wait_for_progress()

    begin("a rolling update")
    secret = api.call("GET", f"{CORE}/secrets/flexlog-secret")["data"]
    upgrade(podAnnotations={"update": "1"})
    assert all(kubelet.pod(pod.name) is not pod for pod in first_pods)
    assert api.call("GET", f"{CORE}/secrets/flexlog-secret")["data"] == secret
    assert api.call("GET", f"{CORE}/secrets/flexlog-generated-tls")["data"] == certificates
    assert [pod.name for pod in kubelet.pods if "-init-2" in pod.name] == []
    load.wait_for_progress()

    begin("a pod with a new address, after a crash")
    replace_pod(api, kubelet, "flexlog-1")
    wait_for_nodes(kubelet, 3)
    load.wait_for_progress()

    begin("a pod on a new volume")
    api.call("DELETE", f"{CORE}/persistentvolumeclaims/data-flexlog-0")
    replace_pod(api, kubelet, "flexlog-0")
    wait_for_nodes(kubelet, 3)
    load.wait_for_progress()

    begin("five nodes")
    staying = [kubelet.pod(f"flexlog-{index}") for index in range(3)]
    upgrade(nodes=5)
    wait_for_nodes(kubelet, 5)
    assert len({kubelet.pod(f"flexlog-{index}").machine for index in range(5)}) == 5
    load.wait_for_progress()

    begin("three nodes")
    upgrade(nodes=3)
    assert sorted(nodes(staying[0].host)) == [pod.name for pod in staying]
    api.kubectl("wait", "--for=delete", "pod/flexlog-3", "pod/flexlog-4", f"--timeout={PATIENCE}s")
    wait_for_nodes(kubelet, 3)
    assert all(kubelet.pod(pod.name) is pod for pod in staying), "scaling restarted a pod"
    load.finish()
    client.power_off()

    begin("the disruption budget")
    budget = f"/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets/flexlog"
    expected = {"expectedPods": 3, "disruptionsAllowed": 1}
    wait("the budget", lambda: expected.items() <= api.call("GET", budget)["status"].items())


def test_an_update_stops_no_second_node_and_does_not_turn_tls_on(api: ControlPlane, kubelet: Kubelet) -> None:
    release = "flexlog-c"

    def upgrade(**values: object) -> None:
        api.helm("upgrade", release, CHART, "--reuse-values", values=dict(values))

    api.helm("install", release, CHART, *WAIT, values=small(tls={"generate": False}, init={"shards": 1}))
    serving = [kubelet.pod(f"{release}-{index}") for index in (1, 2)]
    # No machine takes the first pod again.
    api.kubectl("cordon", "--selector=kubernetes.io/hostname")
    try:
        kubelet.pod(f"{release}-0").lose()
        api.kubectl("wait", "--for=jsonpath={.status.readyReplicas}=2", f"sts/{release}", f"--timeout={PATIENCE}s")
        with pytest.raises(AssertionError, match=f"{release}-0 is not ready.*forceRevision=2"):
            upgrade(podAnnotations={"update": "1"})
        # This changes no pod, so it is accepted.
        upgrade(tls={"generate": True}, forceRevision=1)
        assert not any(pod.is_deleted.is_set() for pod in serving)
        upgrade(podAnnotations={"update": "1"}, forceRevision=3)
        assert serving[1].is_deleted.wait(PATIENCE)
    finally:
        api.kubectl("uncordon", "--selector=kubernetes.io/hostname")


def test_a_cluster_with_certificates_serves_is_scraped_and_runs_workers(
    api: ControlPlane, kubelet: Kubelet, network: Network
) -> None:
    release = "flexlog-b"
    monitor = {"enabled": True, "tokenSecret": "prometheus"}
    values = small(tls={"issuerRef": {"name": "ca"}}, serviceMonitor=monitor, init={"shards": 1})
    # As on a Kubernetes that does not label pods with their zones.
    values["zoneFieldPath"] = "metadata.labels['missing']"
    certificate = api.helm("template", release, CHART, "--show-only=templates/certificate.yaml", values=values)
    accepted = api.kubectl("create", "--dry-run=server", "--output=json", "--filename=-", stdin=certificate)
    issued = network.folder / "issued"
    issue_certificate(api, issued, json.loads(accepted)["spec"])

    api.helm("install", release, CHART, *WAIT, values=values)
    admin = kubelet.pod(f"{release}-0").host
    client = client_of(network, admin, release)
    client.mount(issued / "ca.crt", "/ca.crt")
    client.variables["FLEXLOG_CA"] = "/ca.crt"
    ColorLoad(client, "orders").finish()
    client.power_off()

    monitors = f"/apis/monitoring.coreos.com/v1/namespaces/{NAMESPACE}/servicemonitors"
    [endpoint] = api.call("GET", f"{monitors}/{release}")["spec"]["endpoints"]
    name = endpoint["tlsConfig"]["serverName"]
    scrape: list[str | Path] = [
        *("curl", "--silent", "--fail", "--cacert", issued / endpoint["tlsConfig"]["ca"]["secret"]["key"]),
        *("--resolve", f"{name}:8480:{admin.address}", f"{endpoint['scheme']}://{name}:8480{endpoint['path']}"),
    ]
    assert "flexlog_ready" in run(*scrape, "--oauth2-bearer", client.variables["FLEXLOG_TOKEN"])
    http_error = 22
    assert subprocess.run(scrape, capture_output=True).returncode == http_error

    begin("the workers")
    admin.retry("flexlog", "role", "grant", "worker", "read,append,trim", "bank")
    # With its newline, as `kubectl create secret --from-file` stores it.
    token = admin.retry("flexlog", "token", "create", "worker")
    for secret, data in ("bank", {"token": token}), ("key", {"FLEXLOG_SIGNING_KEY": secrets.token_hex()}):
        api.call("POST", f"{CORE}/secrets", {"metadata": {"name": secret}, "stringData": data})
    bank = {"tokenSecret": "bank", "envFrom": [{"secretRef": {"name": "key"}}]}
    api.helm("upgrade", release, CHART, *WAIT, "--reuse-values", values={"workers": {"bank": bank}})
    workers = [pod for pod in kubelet.pods if pod.name.startswith(f"{release}-fn-bank-")]
    assert len(workers) == 2
    deploy_and_call(admin, [pod.host for pod in workers], "bank", 8080)
    # The kubelet checks that it stops cleanly within its grace period.
    api.kubectl("delete", "pod", workers[0].name, f"--timeout={PATIENCE}s")
    api.kubectl("rollout", "status", f"deployment/{release}-fn-bank", f"--timeout={PATIENCE}s")

"""A real Kubernetes control plane on loopback: etcd, API server, scheduler, and the controllers that the chart uses."""

import json
import secrets
import ssl
import subprocess
import threading
import time
from contextlib import suppress
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from hosts import CHECKOUT, PATIENCE, run, wait

Json = dict[str, Any]

CHART = CHECKOUT / "packaging/helm/flexlog"
NAMESPACE = "logs"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
ZONES = ["a", "b", "c"]
PORT = 6443


class ControlPlane:
    """Has two machines in each zone, and a namespace that enforces the `restricted` pod security standard."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "control-plane"
        self._folder.mkdir()
        self._logs = folder / "logs"
        self._token = secrets.token_hex()
        self._certificate = self._folder / "apiserver.crt"
        self._kubeconfig = self._folder / "kubeconfig"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._local = threading.local()
        self._start_api_server()
        self._create_namespace_and_machines()
        self._start_controllers()

    def stop(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

    def request(self, method: str, path: str, body: Json | None = None) -> tuple[int, str]:
        """Each thread keeps its connection, unless it has been idle for so long that the server may close it."""
        local = self._local
        if not hasattr(local, "connection"):
            context = ssl.create_default_context(cafile=self._certificate)
            local.connection = HTTPSConnection("127.0.0.1", PORT, context=context, timeout=PATIENCE)
        elif time.monotonic() - local.last_used > 10:
            local.connection.close()
        local.last_used = time.monotonic()
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        try:
            local.connection.request(method, path, json.dumps(body) if body else None, headers)
            response = local.connection.getresponse()
            return response.status, response.read().decode()
        except OSError:
            local.connection.close()
            raise

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        """Returns the answer to a request that must succeed."""
        status, text = self.request(method, path, body)
        assert status < 300, f"{method} {path}: {text}"
        answer: Json = json.loads(text)
        return answer

    def items(self, path: str) -> list[Json]:
        return list(self.call("GET", path)["items"])

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run("kubectl", "--kubeconfig", self._kubeconfig, *arguments, stdin=stdin)

    def helm(self, *arguments: str | Path, values: Json | None = None) -> str:
        with_values = ["--values", "-"] if values else []
        return run("helm", "--kubeconfig", self._kubeconfig, *arguments, *with_values, stdin=json.dumps(values))

    def _start(self, *command: str) -> None:
        with (self._logs / f"{command[0]}.log").open("w") as log:
            self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=self._folder))

    def _start_api_server(self) -> None:
        etcd = "http://127.0.0.1:2379"
        self._start(
            *("etcd", "--data-dir=etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"),
            "--listen-peer-urls=http://127.0.0.1:2380",
        )
        (self._folder / "tokens").write_text(f"{self._token},admin,admin,system:masters\n")
        run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", self._folder / "accounts.key")
        self._start(
            *("kube-apiserver", f"--etcd-servers={etcd}", "--cert-dir=.", "--token-auth-file=tokens"),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={PORT}"),
            *("--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/24", "--profiling=false"),
            *("--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"),
            *("--service-account-issuer=https://127.0.0.1", "--enable-priority-and-fairness=false"),
            # These rely on controllers that do not run here.
            "--disable-admission-plugins=ServiceAccount,StorageObjectInUseProtection,TaintNodesByCondition",
            # The default from version 1.35 on.
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )
        wait("the API server", self._is_ready)
        cluster = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": str(self._certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
            "current-context": "test",
        }
        self._kubeconfig.touch(0o600)
        self._kubeconfig.write_text(json.dumps(config))

    def _is_ready(self) -> bool:
        with suppress(OSError):
            return self.request("GET", "/readyz")[0] == 200
        return False

    def _create_namespace_and_machines(self) -> None:
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        for zone in ZONES:
            for name in f"{zone}1", f"{zone}2":
                labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
                status = {"capacity": {"cpu": "64", "memory": "64Gi", "pods": "110"}}
                self.call("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})

    def _start_controllers(self) -> None:
        self._start(
            *("kube-controller-manager", f"--kubeconfig={self._kubeconfig}", "--secure-port=0", "--leader-elect=false"),
            "--controllers=statefulset-controller,job-controller,endpointslice-controller,disruption-controller",
            "--controllers=deployment-controller,replicaset-controller",
        )
        # Volumes are folders that every machine can mount.
        volume_plugins = ["VolumeBinding", "VolumeRestrictions", "VolumeZone", "NodeVolumeLimits"]
        config = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": str(self._kubeconfig)},
            "leaderElection": {"leaderElect": False},
            "profiles": [{"plugins": {"multiPoint": {"disabled": [{"name": name} for name in volume_plugins]}}}],
        }
        (self._folder / "scheduler.json").write_text(json.dumps(config))
        self._start("kube-scheduler", "--config=scheduler.json", "--secure-port=0")

"""Stands in for the kubelets and the cluster's DNS: runs each scheduled pod on a `Host`, as its spec says."""

import base64
import math
import os
import re
import ssl
import subprocess
import threading
import time
import traceback
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

from control_plane import CORE, NAMESPACE, ControlPlane, Json
from hosts import Host, Network

TICK = 0.3


class Pod:
    """A pod with one container, which is never restarted: a node that exits or is unhealthy fails the test."""

    def __init__(self, api: ControlPlane, network: Network, pod: Json) -> None:
        self._api = api
        self._volumes = network.folder / "volumes"
        self._spec = pod["spec"]
        [self._container] = self._spec["containers"]
        self.metadata = pod["metadata"]
        self.name: str = self.metadata["name"]
        self.machine: str = self._spec["nodeName"]
        self.host = Host(network, self.name, self._spec["securityContext"]["runAsUser"])
        self.is_deleted = threading.Event()
        self._is_lost = False

    def run(self) -> None:
        """Lasts as long as the pod."""
        try:
            self._prepare()
            process = self.host.start(*self._container.get("command", ["/usr/bin/flexlog"]), *self._container["args"])
            self._report("Running", is_ready=False)
            self._probe_until_the_end(process)
            if self._is_lost:
                return
            if self.is_deleted.is_set():
                process.terminate()
                assert process.wait(self._spec["terminationGracePeriodSeconds"]) == 0, f"{self.name} failed to stop"
            else:
                self._report("Succeeded" if process.returncode == 0 else "Failed", is_ready=False)
                assert self._spec["restartPolicy"] == "Never", f"{self.name} exited with {process.returncode}"
                assert process.returncode == 0, f"{self.name} failed"
        finally:
            self.host.power_off()
            if self.is_deleted.is_set():
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
                self._api.request("DELETE", f"{CORE}/pods/{self.name}", options)

    def lose(self) -> None:
        """Its machine fails, and Kubernetes gives the pod up."""
        self._is_lost = True
        self.is_deleted.set()

    def _prepare(self) -> None:
        assert self._spec["enableServiceLinks"] is False, "the variables of services are not set here"
        for source in self._container.get("envFrom", []):
            self.host.variables |= self._secret_data(source["secretRef"]["name"])
        for variable in self._container["env"]:
            self.host.variables[variable["name"]] = self._value(variable)
        volumes = {volume["name"]: volume for volume in self._spec["volumes"]}
        for mount in self._container["volumeMounts"]:
            volume = volumes[mount["name"]]
            folder = self._secret(volume) if "secret" in volume else self._folder(volume)
            self.host.mount(folder, mount["mountPath"], mount.get("readOnly", False))
        if self._container["securityContext"]["readOnlyRootFilesystem"]:
            self.host.make_root_read_only()

    def _value(self, variable: Json) -> str:
        match variable.get("valueFrom"):
            case None:
                return re.sub(r"\$\((\w+)\)", lambda found: self.host.variables[found[1]], variable["value"])
            case {"fieldRef": {"fieldPath": "metadata.name"}}:
                return self.name
            case {"fieldRef": {"fieldPath": path}} if label := re.fullmatch(r"metadata.labels\['(.*)'\]", path):
                return str(self.metadata["labels"].get(label[1], ""))
            case {"secretKeyRef": {"name": name, "key": key}}:
                return self._secret_data(name)[key]
            case {"resourceFieldRef": {"resource": "requests.cpu", "divisor": "1"}}:
                return str(math.ceil(float(self._container["resources"]["requests"]["cpu"].replace("m", "e-3"))))
        raise AssertionError(f"unsupported variable: {variable}")

    def _secret_data(self, name: str) -> dict[str, str]:
        data = self._api.call("GET", f"{CORE}/secrets/{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def _secret(self, volume: Json) -> Path:
        """Lays the keys out as a kubelet does: links into a hidden folder, owned by root and the pod's group."""
        source = volume["secret"]
        data = self._secret_data(source["secretName"])
        folder = self._volumes / f"{self.metadata['uid']}-{volume['name']}"
        (folder / "..data").mkdir(parents=True)
        for item in source["items"]:
            file = folder / "..data" / item["path"]
            file.write_text(data[item["key"]])
            os.chown(file, 0, self._spec["securityContext"]["fsGroup"])
            file.chmod(source["defaultMode"])
            (folder / item["path"]).symlink_to(f"..data/{item['path']}")
        return folder

    def _folder(self, volume: Json) -> Path:
        """An `emptyDir` lasts as long as its pod, and another volume as long as its claim."""
        owner = self.metadata
        if "emptyDir" not in volume:
            claim = volume["persistentVolumeClaim"]["claimName"]
            owner = self._api.call("GET", f"{CORE}/persistentvolumeclaims/{claim}")["metadata"]
        folder = self._volumes / str(owner["uid"])
        (folder / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        os.chown(folder, 0, self._spec["securityContext"]["fsGroup"])
        folder.chmod(0o2775)
        return folder

    def _probe_until_the_end(self, process: subprocess.Popen[str]) -> None:
        readiness = self._probe("readinessProbe")
        liveness = self._probe("livenessProbe")
        is_ready = False
        while not self.is_deleted.wait(TICK) and process.poll() is None:
            if liveness:
                assert liveness.verdict() is not False, f"{self.name} failed its liveness probe"
            verdict = readiness.verdict() if readiness else None
            if verdict is not None and verdict != is_ready:
                is_ready = verdict
                self._report("Running", is_ready)

    def _probe(self, kind: str) -> "Probe | None":
        ports = {port["name"]: port["containerPort"] for port in self._container.get("ports", [])}
        spec = self._container.get(kind)
        return Probe(spec, self.host.address, ports[spec["httpGet"]["port"]]) if spec else None

    def _report(self, phase: str, is_ready: bool) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        status = {
            "phase": phase,
            "podIP": self.host.address,
            "podIPs": [{"ip": self.host.address}],
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
        }
        self._api.call("PATCH", f"{CORE}/pods/{self.name}/status", {"status": status})


class Probe:
    def __init__(self, spec: Json, address: str, port: int) -> None:
        self._spec = spec
        self._address = address
        self._port = port
        self._due = 0.0
        self._failures = 0

    def verdict(self) -> bool | None:
        """Probes if that is due. True after a success, and False after as many failures as the threshold."""
        if time.monotonic() < self._due:
            return None
        self._due = time.monotonic() + self._spec["periodSeconds"]
        if self._succeeds():
            self._failures = 0
            return True
        self._failures += 1
        return False if self._failures >= self._spec["failureThreshold"] else None

    def _succeeds(self) -> bool:
        timeout = self._spec["timeoutSeconds"]
        connection = HTTPConnection(self._address, self._port, timeout=timeout)
        if self._spec["httpGet"]["scheme"] == "HTTPS":
            # A kubelet does not verify the certificate.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            connection = HTTPSConnection(self._address, self._port, timeout=timeout, context=context)
        try:
            connection.request("GET", self._spec["httpGet"]["path"])
            return 200 <= connection.getresponse().status < 400
        except (OSError, HTTPException):
            return False
        finally:
            connection.close()


class Kubelet:
    def __init__(self, api: ControlPlane, network: Network) -> None:
        self._api = api
        self._network = network
        self._is_stopped = threading.Event()
        self._threads: list[threading.Thread] = []
        # Every pod that has run, the oldest first.
        self.pods: list[Pod] = []
        self.faults: list[str] = []
        self._spawn(self._run)

    def pod(self, name: str) -> Pod:
        return next(pod for pod in reversed(self.pods) if pod.name == name)

    def stop(self) -> None:
        self._is_stopped.set()
        self._threads[0].join()
        for pod in self.pods:
            pod.lose()
        for thread in self._threads:
            thread.join()

    def _spawn(self, work: Callable[[], None]) -> None:
        def record_fault() -> None:
            try:
                work()
            except Exception:
                self.faults.append(traceback.format_exc())
                traceback.print_exc()

        self._threads.append(threading.Thread(target=record_fault, daemon=True))
        self._threads[-1].start()

    def _run(self) -> None:
        while not self._is_stopped.wait(TICK):
            known = {pod.metadata["uid"]: pod for pod in self.pods}
            for item in self._api.items(f"{CORE}/pods"):
                pod = known.get(item["metadata"]["uid"])
                if pod is None and item["spec"].get("nodeName"):
                    pod = Pod(self._api, self._network, item)
                    self.pods.append(pod)
                    self._spawn(pod.run)
                if pod and "deletionTimestamp" in item["metadata"]:
                    pod.is_deleted.set()
            self._publish_names()

    def _publish_names(self) -> None:
        """A service's name leads to its ready endpoints, and so does a pod's name below a headless service."""
        records = []
        for endpoints in self._api.items(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices"):
            service = f"{endpoints['metadata']['labels']['kubernetes.io/service-name']}.{NAMESPACE}.svc.cluster.local"
            for endpoint in endpoints["endpoints"] or []:
                if endpoint["conditions"]["ready"]:
                    records.append((endpoint["addresses"][0], service))
                    if "hostname" in endpoint:
                        records.append((endpoint["addresses"][0], f"{endpoint['hostname']}.{service}"))
        self._network.publish(records)

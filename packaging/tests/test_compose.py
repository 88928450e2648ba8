"""The services of the Compose file, as Compose renders them."""

import json
import os
import secrets
import shutil
import subprocess

from hosts import CHECKOUT, IMAGE_USER, PATIENCE, TEST_VARIABLES, Host, Network, run, wait
from workers import deploy_and_call


def test_the_services_form_a_cluster_with_workers(network: Network) -> None:
    project = network.folder / "compose"
    (project / "private").mkdir(0o700, parents=True)
    (project / "private/secret").write_text(secrets.token_urlsafe(32) + "\n")
    shutil.copy(CHECKOUT / "packaging/compose/compose.yaml", project)
    compose = ["env", f"FLEXLOG_SIGNING_KEY={secrets.token_hex()}", "docker-compose", "--profile=workers"]
    config = json.loads(run(*compose, "--project-directory", project, "config", "--format=json"))
    services = config["services"]

    def start(name: str, host: Host) -> subprocess.Popen[str]:
        service = services[name]
        variables = {key: value for key, value in service["environment"].items() if value is not None}
        host.variables |= variables | TEST_VARIABLES
        for secret in service["secrets"]:
            host.mount(project / config["secrets"][secret["source"]]["file"], secret["target"], is_read_only=True)
        # The image's working folder is a volume, which is anonymous unless the service names one.
        host.folder = "/data"
        for volume in service.get("volumes", [{"source": host.address, "target": host.folder}]):
            folder = project / volume["source"]
            folder.mkdir()
            os.chown(folder, IMAGE_USER, IMAGE_USER)
            host.mount(folder, volume["target"])
        if service["read_only"]:
            host.make_root_read_only()
        return host.start(*(service.get("entrypoint") or ["flexlog"]), *service["command"])

    hosts = {name: Host(network, name) for name, service in services.items() if "profiles" not in service}
    network.publish([(host.address, name) for name, host in hosts.items()])
    processes = {name: start(name, host) for name, host in hosts.items()}

    assert processes.pop("init").wait(PATIENCE) == 0
    hosts["node1"].run("flexlog", "append", "orders", stdin="hello\n")
    # Each `docker compose up` runs it again.
    hosts["init"].run("flexlog", *services["init"]["command"])
    token = hosts["node2"].retry("flexlog", "token", "create", "admin").strip()
    [port] = services["node3"]["ports"]
    url = f"http://{hosts['node3'].address}:{port['target']}/v1/colors/orders/records"
    assert "hello" in run("curl", "--silent", "--fail", "--oauth2-bearer", token, url)

    workers = [Host(network, "worker") for _ in range(services["worker"]["deploy"]["replicas"])]
    running = [start("worker", host) for host in workers]
    wait("the workers", lambda: all("ready " in host.log.read_text() for host in workers))
    deploy_and_call(hosts["node1"], workers, "functions", services["worker"]["ports"][0]["target"])
    for process in running:
        process.terminate()
        assert process.wait(PATIENCE) == 0

    for process in processes.values():
        process.terminate()
    assert [process.wait(PATIENCE) for process in processes.values()] == [0, 0, 0]

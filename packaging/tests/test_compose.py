"""The services of the Compose file, as Compose renders them."""

import json
import os
import secrets
import shutil

from hosts import CHECKOUT, IMAGE_USER, PATIENCE, TEST_VARIABLES, Host, Network, run


def test_the_services_form_a_cluster(network: Network) -> None:
    project = network.folder / "compose"
    (project / "private").mkdir(0o700, parents=True)
    (project / "private/secret").write_text(secrets.token_urlsafe(32) + "\n")
    shutil.copy(CHECKOUT / "packaging/compose/compose.yaml", project)
    config = json.loads(run("docker-compose", "--project-directory", project, "config", "--format=json"))
    services = config["services"]

    hosts = {name: Host(network, name) for name in services}
    network.publish([(host.address, name) for name, host in hosts.items()])
    processes = {}
    for name, host in hosts.items():
        service = services[name]
        host.variables |= service["environment"] | TEST_VARIABLES
        for secret in service["secrets"]:
            host.mount(project / config["secrets"][secret["source"]]["file"], secret["target"], is_read_only=True)
        for volume in service.get("volumes", []):
            folder = project / volume["source"]
            folder.mkdir()
            os.chown(folder, IMAGE_USER, IMAGE_USER)
            host.mount(folder, volume["target"])
        if service["read_only"]:
            host.make_root_read_only()
        processes[name] = host.start("flexlog", *service["command"])

    assert processes.pop("init").wait(PATIENCE) == 0
    hosts["node1"].run("flexlog", "append", "orders", stdin="hello\n")
    # Each `docker compose up` runs it again.
    hosts["init"].run("flexlog", *services["init"]["command"])
    token = hosts["node2"].retry("flexlog", "token", "create", "admin").strip()
    [port] = services["node3"]["ports"]
    url = f"http://{hosts['node3'].address}:{port['target']}/v1/colors/orders/records"
    assert "hello" in run("curl", "--silent", "--fail", "--oauth2-bearer", token, url)

    for process in processes.values():
        process.terminate()
    assert [process.wait(PATIENCE) for process in processes.values()] == [0, 0, 0]

"""Runs the commands of the manual as they are written."""

import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

from hosts import CHECKOUT, PATIENCE, TEST_VARIABLES, Host, Network, run, wait

SYSTEMD = CHECKOUT / "packaging/systemd"
PROMETHEUS = "127.0.0.1:9090"

# Runs the packaged unit's command, with its variables and as its user. Like a unit of Type=notify, it returns once the
# process has sent READY=1.
SYSTEMCTL = """#!/usr/bin/bash
set -eu
unit=/opt/units/${!#}.service
case $* in
"enable --now "*) ;;
"restart "*) kill "$(</run/pid)" && flock /run/running true ;;
*) echo "systemctl $*: not supported" >&2 && exit 1 ;;
esac
set -a
for file in $(sed -n 's/^EnvironmentFile=-//p' "$unit"); do source "$file"; done
read -ra command < <(sed -n 's/^ExecStart=//; T; s/ .FLEXLOG_OPTIONS//p' "$unit")
user=$(sed -n 's/^User=//p' "$unit")
NOTIFY_SOCKET=/run/notify
exec 3< <(exec python3 /opt/notified.py "$NOTIFY_SOCKET")
read -r _ <&3
(
    flock 4
    exec setpriv --reuid "$user" --regid "$user" --clear-groups "${command[@]}"
) 4>/run/running 3<&- </dev/null >>/run/log 2>&1 &
echo $! >/run/pid
read -r _ <&3
"""
NOTIFIED = """
import os, socket, sys
manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
os.umask(0)
manager.bind(sys.argv[1])
print("listening", flush=True)
assert manager.recv(256) == b"READY=1\\n"
os.unlink(sys.argv[1])
print("ready")
"""
# A busy machine can drop a replica from its view for a moment, so the check is repeated, as the page's timer would.
PATIENT_CHECK = f"""
flexlog() {{
    if [[ $* == "status --check" ]]; then
        timeout {PATIENCE} sh -c 'until flexlog status --check >/dev/null; do sleep 1; done' || command flexlog "$@"
    else
        command flexlog "$@"
    fi
}}
"""


def shell_blocks(page: str) -> list[str]:
    return re.findall(r"^```sh\n(.*?)^```", (CHECKOUT / page).read_text(), re.MULTILINE | re.DOTALL)


def write_program(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def machine_with_the_package(network: Network, name: str) -> Host:
    machine = Host(network, name, user=0)
    machine.variables["PATH"] = "/opt/bin:/usr/bin"
    for folder in "/opt/bin", "/opt/units", "/etc/flexlog", "/etc/default", "/var/lib/flexlog":
        machine.path(folder).mkdir(parents=True)
    machine.path("/usr/bin/flexlog").rename(machine.path("/opt/bin/flexlog"))
    for folder in "/usr", "/lib", "/lib64":
        if Path(folder).exists():
            machine.mount(Path(folder), folder, is_read_only=True)
    machine.path("/dev/stdin").symlink_to("/proc/self/fd/0")
    machine.path("/dev/fd").symlink_to("/proc/self/fd")
    machine.log.touch()
    machine.mount(machine.log, "/run/log")

    machine.path("/etc/passwd").write_text("flexlog:x:900:900::/var/lib/flexlog:\n")
    machine.path("/etc/group").write_text("flexlog:x:900:\n")
    machine.run("chown", "flexlog:flexlog", "/var/lib/flexlog")
    unit = (SYSTEMD / "flexlog-serve.service").read_text() + (SYSTEMD / "common.conf").read_text()
    machine.path("/opt/units/flexlog-serve.service").write_text(unit)
    variables = [f"{name}={value}\n" for name, value in TEST_VARIABLES.items()]
    machine.path("/etc/flexlog/environment").write_text("".join(variables))

    write_program(machine.path("/opt/bin/sudo"), '#!/usr/bin/bash\nexec "$@"\n')
    write_program(machine.path("/opt/bin/systemctl"), SYSTEMCTL)
    machine.path("/opt/notified.py").write_text(NOTIFIED)
    return machine


def test_three_empty_machines_become_a_secured_monitored_and_backed_up_cluster(network: Network) -> None:
    machines = {f"log{n}.example": machine_with_the_package(network, f"log{n}") for n in (1, 2, 3)}
    network.publish([(machine.address, name) for name, machine in machines.items()])
    folder = network.folder / "own-machine"
    (folder / "bin").mkdir(parents=True)
    (folder / "bin/flexlog").symlink_to(network.image / "usr/bin/flexlog")
    cases = [f'{name}) exec {shlex.join(host.entry())} bash -c "${{*:2}}" ;;' for name, host in machines.items()]
    write_program(folder / "bin/ssh", "\n".join(["#!/usr/bin/bash", "case $1 in", *cases, "*) exit 255 ;;", "esac"]))
    shutil.copy(CHECKOUT / "packaging/dashboards/alerts.yml", folder)

    def own_machine(script: str) -> list[str]:
        setup = f"mount --bind {network.names}/hosts /etc/hosts; cd {folder}; PATH={folder}/bin:$PATH"
        return ["unshare", "--mount", "bash", "-euxo", "pipefail", "-c", f"{setup}\n{script}"]

    printed = run(*own_machine(PATIENT_CHECK + "".join(shell_blocks("docs/operate/cluster.md"))))
    # By HTTP, from the restored color, and after the restarts.
    assert printed.count("lamp") == 3, printed

    with_only_the_ca = "flexlog read shop/orders --cluster log1.example:7480 --ca certs/ca.pem"
    refusal = subprocess.run(own_machine(with_only_the_ca), capture_output=True, text=True)
    assert "not authenticated" in refusal.stderr

    def ready_nodes() -> int:
        answer = run("curl", "--silent", "--fail", f"http://{PROMETHEUS}/api/v1/query?query=flexlog_ready==1")
        return len({series["metric"]["instance"] for series in json.loads(answer)["data"]["result"]})

    command = f"exec prometheus --config.file=prometheus.yml --storage.tsdb.path=tsdb --web.listen-address={PROMETHEUS}"
    with (network.folder / "logs/prometheus.log").open("w") as log:
        prometheus = subprocess.Popen(own_machine(command), stderr=log)
    wait("three ready nodes in Prometheus", lambda: ready_nodes() == 3, interval=0.5)
    prometheus.kill()
    prometheus.wait(PATIENCE)


def test_the_readme_starts_three_nodes_on_one_machine(network: Network) -> None:
    [block] = [block for block in shell_blocks("README.md") if "flexlog serve" in block]
    host = Host(network, "readme", user=0)
    host.variables |= TEST_VARIABLES
    peers, *lines = block.splitlines()
    lines = [line.replace("$peers", peers.removeprefix("peers=")).removesuffix("&") for line in lines]
    *nodes, init, append = [shlex.split(line, comments=True) for line in lines]
    for command in nodes:
        host.start(*command)
    host.run(*init, f"--timeout={PATIENCE}s")
    assert append[:3] == ["echo", "hello", "|"]
    host.run(*append[3:], stdin="hello\n")
    assert host.retry("flexlog", "read", "orders", "--cluster", "127.0.0.1:7483") == "hello\n"

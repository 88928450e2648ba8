"""The command lines. Each script starts its own servers, with the program that it tests."""

from collections.abc import Callable

from ..servers import free_port
from .transcript import STORAGE, Transcript

Script = Callable[[Transcript], None]


def records(shell: Transcript) -> None:
    shell.up()
    shell.run("append orders", "a\nb\n\nc")
    shell.run("append orders --json", "d\n")
    shell.run("append orders --raw", "two\nlines")
    shell.run("append orders --tag x --tag y", "tagged\n")
    shell.run("append orders --tag x --if-none x --json", "refused\n")
    shell.run("append orders --tag x --if-last x=1.6", "next\n")
    shell.run("append orders --if-tail 1.1", "refused\n")
    shell.run("append missing --no-create", "a\n")
    for options in "", "--numbers", "--json", "1.3", "--from 1.2 --to 1.4", "--limit 2", "--tag x":
        shell.run(f"read orders {options}".strip())
    shell.run("read orders 1.99")
    shell.run("read orders --from 9.0")
    shell.run("read missing")
    shell.run("tail orders --last 2 --json")
    shell.run("trim orders 1.2 --json")
    shell.run("read orders 1.1")
    shell.run("read orders --json # trimmed")
    shell.run("color create limited --max-age 1h --max-bytes 1MiB --json")
    shell.run("color create wide --width 9")
    shell.run("colors --json")
    shell.run("status --json", compare="shape")
    shell.run("status --check", compare="code")


def usage(shell: Transcript) -> None:
    for line in "--version", "--help", "unknown", "read", "read orders one", "append a --unknown", "verify missing":
        shell.run(line, compare="code")


def inputs(shell: Transcript) -> None:
    shell.up()
    record = '{"number":"1.1","payload":"YQ==","tags":[]'
    for color, options, text in [
        ("crlf", "", "a\r\nb\r\n"),
        ("object", "--json", '{"total":3}\n'),
        ("record", "--json", record + "}\n"),
        ("comment", "--json", "# saved\n" + record + "}\n"),
        ("headers", "--json", record + ',"headers":[]}\n'),
    ]:
        shell.run(f"append {color} {options}".strip(), text, compare="code")
        shell.run(f"read {color}")
    shell.run("append accents --tag caf\u00e9", "composed\n")
    shell.run("append accents --tag cafe\u0301", "decomposed\n")
    shell.run("read accents --tag caf\u00e9")


def colors(shell: Transcript) -> None:
    shell.up()
    shell.run("append orders --tag x", "a\nb\n")
    shell.run("read orders 1.1 --raw")
    shell.run("info orders --json")
    shell.run("read orders --json --text")
    shell.run("tail orders --cursor billing")
    shell.run("tail orders --cursor billing # again")
    shell.run("forget orders x --json")
    shell.run("color delete orders")
    shell.run("color delete orders --yes --json")
    shell.run("color create orders", compare="code")
    shell.run("append orders --if-tail 1.0", "first\n")
    shell.run("read orders 1.0")


def backups(shell: Transcript) -> None:
    shell.up()
    shell.run("append orders", "a\nb\n")
    shell.run("backup saved --json", compare="shape")
    shell.run("backup saved --list --json", compare="shape")
    shell.run("backup saved --verify", compare="code")
    shell.run("restore saved # the color exists", compare="code")
    shell.up()
    shell.run("restore saved --json", compare="shape")
    shell.run("read orders --numbers")
    shell.run("backup saved # of the new cluster", compare="code")
    shell.run("backup saved --keep 1", compare="code")
    shell.run("backup saved --verify --id 1", compare="code")


def rights(shell: Transcript) -> None:
    shell.up()
    shell.run("rights enable --out admin", compare="code")
    shell.run("role grant shop read,append shop/ --token-file admin", compare="code")
    shell.run("token create shop --out shop --token-file admin", compare="code")
    shell.run("role list --json --token-file admin")
    shell.run("token list --json --token-file admin", compare="shape")
    shell.run("color create shop/orders --token-file admin", compare="code")
    shell.run("append shop/orders --token-file shop", "a\n")
    shell.run("append other --token-file shop", "a\n")
    shell.run("read shop/orders")


def web(shell: Transcript) -> None:
    url = shell.up("--http 127.0.0.1:0 --http-host a").http_url()
    shell.request(url, "PUT /v1/colors/orders")
    shell.request(url, "POST /v1/colors/orders/records", b"a")
    shell.request(url, "POST /v1/colors/orders/lines", b"b\nc\n")
    for path in "records", "records/1.1", "records/1.9", "records?from=9.0", "tail":
        shell.request(url, f"GET /v1/colors/orders/{path}")
    shell.request(url, "GET /v1/colors/missing")
    for path in "/health", "/ready", "/v1/colors":
        for host in "a", "b":
            shell.request(url, f"GET {path} # host {host}", compare="code", Host=host)


def topology(shell: Transcript) -> None:
    root, leaf, standby, *replicas = (f"127.0.0.1:{free_port()}" for _ in range(6))

    def write(file: str, standbys: list[str], members: list[str]) -> None:
        text = 'transport = "tcp"\ndata = "data"\n[storage]\narea_limit = "64MiB"\nsegment = "8MiB"\n'
        text += f'[[sequencer]]\nname = "root"\naddress = "{root}"\n'
        text += f'[[sequencer]]\nname = "leaf"\nparent = "root"\naddress = "{leaf}"\nstandbys = {standbys}\n'
        text += '[[shard]]\nid = 1\nleaf = "leaf"\n'
        for number, address in enumerate(members, 1):
            text += f'[[shard.replica]]\nid = {number}\naddress = "{address}"\n'
        (shell.sandbox.dir / file).write_text(text)

    write("cluster.toml", [standby], replicas)
    write("no-standby.toml", [], replicas)
    write("two-replicas.toml", [], replicas[:2])
    shell.run("config check cluster.toml", compare="code")
    for name in "root", "leaf", "replica-1", "replica-2", "replica-3", "leaf-standby-1":
        shell.start(f"run {name} --config cluster.toml")
    shell.env["FLEXLOG_CLUSTER"] = replicas[0]
    shell.wait_until("status --check")
    shell.run("metadata status --json", compare="shape")
    for arguments in "cluster.toml", "two-replicas.toml --dry-run", "no-standby.toml", "two-replicas.toml":
        shell.run(f"cluster apply {arguments}", compare="code")


def nodes(shell: Transcript) -> None:
    address = shell.env["FLEXLOG_CLUSTER"] = f"127.0.0.1:{free_port()}"
    shell.start(f"serve --dir data --name one --cores 1 --listen {address} {STORAGE}").wait_for(r"^(waiting)")
    shell.run("cluster init --json")
    shell.run("cluster init --json # again")
    shell.run("cluster set --replace-after 5m --json")
    shell.run("node ls --json", compare="shape")
    shell.run("node remove unknown --yes")
    shell.run("append typed --input bytes --json --quiet", '# saved\n{"number":"1.1","payload":"YQ=="}\n')
    shell.run("read typed")
    shell.run("append orders --header a=b --quiet", "a\n")
    shell.run("read orders --json", compare="shape")
    shell.run("color labels orders --set team=shop --json")
    shell.run("color labels orders --set team=other --if-none team", compare="code")


def compaction(shell: Transcript) -> None:
    shell.up()
    # The minimum lag keeps every record, so that no result depends on when compaction runs.
    shell.run("color create users --compact --min-lag 1h --json")
    shell.run("append users --record-key ann", "1\n2\n")
    shell.run("append users --key-separator =", "bob=1\neve=a=b\n")
    shell.run("append users --key-separator = # none in the line", "bob\n")
    shell.run("append users --tombstones", "ann\n")
    shell.run("append users # no key", "3\n")
    shell.run("read users --json --text")
    shell.run("color set users --compact --delete-retention 2h --max-lag 3h --dirty-percent 10 --json")
    shell.run("color set users --compact --dirty-percent 101")
    shell.run("color set users --compact --no-compact")
    shell.run("color set users --no-compact --json")
    shell.run("color create rows --compact --min-lag 1h --key-header id --tombstone-header gone --json")
    shell.run("append rows --tombstones", "7\n")
    shell.run("read rows --json --text")
    shell.run("colors --json")


def released_tags(shell: Transcript) -> None:
    shell.up("--tag-memory 64MiB")
    shell.run("color create jobs --key-lifetime 1h --json")
    shell.run("append jobs --tag x", "a\n")
    shell.run("forget jobs x --keep-records --json")
    shell.run("append jobs --tag x --if-none x", "b\n")
    shell.run("read jobs --numbers")
    shell.run("color set jobs --key-lifetime none --json")


def maintenance(shell: Transcript) -> None:
    server = shell.up()
    shell.run("append orders --tag x --header a=b", "a\nb\n")
    shell.run("cluster finalize --yes --json")
    shell.run("cluster recover --dry-run", compare="code")
    shell.run("perf --records 100 --size 64B --concurrency 2 --duration 1s --no-progress --json", compare="shape")
    shell.run("perf --size 1B")
    shell.run("colors --json")
    server.stop()
    shell.run("inspect data-0/replica-1 --records --json", compare="shape")
    shell.run("inspect data-0/replica-1 --from 1.2")


# The scripts that each release was the first to run, oldest release first.
ADDED: dict[str, list[Script]] = {
    "ae97ad9": [records, usage, inputs],
    "776c075": [colors, backups, rights, web, topology],
    "fdda944": [nodes],
    "ef68cc7": [compaction, released_tags, maintenance],
}

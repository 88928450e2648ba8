"""The differences from a release that stay. `docs/operate/upgrade.md` tells users about each."""

from typing import NamedTuple


class Accepted(NamedTuple):
    releases: str
    # `SCRIPT: LINE`
    line: str
    # The exit code or HTTP status of the new program.
    code: int
    reason: str


ACCEPTED = [
    Accepted("ae97ad9", "inputs: read crlf", 0, "line endings are converted"),
    Accepted("ae97ad9", "inputs: read record", 0, "the output of `read --json` is unwrapped"),
    Accepted("ae97ad9 776c075", "inputs: read comment", 0, "it is also unwrapped after a comment"),
    Accepted("ae97ad9 776c075", "inputs: read headers", 0, "it is also unwrapped with headers"),
    Accepted("ae97ad9 776c075", "records: read orders --from 9.0", 1, "a future epoch is an error"),
    Accepted("776c075", "web: GET /v1/colors/orders/records?from=9.0", 409, "a future epoch is an error"),
    Accepted("776c075", "inputs: read accents --tag caf\u00e9", 0, "a tag is stored as typed"),
    Accepted("776c075", "colors: append orders --if-tail 1.0", 1, "a recreated color does not reuse numbers"),
    Accepted("776c075", "colors: read orders 1.0", 1, "a recreated color does not reuse numbers"),
    Accepted("776c075", "backups: backup saved --verify --id 1", 0, "`--keep` spares another cluster's backups"),
    Accepted("776c075", "topology: cluster apply two-replicas.toml", 1, "removing data needs --yes"),
    Accepted("fdda944", "topology: cluster apply no-standby.toml", 0, "it removes no data and no vote"),
    Accepted("776c075 fdda944", "web: GET /health # host b", 200, "probes answer under any host name"),
    Accepted("776c075 fdda944", "web: GET /ready # host b", 200, "probes answer under any host name"),
]

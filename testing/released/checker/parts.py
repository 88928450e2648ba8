"""The list of all checks."""

from collections.abc import Callable
from dataclasses import dataclass

from . import options, release_ae97ad9
from .context import Context
from .release_776c075 import clients, stored_cache, stored_edge, stored_functions, stored_log
from .release_ef68cc7 import layer_fixtures, log_fixtures, topic_fixtures
from .release_fdda944 import chart, libraries, stored_kafka, stored_layers, stored_nodes
from .sandbox import Sandbox


@dataclass(frozen=True)
class Part:
    commit: str
    check: Callable[[Context, Sandbox], None]
    # Whether `--stored` runs it.
    in_stored: bool = True
    # For a part that may not run: the prefixes of the metrics and JSON fields that no other part sees.
    own_names: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return self.check.__name__.replace("_", "-")

    @property
    def selectors(self) -> set[str]:
        return {self.commit, self.name, str(self)}

    def __str__(self) -> str:
        return f"{self.commit}/{self.name}"


# The slowest come first.
PARTS = [
    Part("fdda944", stored_layers.functions, own_names=("flexlog-functions", "flexlog_functions")),
    Part("fdda944", stored_nodes.serve),
    Part("ef68cc7", log_fixtures.serve),
    Part("ef68cc7", layer_fixtures.functions, own_names=("flexlog-functions", "flexlog_functions")),
    Part("776c075", stored_log.cluster),
    Part("776c075", stored_cache.cache, own_names=("flexlog-cache-site",)),
    Part("fdda944", stored_layers.cache, own_names=("flexlog-cache-site", "flexlog_cache")),
    Part("ef68cc7", layer_fixtures.cache, own_names=("flexlog_cache",)),
    Part("ef68cc7", log_fixtures.backup),
    # Too slow for the gate.
    Part("ef68cc7", log_fixtures.upgraded, in_stored=False, own_names=("flexlog cluster finalize",)),
    Part("ef68cc7", log_fixtures.recovered),
    Part("ef68cc7", log_fixtures.tag_files),
    Part("ef68cc7", topic_fixtures.kafka),
    Part("ef68cc7", topic_fixtures.kafka_backup),
    Part("ef68cc7", layer_fixtures.edge),
    Part("ef68cc7", libraries.go, in_stored=False),
    Part("ef68cc7", libraries.c, in_stored=False),
    Part("ef68cc7", log_fixtures.http_clients),
    Part("fdda944", stored_nodes.up),
    Part("fdda944", stored_nodes.backup),
    Part("fdda944", stored_kafka.kafka),
    Part("fdda944", stored_kafka.kafka_backup),
    Part("fdda944", stored_layers.functions_history),
    Part("fdda944", stored_layers.edge),
    Part("fdda944", stored_layers.edge_keys),
    Part("fdda944", libraries.go, in_stored=False),
    Part("fdda944", libraries.c, in_stored=False),
    Part("fdda944", libraries.http_clients),
    Part("776c075", stored_log.up),
    Part("776c075", stored_log.up_killed),
    Part("776c075", stored_log.up_shards),
    Part("776c075", stored_log.backup),
    Part("776c075", stored_log.cluster_etcd, in_stored=False, own_names=("flexlog cert",)),
    Part("776c075", stored_functions.functions),
    Part("776c075", stored_functions.functions_postgres, in_stored=False),
    Part("776c075", stored_functions.functions_valkey, in_stored=False),
    Part("776c075", stored_functions.functions_keys),
    Part("776c075", stored_functions.functions_promises),
    Part("776c075", stored_edge.edge),
    Part("776c075", stored_edge.edge_keys),
    Part("776c075", clients.programs),
    Part("776c075", clients.python, in_stored=False),
    Part("ae97ad9", release_ae97ad9.up),
    Part("ae97ad9", release_ae97ad9.cluster),
    Part("776c075", options.flags),
    Part("fdda944", options.flags),
    Part("fdda944", libraries.c_statuses),
    Part("fdda944", chart.chart),
    Part("ef68cc7", options.flags),
    Part("ef68cc7", libraries.c_statuses),
    Part("ef68cc7", chart.chart),
]

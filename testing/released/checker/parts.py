"""The list of all checks."""

from collections.abc import Callable
from dataclasses import dataclass

from . import release_ae97ad9
from .context import Context
from .release_362cc85 import chart, colors, interfaces, interrupted, libraries, messages, options, rolling, transactions
from .release_776c075 import stored_cache, stored_edge, stored_functions, stored_log
from .release_ef68cc7 import layer_fixtures, log_fixtures, topic_fixtures
from .release_fdda944 import stored_kafka, stored_layers, stored_nodes
from .sandbox import Sandbox


@dataclass(frozen=True)
class Part:
    commit: str
    check: Callable[[Context, Sandbox], None]
    # Whether `--stored` runs it.
    in_stored: bool = True
    uses_rust: bool = False

    @property
    def name(self) -> str:
        return self.check.__name__.replace("_", "-")

    @property
    def selectors(self) -> set[str]:
        return {self.commit, self.name, str(self)}

    def __str__(self) -> str:
        return f"{self.commit}/{self.name}"


# The slowest of each release come first.
PARTS = [
    Part("362cc85", rolling.rolling, in_stored=False),
    Part("362cc85", messages.functions),
    Part("362cc85", colors.serve),
    Part("362cc85", colors.backup),
    Part("362cc85", transactions.kafka),
    Part("362cc85", transactions.kafka_backup),
    Part("362cc85", colors.topology_deep),
    Part("362cc85", colors.topology_voters),
    Part("362cc85", colors.topology_shared_leaf),
    Part("362cc85", colors.topology_etcd, in_stored=False),
    Part("362cc85", colors.upgraded),
    Part("362cc85", colors.backup_lost),
    Part("362cc85", interrupted.interrupted_restore),
    Part("362cc85", interrupted.interrupted_copy),
    Part("362cc85", interrupted.abandoned_commits),
    Part("362cc85", interrupted.kafka_ending),
    Part("362cc85", messages.cache),
    Part("362cc85", interfaces.nodes, in_stored=False),
    Part("362cc85", interfaces.sdks, in_stored=False),
    Part("362cc85", interfaces.cache_package, in_stored=False),
    Part("362cc85", interfaces.edge_modules, in_stored=False),
    Part("362cc85", libraries.shell, in_stored=False),
    Part("362cc85", libraries.curl, in_stored=False),
    Part("362cc85", libraries.python, in_stored=False),
    Part("362cc85", libraries.javascript, in_stored=False),
    Part("362cc85", libraries.c, in_stored=False),
    Part("362cc85", libraries.go, in_stored=False),
    Part("362cc85", options.flags),
    Part("362cc85", chart.chart),
    Part("ef68cc7", layer_fixtures.functions),
    Part("ef68cc7", log_fixtures.serve),
    Part("ef68cc7", log_fixtures.backup),
    Part("ef68cc7", log_fixtures.upgraded),
    Part("ef68cc7", log_fixtures.recovered),
    Part("ef68cc7", log_fixtures.bounds),
    Part("ef68cc7", log_fixtures.tag_files),
    Part("ef68cc7", topic_fixtures.kafka),
    Part("ef68cc7", topic_fixtures.kafka_backup),
    Part("ef68cc7", layer_fixtures.cache),
    Part("ef68cc7", layer_fixtures.edge),
    Part("fdda944", stored_layers.functions),
    Part("fdda944", stored_nodes.serve),
    Part("fdda944", stored_layers.cache),
    Part("fdda944", stored_nodes.up),
    Part("fdda944", stored_nodes.backup),
    Part("fdda944", stored_kafka.kafka),
    Part("fdda944", stored_kafka.kafka_backup),
    Part("fdda944", stored_layers.functions_history),
    Part("fdda944", stored_layers.edge),
    Part("fdda944", stored_layers.edge_keys),
    Part("776c075", stored_log.cluster),
    Part("776c075", stored_cache.cache, uses_rust=True),
    Part("776c075", stored_log.up),
    Part("776c075", stored_log.up_killed),
    Part("776c075", stored_log.up_shards),
    Part("776c075", stored_log.backup),
    Part("776c075", stored_log.cluster_etcd, in_stored=False),
    Part("776c075", stored_functions.functions),
    Part("776c075", stored_functions.functions_postgres, in_stored=False),
    Part("776c075", stored_functions.functions_valkey, in_stored=False),
    Part("776c075", stored_functions.functions_keys),
    Part("776c075", stored_functions.functions_promises, uses_rust=True),
    Part("776c075", stored_edge.edge),
    Part("776c075", stored_edge.edge_keys),
    Part("ae97ad9", release_ae97ad9.up),
    Part("ae97ad9", release_ae97ad9.cluster),
]

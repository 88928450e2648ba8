//! The examples in `--help` and the manual pages. A command shows those that invoke it or one of its subcommands.

/// The examples of `flexlog` itself.
pub(super) const FIRST_STEPS: &[&str] =
    &["flexlog up", "echo hello | flexlog append orders", "flexlog tail orders --follow"];

const LINES: &[&str] = &[
    "flexlog up",
    "flexlog up --dir data --kafka 127.0.0.1:9092",
    "flexlog serve --dir node-1 --listen 127.0.0.1:7481 --peers 127.0.0.1:7481,127.0.0.1:7482,127.0.0.1:7483",
    "flexlog cluster init --cluster 127.0.0.1:7481",
    "flexlog cluster set --replicas 5",
    "flexlog cluster balance colors",
    "flexlog cluster compare",
    "flexlog cluster recover --dry-run",
    "flexlog cluster give-up 2",
    "flexlog cluster prune-archive --dry-run",
    "flexlog cluster finalize",
    "flexlog cluster up cluster.toml",
    "flexlog cluster apply cluster.toml --dry-run",
    "flexlog node ls",
    "flexlog node remove node-3",
    "echo hello | flexlog append orders",
    "flexlog append orders --file orders.txt --quiet",
    "echo placed | flexlog append orders --tag order-17 --if-none order-17",
    "flexlog read orders 1.0",
    "flexlog read orders --from 1.100 --limit 10 --numbers",
    "flexlog read orders --tag order-17 --json --text",
    "flexlog tail orders --follow",
    "flexlog tail orders stock --since 10m",
    "flexlog tail orders --cursor billing",
    "flexlog trim orders 1.99",
    "flexlog forget orders",
    "flexlog forget orders order-17 --keep-records",
    "flexlog colors",
    "flexlog info orders",
    "flexlog color create logs --max-age 7d --max-bytes 10GiB",
    "flexlog color set logs --max-age 12h",
    "flexlog color labels orders --set team=billing",
    "flexlog color move orders --shard 2",
    "flexlog color delete logs",
    "flexlog color list --json",
    "flexlog status",
    "flexlog status --check --json",
    "flexlog perf",
    "flexlog perf --concurrency 1",
    "flexlog perf --colors 200 --tags 1000 --rate 8000",
    "flexlog perf --size 4KiB --duration 30s --max-bytes 1GiB --json",
    "flexlog perf --prefix shop/ --token-file shop-admin.token",
    "flexlog transaction list",
    "flexlog transaction describe till-1",
    "flexlog transaction abort till-1",
    "flexlog inspect flexlog-data",
    "flexlog verify flexlog-data",
    "flexlog backup backups",
    "flexlog backup backups --keep 7",
    "flexlog restore backups",
    "flexlog restore backups --color orders --rename orders-copy",
    "flexlog rights enable --out admin.token",
    "flexlog rights disable --token-file admin.token",
    "flexlog rights show",
    "flexlog token create shop --expires 90d --out shop.token",
    "flexlog token list",
    "flexlog token revoke --principal shop",
    "flexlog role grant shop read,append shop/",
    "flexlog role revoke shop append shop/",
    "flexlog role list",
    "flexlog limit set --principal shop --rate 1000 --bytes 10MiB",
    "flexlog limit remove --principal shop",
    "flexlog limit list",
    "flexlog audit --since 2h --refused",
    "flexlog cert init --dir certs",
    "flexlog cert issue root --dir certs --host localhost",
    "flexlog cert issue shop --dir certs --client",
    "flexlog cert show --dir certs",
    "flexlog man tail | man -l -",
    "flexlog man --dir man1",
    "flexlog completions fish > ~/.config/fish/completions/flexlog.fish",
    "flexlog config check cluster.toml",
    "flexlog sequencer root --config cluster.toml",
    "flexlog replica 1 --config cluster.toml",
    "flexlog replica replace 3 7 --config cluster.toml",
    "flexlog run replica-1 --config cluster.toml",
    "flexlog drain replica-1",
    "flexlog metadata status --config cluster.toml",
    "flexlog metadata apply --config cluster.toml",
    "flexlog metadata export node-1/metadata node-2/metadata --to recovered",
    "flexlog metadata forward flexlog-data",
];

pub(super) struct Example {
    pub(super) line: &'static str,
    /// The words after the command names that were matched so far.
    rest: &'static str,
}

pub(super) fn all() -> Vec<Example> {
    LINES.iter().filter_map(|&line| Some(Example { line, rest: line.split_once("flexlog ")?.1 })).collect()
}

/// The examples whose next word is `subcommand`.
pub(super) fn narrow(examples: &[Example], subcommand: &str) -> Vec<Example> {
    let matching = examples.iter().filter_map(|example| {
        let rest = example.rest.strip_prefix(subcommand)?;
        let rest = if rest.is_empty() { rest } else { rest.strip_prefix(' ')? };
        Some(Example { line: example.line, rest })
    });
    matching.collect()
}

/// The examples of a command such as `flexlog color create`.
pub(in crate::cli) fn of(command: &str) -> Vec<&'static str> {
    let Some((_, names)) = command.split_once(' ') else { return FIRST_STEPS.to_vec() };
    narrow(&all(), names).iter().map(|example| example.line).collect()
}

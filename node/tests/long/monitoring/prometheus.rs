//! The dashboard, the alert rules and the manual go with what is served, and Prometheus takes all of it.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

use flexlog_testkit::nodes::Plan;
use flexlog_testkit::process::Guard;
use flexlog_testkit::{On, folder, run, skipped, text, tool};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::scrape::{Port, Scrape, start, until};

const DASHBOARD: &str = include_str!("../../../../packaging/dashboards/flexlog.json");
const ALERTS: &str = include_str!("../../../../packaging/dashboards/alerts.yml");
const MANUAL: &str = concat!(
    include_str!("../../../../docs/operate/monitoring.md"),
    include_str!("../../../../docs/reference/metrics.md")
);

/// Two shards have all kinds of series, links too.
const OPTIONS: [&str; 4] = ["--shards", "2", "--replicas", "1"];

fn whole(port: &Port) -> Scrape {
    port.until_metrics("the number of colors", |scrape| !scrape.values("flexlog_colors").is_empty())
}

/// The metrics that a text names. `flexlog_node` and its like are targets of the log, and
/// `flexlog_functions_` is the prefix of a worker's metrics.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|char: char| !char.is_ascii_alphanumeric() && char != '_');
    let is_metric = |word: &&str| word.starts_with("flexlog_") || word.starts_with("process_");
    let is_crate = |word: &&str| ["flexlog_node", "flexlog_engine", "flexlog_functions_"].contains(word);
    // Only `flexlog serve` has these, and `serve/status.rs` checks them.
    let words = words.filter(|word| !word.starts_with("flexlog_placement_"));
    words.filter(is_metric).filter(|word| !is_crate(word)).map(|word| word.trim_end_matches("_bucket")).collect()
}

#[test]
fn every_metric_that_is_named_is_served_and_the_manual_has_all() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (_server, port) = start(folder.path(), &OPTIONS);
    let scrape = whole(&port);
    let served: BTreeSet<&str> =
        scrape.text.lines().filter_map(|it| it.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert_eq!(names(MANUAL), served);
    for file in [DASHBOARD, ALERTS] {
        assert!(!names(file).is_empty() && names(file).is_subset(&served), "{:?}", &names(file) - &served);
    }
    let reasons =
        |text: &'static str| text.split("reason=~\"").skip(1).flat_map(|it| it.split('"').next().unwrap().split('|'));
    for reason in reasons(ALERTS) {
        assert!(!scrape.values(&format!("flexlog_problem{{reason={reason}}}")).is_empty(), "{reason}");
    }
    for reason in scrape.text.split("reason=\"").skip(1).map(|rest| rest.split('"').next().unwrap()) {
        assert!(MANUAL.contains(&format!("`{reason}`")), "the manual lacks {reason}");
    }
}

#[test]
fn one_alert_names_a_slow_node_for_its_whole_episode() {
    let Some(promtool) = tool("promtool") else { return skipped("no Prometheus: apt-get install prometheus") };
    let Some(folder) = folder(On::Tmpfs) else { return };
    fs::write(folder.path().join("alerts.yml"), ALERTS).unwrap();
    fs::write(folder.path().join("test.yml"), include_str!("slow_node_alert.yml")).unwrap();
    let mut check = Command::new(promtool);
    check.args(["test", "rules", "test.yml"]).current_dir(folder.path());
    let output = run(check, b"");
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
fn prometheus_scrapes_a_node_and_has_data_for_every_panel() {
    let (Some(prometheus), Some(promtool)) = (tool("prometheus"), tool("promtool")) else {
        return skipped("no Prometheus: apt-get install prometheus");
    };
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, port) = start(&folder.path().join("data"), &OPTIONS);
    let rules = folder.path().join("alerts.yml");
    fs::write(&rules, ALERTS).unwrap();
    for (words, input) in
        [(["metrics"].as_slice(), whole(&port).text), (&["rules", rules.to_str().unwrap()], String::new())]
    {
        let mut check = Command::new(&promtool);
        check.arg("check").args(words);
        let output = run(check, input.as_bytes());
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    }

    // The manual's own configuration, at this node.
    let config =
        MANUAL.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap().replace("127.0.0.1:8480", &port.0);
    assert!(config.contains(&port.0), "{config}");
    // Only `flexlog serve` has the metrics of placement.
    let nodes = Plan::new(1).start(&[]);
    let config = config.replace("targets: [", &format!("targets: [\"{}\", ", nodes.http(0)));
    fs::write(folder.path().join("prometheus.yml"), format!("global: {{scrape_interval: 1s}}\n{config}")).unwrap();
    let (api, mut command) = (Port::free(), Command::new(prometheus));
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--web.listen-address", &api.0]);
    let _prometheus = Guard::spawn(command.current_dir(folder.path()).stderr(Stdio::null()));

    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let targets =
        dashboard["panels"].as_array().unwrap().iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let mut queries: Vec<&str> = targets.map(|target| target["expr"].as_str().unwrap()).collect();
    assert!(queries.len() > 20);
    queries.extend(ALERTS.lines().filter_map(|line| line.trim().strip_prefix("expr: ")));
    for query in queries {
        let query = query.replace("$job", "flexlog").replace("$shard", ".*").replace("$__rate_interval", "1m");
        // All is well, so what a last comparison would leave out is asked for too.
        let query = [" > ", " == "].iter().fold(query, |query, sign| match query.rsplit_once(sign) {
            Some((left, right)) if right.parse::<f64>().is_ok() => format!("{left}{sign}bool {right}"),
            _ => query,
        });
        // Likewise, what an alert would miss is there.
        let query = query.replace("absent(", "count(");
        let path = format!("/api/v1/query?query={}", utf8_percent_encode(&query, NON_ALPHANUMERIC));
        until(&format!("data for {query}"), || {
            let (status, body) = api.get(&path)?;
            assert!(status == 200 || status == 503, "{query}: {body}");
            let answer: Value = serde_json::from_str(&body).unwrap_or_default();
            answer["data"]["result"].get(0).map(drop).ok_or(body)
        });
    }
    assert!(server.terminate().0.success());
}

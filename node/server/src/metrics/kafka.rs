//! The metrics of the Kafka port, and `/metrics/kafka`: the lag of all consumer groups, for the web page.
//!
//! A caller sees the lag only in topics that it may describe.

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use flexlog_kafka::metrics::{self, Lag};
use flexlog_tree_config::access::composed;
use serde_json::{Value, json};

use super::Monitoring;
use super::auth::bearer;
use super::export::Families;
use crate::access::caller::Action;

/// The most pairs of a group and a topic in a response. Clients choose both, so there could be very many.
const MAX_LAGS: usize = 5000;

/// The largest of the lags that are `wanted` and visible to the caller, and the number of those that are left out.
fn largest(cluster: &Monitoring, headers: &HeaderMap, wanted: impl Fn(&Lag) -> bool) -> (Vec<Lag>, usize) {
    let caller = cluster.accesses().find(|access| access.is_on()).map(|access| access.bearer(bearer(headers)));
    let is_visible = |lag: &Lag| caller.as_ref().is_none_or(|it| it.may(Action::Describe, &composed(&lag.topic)));
    let all = metrics::lags();
    let mut lags: Vec<&Lag> = all.iter().filter(|lag| wanted(lag) && is_visible(lag)).collect();
    lags.sort_by_key(|lag| std::cmp::Reverse(lag.lag));
    (lags.iter().copied().take(MAX_LAGS).cloned().collect(), lags.len().saturating_sub(MAX_LAGS))
}

pub(super) async fn lags(State(cluster): State<Monitoring>, headers: HeaderMap) -> Json<Value> {
    let (lags, omitted) = largest(&cluster, &headers, |_| true);
    Json(json!({ "lags": lags, "omitted": omitted }))
}

pub(super) fn export(mut families: Families, cluster: &Monitoring, headers: &HeaderMap) -> Families {
    if !metrics::is_enabled() {
        return families;
    }
    families.with(&[]).gauge("flexlog_kafka_connections", "Open connections of Kafka clients.", metrics::connections());
    for (api, count) in metrics::requests() {
        families.with(&[("api", api)]).counter("flexlog_kafka_requests_total", "Requests of Kafka clients.", count);
    }
    for (code, count) in metrics::errors() {
        let mut out = families.with(&[("code", &code.to_string())]);
        out.counter("flexlog_kafka_errors_total", "Errors in responses to Kafka clients.", count);
    }
    // Each group is reported by its coordinator alone, so that series can be summed over nodes.
    let (lags, omitted) = largest(cluster, headers, |lag| lag.is_coordinated);
    for lag in lags {
        let mut out = families.with(&[("group", &lag.group), ("topic", &lag.topic)]);
        out.gauge("flexlog_kafka_group_lag", "Offsets between a group's commits and the ends of the topic.", lag.lag);
    }
    let help = "Series of flexlog_kafka_group_lag that are left out, as the smallest of too many.";
    families.with(&[]).gauge("flexlog_kafka_group_lags_omitted", help, omitted as u64);
    families
}

//! Checks that a server keeps what it acknowledges. Managed services hide `CONFIG`, so `INFO` is the second source.

use std::collections::HashMap;

use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, InfoDict};

use super::address::{Address, NO_SENTINEL};
use super::connection::Failure;

/// What makes the server's writes durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Persistence {
    AppendOnlyFile,
    /// The service has its own mechanism, such as a replicated transaction log.
    External,
}

const EVICTION: (&str, &str) = ("maxmemory-policy", "noeviction");
const APPEND_ONLY_FILE: [(&str, &str); 3] =
    [("appendonly", "yes"), ("appendfsync", "always"), ("no-appendfsync-on-rewrite", "no")];

/// Refuses a server that is known to be unsafe. Returns the required settings that it hides, as `name value`.
pub(super) async fn check(connection: &mut MultiplexedConnection, address: &Address) -> Result<Vec<String>, Failure> {
    let info = query_if_allowed::<InfoDict>(connection, &redis::cmd("INFO")).await?;
    let info = |name| info.as_ref()?.get::<String>(name);
    if info("redis_mode").or_else(|| info("server_mode")).as_deref() == Some("sentinel") {
        return Err(Failure::Other(NO_SENTINEL.to_owned()));
    }
    // Outside a cluster, two servers may both take themselves for the primary.
    if address.nodes.len() > 1 && info("cluster_enabled").as_deref() == Some("0") {
        let why = "the URL names several servers, and they are no cluster: name one address that follows the primary";
        return Err(Failure::Other(why.to_owned()));
    }
    let file_settings = if address.persistence == Persistence::AppendOnlyFile { &APPEND_ONLY_FILE[..] } else { &[] };
    let mut hidden = Vec::new();
    for &(name, required) in file_settings.iter().chain([&EVICTION]) {
        let config: Option<HashMap<String, String>> =
            query_if_allowed(connection, redis::cmd("CONFIG").arg("GET").arg(name)).await?;
        let value = config.and_then(|mut config| config.remove(name)).or_else(|| match name {
            "appendonly" => info("aof_enabled").map(|enabled| if enabled == "1" { "yes" } else { "no" }.to_owned()),
            "maxmemory-policy" => info("maxmemory_policy"),
            _ => None,
        });
        match value {
            None => hidden.push(format!("{name} {required}")),
            // The volatile policies evict only keys that have a time to live, and ours have none.
            Some(value) if value == required || value.starts_with("volatile-") => {}
            Some(value) => return Err(Failure::Other(refusal(name, &value, required))),
        }
    }
    Ok(hidden)
}

fn refusal(name: &str, value: &str, required: &str) -> String {
    let alternative = match name {
        "maxmemory-policy" => "",
        _ => ". If the service persists every write by other means, add the parameter persistence=external to the URL",
    };
    format!(
        "the server's setting {name} is {value}, so it could lose acknowledged writes: set '{name} {required}' in its \
         configuration{alternative}"
    )
}

/// `None` if the command is renamed, disabled or denied. A temporary error must not pass for that.
pub(super) async fn query_if_allowed<T: FromRedisValue>(
    connection: &mut MultiplexedConnection,
    command: &Cmd,
) -> Result<Option<T>, Failure> {
    match command.query_async(connection).await {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.code(), Some("ERR" | "NOPERM")) => Ok(None),
        Err(error) => Err(Failure::Redis(error)),
    }
}

//! `flexlog-cache-site demo`: sites with logs of their own in one process, and a shopping list on them. It gives out tokens
//! without a password.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{Query, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use clap::Args;
use flexlog_cache::site::{DEFAULT_NAME, Jwt, Rights, SiteError, admin};
use flexlog_cache::{Site, SiteConfig, Stop, Txn, Value};
use flexlog_client::Client;
use flexlog_server::embedded::{Embedded, Options};
use flexlog_service::http::server::{self, Config};
use flexlog_service::lifecycle;

use crate::{Outcome, compactor, say};

macro_rules! files {
    ($($path:literal),*) => { &[$(($path, include_bytes!(concat!("../../web/", $path)))),*] };
}
/// The page and the npm package.
const FILES: &[(&str, &[u8])] = files![
    "demo/index.html",
    "demo/list.js",
    "demo/style.css",
    "js/cache.js",
    "js/database.js",
    "js/draft.js",
    "js/driver.js",
    "js/error.js",
    "js/holds.js",
    "js/index.js",
    "js/leftovers.js",
    "js/module.js",
    "js/packing.js",
    "js/parts.js",
    "js/sockets.js",
    "js/texts.js",
    "js/values.js",
    "js/watchers.js",
    "dist/core.js",
    "dist/core_bg.wasm"
];

#[derive(Args)]
pub(crate) struct DemoArgs {
    /// Where the logs are kept.
    #[arg(long, value_name = "DIR", default_value = "cache-demo")]
    dir: PathBuf,
    /// Where the page is served.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8490")]
    listen: String,
    /// How many sites there are at least.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=8))]
    sites: u8,
    /// Serve the files that this folder has in the place of the built-in ones: an own `index.html`, or the package.
    #[arg(long, value_name = "DIR")]
    web: Option<PathBuf>,
}

struct Demo {
    urls: Vec<String>,
    secret: String,
    web: Option<PathBuf>,
}

/// Empties a list, and gives the number of its receipt. No two get the same.
fn checkout(tx: &mut Txn<'_, '_>, list: Value) -> Result<Value, Stop> {
    let list = list.as_str().filter(|list| list.starts_with("list/"));
    let items = format!(
        "{}items",
        list.ok_or_else(|| Stop::Own("checkout takes a list's prefix, such as \"list/42/\"".to_owned()))?
    );
    for item in tx.set(&items).get()? {
        tx.set(&items).remove(item)?;
    }
    tx.counter("receipts/count").add(1)?;
    Ok(tx.counter("receipts/count").get()?.into())
}

pub(crate) async fn run(args: DemoArgs) -> Outcome {
    lifecycle::raise_open_file_limit();
    let listener = server::bind(&args.listen).await?;
    let address = listener.local_addr()?;
    // A log's address is its folder's name. Those of an earlier start are sites still.
    let (mut logs, mut clients) = (Vec::new(), BTreeMap::new());
    let names = (1..=8).map(|number| (number, format!("site-{number}")));
    for (_, name) in names.take_while(|(number, name)| *number <= args.sites || args.dir.join(name).exists()) {
        let options = Options { replicas: Some(1), shards: Some(1), ..Options::new(args.dir.join(&name)) };
        let log = tokio::task::spawn_blocking(|| Embedded::start(options)).await??;
        clients.insert(name, Client::builder().connect_with(log.ready().connector.clone()).await?);
        logs.push(log);
    }
    let (clients, secret) = (Arc::new(clients), format!("{:032x}", rand::random::<u128>()));
    let (mut sites, mut first): (Vec<Site>, Option<&Client>) = (Vec::new(), None);
    for (name, client) in clients.iter() {
        match (admin::status(client, DEFAULT_NAME).await, first) {
            (Err(SiteError::NoSite { .. }), None) => admin::init(client, DEFAULT_NAME, name).await.map(drop),
            (Err(SiteError::NoSite { .. }), Some(first)) => {
                admin::add(client, DEFAULT_NAME, name, first).await.map(drop)
            }
            (status, _) => status.map(drop),
        }?;
        first.get_or_insert(client);
        let clients = clients.clone();
        let config = SiteConfig::new(client.clone())
            .listen(std::net::SocketAddr::new(address.ip(), 0).to_string())
            .dial(move |name| {
                std::future::ready(clients.get(&name).cloned().ok_or("its folder is gone: delete the demo's folder"))
            })
            .compactor(compactor::in_child)
            .strict("receipts/")
            .procedure("checkout", checkout);
        sites.push(Site::start(config, Jwt::new(secret.as_bytes())?).await?);
    }
    for site in &mut sites {
        if !site.serving().await {
            site.ended().await?;
        }
    }
    let demo = Demo { urls: sites.iter().map(|site| site.url().to_owned()).collect(), secret, web: args.web };
    let routes = Router::new().route("/sites", get(site_urls)).route("/token", get(token)).fallback(get(file));
    let stop = lifecycle::shutdown_signal()?;
    say(format!("ready http://{address}/"));
    lifecycle::notify_ready();
    server::serve(listener, Config::default(), routes.with_state::<()>(Arc::new(demo)).into(), stop).await;
    for site in sites {
        site.stop().await?;
    }
    Ok(tokio::task::spawn_blocking(|| drop(logs)).await?)
}

async fn site_urls(State(demo): State<Arc<Demo>>) -> Response {
    ([(header::CACHE_CONTROL, "no-store")], Json(&demo.urls)).into_response()
}

async fn token(State(demo): State<Arc<Demo>>, Query(query): Query<Vec<(String, String)>>) -> Response {
    let all = |key: &str, default: &[&str]| {
        let given: Vec<String> = query.iter().filter(|(name, _)| name == key).map(|(_, value)| value.clone()).collect();
        if given.is_empty() { default.iter().map(ToString::to_string).collect() } else { given }
    };
    let Ok(seconds) = all("seconds", &["3600"]).concat().parse::<u32>() else {
        return (StatusCode::BAD_REQUEST, "give `seconds` as a whole number\n").into_response();
    };
    let rights = Rights {
        who: all("user", &["guest"]).concat(),
        read: all("read", &["list/", "receipts/"]),
        write: all("write", &["list/"]),
        until: SystemTime::now() + Duration::from_secs(seconds.into()),
    };
    match Jwt::sign(demo.secret.as_bytes(), &rights) {
        Ok(token) => ([(header::CACHE_CONTROL, "no-store")], token).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn file(State(demo): State<Arc<Demo>>, uri: Uri) -> Response {
    let paths = if uri.path() == "/" {
        vec!["index.html", "demo/index.html"]
    } else {
        vec![uri.path().trim_start_matches('/')]
    };
    let is_inside = |path: &&str| path.split('/').all(|part| !part.starts_with('.'));
    let own = paths
        .iter()
        .copied()
        .filter(is_inside)
        .find_map(|path| Some((path, std::fs::read(demo.web.as_ref()?.join(path)).ok()?)));
    let built_in = || FILES.iter().find(|(path, _)| paths.contains(path)).map(|(path, bytes)| (*path, bytes.to_vec()));
    let Some((path, bytes)) = own.or_else(built_in) else {
        return (StatusCode::NOT_FOUND, "there is no such file: the page is at /\n").into_response();
    };
    let kind = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js" | "mjs") => "text/javascript",
        Some("css") => "text/css",
        Some("svg") => "image/svg+xml",
        Some("wasm") => "application/wasm",
        _ => "application/octet-stream",
    };
    (
        [
            (header::CONTENT_TYPE, kind),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-cache"),
        ],
        bytes,
    )
        .into_response()
}

//! `flexlog-cache-site demo`: sites and their logs in one process, and a page with a shopping list and shared notes. It
//! issues tokens without a password.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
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
use flexlog_server::embedded::Embedded;
use flexlog_service::exposure::ExposureArgs;
use flexlog_service::http::server::{self, Config};
use flexlog_service::lifecycle;

use crate::{Outcome, compactor, print_line};

macro_rules! files {
    ($($path:literal),*) => { &[$(($path, include_bytes!(concat!("../../web/", $path)))),*] };
}
/// The page and the npm package. `tests/quick/demo.rs` fails if a file is missing here.
const FILES: &[(&str, &[u8])] = files![
    "demo/editor.js",
    "demo/index.html",
    "demo/list.js",
    "demo/style.css",
    "js/awareness-bridge.js",
    "js/awareness-states.js",
    "js/awareness.js",
    "js/cache.js",
    "js/database.js",
    "js/draft.js",
    "js/driver.js",
    "js/error.js",
    "js/guests.js",
    "js/holds.js",
    "js/index.js",
    "js/leftovers.js",
    "js/module.js",
    "js/packing.js",
    "js/parts.js",
    "js/presence.js",
    "js/provider.js",
    "js/react-readers.js",
    "js/react-sources.js",
    "js/react.js",
    "js/refusals.js",
    "js/sockets.js",
    "js/tabs.js",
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
    #[command(flatten)]
    exposure: ExposureArgs,
    /// The minimum number of sites.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=8))]
    sites: u8,
    /// Serve this folder's files instead of the built-in ones, such as your own `index.html`.
    #[arg(long, value_name = "DIR")]
    web: Option<PathBuf>,
    /// The editor's libraries, served at /libraries/. `npm --prefix cache/web/demo/libraries run bundle` builds them.
    #[arg(long, value_name = "DIR", default_value = "cache/web/demo/libraries/dist")]
    libraries: PathBuf,
}

struct Demo {
    urls: Vec<String>,
    secret: String,
    web: Option<PathBuf>,
    libraries: PathBuf,
}

/// Empties a list, and returns a unique receipt number.
fn checkout(tx: &mut Txn<'_, '_>, list: Value) -> Result<Value, Stop> {
    let Some(list) = list.as_str().filter(|list| list.starts_with("list/")) else {
        return Err(Stop::Own("checkout takes a list's prefix, such as \"list/42/\"".to_owned()));
    };
    let items = format!("{list}items");
    for item in tx.set(&items).get()? {
        tx.set(&items).remove(item)?;
    }
    tx.counter("receipts/count").add(1)?;
    Ok(tx.counter("receipts/count").get()?.into())
}

pub(crate) async fn run(args: DemoArgs) -> Outcome {
    args.exposure.check(&args.listen, "get a token for all of the demo's objects", None)?;
    lifecycle::raise_open_file_limit();
    let listener = server::bind(&args.listen).await?;
    let address = listener.local_addr()?;
    // A log's address is its folder's name. The sites of an earlier start remain members, so they start too.
    let mut logs = Vec::new();
    let mut clients = BTreeMap::new();
    let names = (1..=8).map(|number| (number, format!("site-{number}")));
    for (_, name) in names.take_while(|(number, name)| *number <= args.sites || args.dir.join(name).exists()) {
        let builder = Embedded::builder(args.dir.join(&name)).replicas(1).shards(1);
        let log = tokio::task::spawn_blocking(|| builder.start()).await??;
        clients.insert(name, Client::builder().connect_with(log.ready().connector.clone()).await?);
        logs.push(log);
    }
    let clients = Arc::new(clients);
    let secret = format!("{:032x}", rand::random::<u128>());
    let mut sites: Vec<Site> = Vec::new();
    let mut first: Option<&Client> = None;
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
    let urls = sites.iter().map(|site| site.url().to_owned()).collect();
    let demo = Demo { urls, secret, web: args.web, libraries: args.libraries };
    let routes = Router::new().route("/sites", get(site_urls)).route("/token", get(token)).fallback(get(file));
    let stop = lifecycle::shutdown_signal()?;
    print_line(format!("ready http://{address}/"));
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

/// Reads a file below a folder. Hidden files and paths that lead outside it count as missing.
fn read_below(folder: &Path, path: &str) -> Option<Vec<u8>> {
    if path.split('/').any(|part| part.is_empty() || part.starts_with('.')) {
        return None;
    }
    std::fs::read(folder.join(path)).ok()
}

async fn file(State(demo): State<Arc<Demo>>, uri: Uri) -> Response {
    let paths = if uri.path() == "/" {
        vec!["index.html", "demo/index.html"]
    } else {
        vec![uri.path().trim_start_matches('/')]
    };
    let own = paths.iter().find_map(|path| Some((*path, read_below(demo.web.as_ref()?, path)?)));
    let library = || {
        let path = uri.path().strip_prefix("/libraries/")?;
        Some((path, read_below(&demo.libraries, path)?))
    };
    let built_in = || FILES.iter().find(|(path, _)| paths.contains(path)).map(|(path, bytes)| (*path, bytes.to_vec()));
    let Some((path, bytes)) = own.or_else(library).or_else(built_in) else {
        return (StatusCode::NOT_FOUND, "there is no such file: the page is at /\n").into_response();
    };
    let content_type = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js" | "mjs") => "text/javascript",
        Some("css") => "text/css",
        Some("svg") => "image/svg+xml",
        Some("wasm") => "application/wasm",
        _ => "application/octet-stream",
    };
    (
        [
            (header::CONTENT_TYPE, content_type),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-cache"),
        ],
        bytes,
    )
        .into_response()
}

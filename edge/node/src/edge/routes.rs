//! Maps the host and path of a request to a domain, a function and its arguments.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use flexlog_protocol::small_file;
use flexlog_service::http::origin::KnownHosts;
use hyper::header;
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use parking_lot::RwLock;
use percent_encoding::percent_decode_str;

use crate::admin::name;
use crate::wasm::is_function_name;
use crate::watch::FileWatcher;

#[derive(Args, Clone)]
pub(super) struct RouteArgs {
    /// Send requests for [HOST]/PATH[/*] to DOMAIN/FUNCTION, as in 'shop.example/api/*=shop/api'. May be repeated.
    #[arg(long, value_name = "PATTERN=TARGET", value_parser = Route::parse)]
    route: Vec<Route>,
    /// A file with one such route on each line. It is reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    routes: Option<PathBuf>,
    /// Serve only the routes, and not /DOMAIN/FUNCTION.
    #[arg(long)]
    routes_only: bool,
}

#[derive(Clone)]
struct Route {
    /// The pattern as it was written, for messages.
    pattern: String,
    /// In lower case: a name, `*.` and a name, or empty for any host.
    host: String,
    /// Percent-decoded, without the final `*`.
    segments: Vec<Vec<u8>>,
    is_prefix: bool,
    domain: String,
    /// `None` if the first segment after the prefix names it.
    function: Option<String>,
}

impl Route {
    fn parse(text: &str) -> Result<Self, String> {
        const FORM: &str = "write [HOST]/PATH[/*]=DOMAIN/FUNCTION, such as shop.example/api/*=shop/api";
        let (pattern, target) = text.rsplit_once('=').ok_or(FORM)?;
        let (pattern, target) = (pattern.trim(), target.trim());
        let (host, path) = pattern.split_once('/').ok_or(FORM)?;
        let host_name = host.strip_prefix("*.").unwrap_or(host);
        let is_host = host_name.parse::<Authority>().is_ok_and(|authority| authority.host() == host_name);
        if !host.is_empty() && (!is_host || host_name.contains('*')) {
            return Err("write the host without a scheme or port, such as shop.example or *.shop.example".to_owned());
        }
        let mut segments: Vec<&str> = path.split('/').collect();
        let is_prefix = segments.pop_if(|last| *last == "*").is_some();
        if segments.iter().any(|segment| segment.contains(['*', '?', '#', ' ', '\t'])) {
            return Err("a path has no query or space, and * only as its whole last segment".to_owned());
        }
        let (domain, function) = match target.split_once('/') {
            Some((domain, function)) if is_function_name(function) => (domain, Some(function.to_owned())),
            None if is_prefix => (target, None),
            _ => return Err(FORM.to_owned()),
        };
        Ok(Self {
            pattern: pattern.to_owned(),
            host: normalize_host(host),
            segments: segments.into_iter().map(|segment| percent_decode_str(segment).collect()).collect(),
            is_prefix,
            domain: name(domain)?,
            function,
        })
    }

    fn matches(&self, segments: &[&str]) -> bool {
        let length_fits =
            if self.is_prefix { segments.len() >= self.segments.len() } else { segments.len() == self.segments.len() };
        let is_same = |(own, given): (&Vec<u8>, &&str)| percent_decode_str(given).eq(own.iter().copied());
        length_fits && self.segments.iter().zip(segments).all(is_same)
    }
}

fn normalize_host(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// The routes of each host pattern, with the most specific path first.
type Table = BTreeMap<String, Vec<Route>>;

fn table(flags: &[Route], file: Option<&Path>) -> Result<Table, String> {
    let mut table = Table::new();
    for route in flags.iter().cloned().chain(file.map(read).transpose()?.into_iter().flatten()) {
        table.entry(route.host.clone()).or_default().push(route);
    }
    for routes in table.values_mut() {
        let rank = |route: &Route| (std::cmp::Reverse(route.segments.len()), route.is_prefix, route.segments.clone());
        routes.sort_by_cached_key(rank);
        if let Some(pair) = routes.windows(2).find(|pair| rank(&pair[0]) == rank(&pair[1])) {
            return Err(format!("there are two routes for '{}': remove one", pair[1].pattern));
        }
    }
    Ok(table)
}

fn read(file: &Path) -> Result<Vec<Route>, String> {
    let name = file.display();
    let text = small_file::read_text(file).map_err(|error| format!("cannot read {name}: {error}. Correct --routes"))?;
    let lines = (1..).zip(text.lines().map(str::trim));
    let routes = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    routes.map(|(number, line)| Route::parse(line).map_err(|why| format!("{name}, line {number}: {why}"))).collect()
}

/// The function that a request calls, and its arguments.
pub(super) struct Target<'a> {
    pub(super) domain: String,
    pub(super) function: String,
    /// Still percent-encoded.
    pub(super) args: Vec<&'a str>,
    /// The request's host, if its route is for certain hosts only.
    pub(super) host: Option<String>,
}

impl<'a> Target<'a> {
    fn new(domain: &str, function: Option<&str>, mut rest: &[&'a str]) -> Option<Self> {
        let function = function.or_else(|| rest.split_off_first().copied()).filter(|name| is_function_name(name))?;
        Some(Self { domain: domain.to_owned(), function: function.to_owned(), args: rest.to_vec(), host: None })
    }
}

pub(super) struct Router {
    args: RouteArgs,
    table: RwLock<Table>,
}

impl Router {
    /// Loads the routes, and reloads their file in the background.
    pub(super) fn start(args: RouteArgs) -> Result<Arc<Self>, String> {
        if args.routes_only && args.route.is_empty() && args.routes.is_none() {
            return Err("--routes-only would serve nothing: add --route or --routes".to_owned());
        }
        let watcher = args.routes.as_deref().map(FileWatcher::new);
        let table = RwLock::new(table(&args.route, args.routes.as_deref())?);
        let router = Arc::new(Self { args, table });
        if let Some(watcher) = watcher {
            tokio::spawn(router.clone().reload(watcher));
        }
        Ok(router)
    }

    async fn reload(self: Arc<Self>, mut watcher: FileWatcher) {
        loop {
            match table(&self.args.route, Some(watcher.changed().await)) {
                Ok(table) => {
                    let routes: usize = table.values().map(Vec::len).sum();
                    *self.table.write() = table;
                    tracing::info!(routes, "reloaded the routes");
                }
                Err(why) => tracing::warn!("the previous routes stay: {why}"),
            }
        }
    }

    /// The error is the text of a 404 response.
    pub(super) fn resolve<'a>(&self, request: &'a Parts) -> Result<Target<'a>, &'static str> {
        let segments: Vec<&str> = request.uri.path().split('/').skip(1).collect();
        if let Some((route, host)) = find(&self.table.read(), request, &segments) {
            let target = Target::new(&route.domain, route.function.as_deref(), &segments[route.segments.len()..]);
            let target = target.ok_or("no function is named: add its name to the path")?;
            return Ok(Target { host: (!route.host.is_empty()).then_some(host), ..target });
        }
        if self.args.routes_only {
            return Err("no route matches this host and path: check the address");
        }
        let target = segments.split_first().and_then(|(domain, rest)| Target::new(domain, None, rest));
        target.ok_or("no function is named: call /DOMAIN/FUNCTION/ARGUMENTS")
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

/// The operator has chosen the hosts that routes name.
impl KnownHosts for Router {
    fn contains(&self, name: &str) -> bool {
        let table = self.table.read();
        name.len() <= MAX_HOST_BYTES && patterns(&normalize_host(name)).any(|pattern| table.contains_key(&pattern))
    }
}

/// No name in the DNS is longer, and matching takes quadratic time.
const MAX_HOST_BYTES: usize = 255;

/// The host itself, and then ever shorter wildcards.
fn patterns(host: &str) -> impl Iterator<Item = String> {
    let wildcards = host.match_indices('.').map(|(dot, _)| format!("*{}", &host[dot..]));
    [host.to_owned()].into_iter().chain(wildcards).filter(|pattern| !pattern.is_empty())
}

/// Tries the routes of the exact host, then those of ever shorter wildcards, then those for any host. Returns
/// the request's host too.
fn find<'a>(table: &'a Table, request: &Parts, segments: &[&str]) -> Option<(&'a Route, String)> {
    if table.is_empty() {
        return None;
    }
    let from_header = || Authority::try_from(request.headers.get(header::HOST)?.as_bytes()).ok();
    let authority = request.uri.authority().cloned().or_else(from_header);
    let host = authority.as_ref().map(Authority::host).filter(|host| host.len() <= MAX_HOST_BYTES);
    let host = normalize_host(host.unwrap_or_default());
    let route_of = |pattern: String| table.get(&pattern)?.iter().find(|route| route.matches(segments));
    let route = patterns(&host).chain([String::new()]).find_map(route_of)?;
    Some((route, host))
}

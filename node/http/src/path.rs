//! The color's name in a path. It may have literal slashes, since many proxies decode `%2F`.

use std::borrow::Cow;

use axum::http::{Method, Uri};
use percent_encoding::percent_decode_str;

const COLORS: &str = "/v1/colors/";
/// The last segments of a color's routes.
const ACTIONS: [&str; 6] = ["records", "lines", "batch", "tail", "follow", "trim"];

/// The decoded name of the color in a URI that has passed [`encode_slashes`].
pub(crate) fn color(uri: &Uri) -> Option<Cow<'_, str>> {
    Some(percent_decode_str(uri.path().strip_prefix(COLORS)?.split('/').next()?).decode_utf8_lossy())
}

/// The URI with the slashes of its color's name encoded, or `None` if it needs no change. A path that ends like a route
/// is that route: `a/tail` is the tail of `a`, and never the color `a/tail`.
pub(crate) fn encode_slashes(method: &Method, uri: &Uri) -> Option<Uri> {
    let path = uri.path().strip_prefix(COLORS)?;
    let (parent, last) = path.rsplit_once('/')?;
    let name = match parent.strip_suffix("/records") {
        _ if ACTIONS.contains(&last) => parent,
        // With any other method, `a/labels` is a color.
        _ if last == "labels" && method == Method::POST => parent,
        Some(name) => name,
        // A color itself takes no POST, so this is a misspelled route.
        None if method == Method::POST => return None,
        None => path,
    };
    // An empty segment is more likely an unset variable than part of a name.
    if !name.contains('/') || path.split('/').any(str::is_empty) {
        return None;
    }
    let route = &path[name.len()..];
    format!("{COLORS}{}{route}?{}", name.replace('/', "%2F"), uri.query().unwrap_or_default()).parse().ok()
}

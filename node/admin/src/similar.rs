//! Finds the color that a mistyped name probably means.

use std::time::Duration;

use flexlog_client::Client;
use flexlog_tree_config::access::composed;

/// The most pages of colors that one search requests.
const MAX_PAGES: usize = 8;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The name closest to `typed`, ignoring case. `None` if none is close, or if `typed` itself is among the names.
pub(crate) fn closest<'a>(typed: &str, names: impl IntoIterator<Item = &'a String>) -> Option<&'a str> {
    let typed = composed(typed);
    let lowercase = typed.to_lowercase();
    let length = typed.chars().count();
    let max_edits = match length {
        0..3 => 0,
        3..8 => 1,
        _ => 2,
    };
    let mut best: Option<(usize, &str)> = None;
    for name in names {
        if name.as_str() == typed {
            return None;
        }
        if name.chars().count().abs_diff(length) > max_edits {
            continue;
        }
        let edits = strsim::osa_distance(&lowercase, &name.to_lowercase());
        if edits <= max_edits && best.is_none_or(|(fewest, _)| edits < fewest) {
            best = Some((edits, name.as_str()));
        }
    }
    best.map(|(_, name)| name)
}

/// The color closest to `typed` among those that `client` may list. In a large cluster it may miss one.
pub async fn color(client: &Client, typed: &str) -> Option<String> {
    let mut names: Vec<String> = Vec::new();
    let list = async {
        for page in 0..MAX_PAGES {
            match client.colors_after(page_start(typed, page, names.last().cloned())).await {
                Ok(colors) if !colors.is_empty() => names.extend(colors.into_iter().map(|color| color.name)),
                _ => break,
            }
        }
    };
    // A suggestion is optional, so a slow or refused listing only leaves fewer candidates.
    let _ = tokio::time::timeout(SEARCH_TIMEOUT, list).await;
    closest(typed, &names).map(str::to_owned)
}

/// Pages start at ever longer prefixes of `typed`, because the intended name shares the part before the mistake.
fn page_start(typed: &str, page: usize, last_seen: Option<String>) -> Option<String> {
    let prefix: String = typed.chars().take(typed.chars().count() * page / MAX_PAGES).collect();
    last_seen.map(|last| last.max(prefix))
}

/// The text to add to an error message; empty without a suggestion.
pub fn hint(suggestion: Option<&str>) -> String {
    suggestion.map(|name| format!(" (did you mean '{name}'?)")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_close_names_are_suggested() {
        let names = ["a", "orders", "payments", "payments2", "größe"].map(str::to_owned);
        for (typed, meant) in
            [("odrers", "orders"), ("ORDER", "orders"), ("paymetns2", "payments2"), ("große", "größe")]
        {
            assert_eq!(closest(typed, &names), Some(meant), "{typed}");
        }
        for typed in ["", "b", "stock", "payments"] {
            assert_eq!(closest(typed, &names), None, "{typed}");
        }
    }

    #[test]
    fn pages_skip_ahead_to_the_typed_name_and_never_repeat() {
        assert_eq!(page_start("paymetns", 0, None), None);
        assert_eq!(page_start("paymetns", 3, Some("job-999".to_owned())).unwrap(), "pay");
        assert_eq!(page_start("paymetns", 4, Some("stock".to_owned())).unwrap(), "stock");
    }
}

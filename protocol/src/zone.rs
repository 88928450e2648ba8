//! Zones: paths such as `eu/fra/rack1`, whose first level is the widest failure domain. Each prefix is a zone too.

use crate::checksum::crc32c;

/// The most levels of a zone.
pub const MAX_DEPTH: usize = 4;
/// The longest level, in bytes: that of a Kubernetes label's value.
pub const MAX_LEVEL_BYTES: usize = 63;
/// The longest [`position_name`] of a path, which leaves space for a suffix that makes it unique.
const MAX_NAME_BYTES: usize = 50;

/// Validates a zone.
///
/// # Errors
/// A message that names the zone and the rule that it breaks.
pub fn check(zone: &str) -> Result<(), String> {
    let rule = if zone.chars().any(|c| c.is_whitespace() || c.is_control() || c == ',') {
        "no spaces or commas".to_owned()
    } else if zone.split('/').any(|level| !(1..=MAX_LEVEL_BYTES).contains(&level.len())) {
        format!("a name or a path such as eu/fra/rack1, with 1 to {MAX_LEVEL_BYTES} bytes in each level")
    } else if prefixes(zone).count() > MAX_DEPTH {
        format!("at most {MAX_DEPTH} levels")
    } else {
        return Ok(());
    };
    Err(format!("invalid zone '{}': expected {rule}", zone.escape_debug()))
}

/// The zones that contain `zone`, from the widest to itself.
pub fn prefixes(zone: &str) -> impl Iterator<Item = &str> {
    zone.match_indices('/').map(|(end, _)| &zone[..end]).chain([zone])
}

/// The zone that directly contains `zone`.
#[must_use]
pub fn parent(zone: &str) -> Option<&str> {
    zone.rsplit_once('/').map(|(parent, _)| parent)
}

/// Whether `zone` has more than one level.
#[must_use]
pub fn is_nested(zone: &str) -> bool {
    zone.contains('/')
}

/// Whether `zone` is `outer`, or lies in it.
#[must_use]
pub fn is_within(zone: &str, outer: &str) -> bool {
    prefixes(zone).any(|prefix| prefix == outer)
}

/// The name of a zone's position, such as `zone-eu_fra`, unless another position has it. Names cannot contain slashes,
/// because they appear in addresses.
#[must_use]
pub fn position_name(zone: &str) -> String {
    let valid = zone.chars().map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' });
    let mut name: String = "zone-".chars().chain(valid).collect();
    // Long paths tend to differ only at their ends.
    if is_nested(zone) && name.len() > MAX_NAME_BYTES {
        let digest = format!("-{:08x}", crc32c(zone.as_bytes()));
        name.truncate(MAX_NAME_BYTES - digest.len());
        name += &digest;
    }
    name
}

/// Whether `owner`, which a user gave as the name of a position or as a zone, stands for the position `name`.
#[must_use]
pub fn is_position(owner: &str, name: &str) -> bool {
    owner == name || position_name(owner) == name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_zones_are_refused() {
        let longest = vec!["z".repeat(MAX_LEVEL_BYTES); MAX_DEPTH].join("/");
        for zone in ["a", "eu.1/é", &longest] {
            assert_eq!(check(zone), Ok(()));
        }
        let cases = [
            ("", "each level"),
            ("/eu", "each level"),
            ("eu/", "each level"),
            ("eu//fra", "each level"),
            (&format!("{longest}z"), "63 bytes"),
            ("a/b/c/d/e", "at most 4 levels"),
            ("eu/f ra", "spaces"),
            ("eu,us", "commas"),
        ];
        for (zone, rule) in cases {
            assert!(check(zone).is_err_and(|why| why.contains(zone) && why.contains(rule)), "{zone}");
        }
    }

    #[test]
    fn only_whole_levels_are_prefixes() {
        assert_eq!(Vec::from_iter(prefixes("eu/fra/1")), ["eu", "eu/fra", "eu/fra/1"]);
        assert_eq!(["eu", "eu/fra", "eu/f", "eu/fra/1"].map(|it| is_within("eu/fra", it)), [true, true, false, false]);
    }

    #[test]
    fn long_paths_get_short_distinct_names() {
        assert_eq!(["eu", "eu.1/fra"].map(position_name), ["zone-eu", "zone-eu_1_fra"]);
        let [one, other] = [1, 2].map(|rack| position_name(&format!("{}/rack{rack}", "z".repeat(60))));
        assert!(one != other && one.len() == MAX_NAME_BYTES, "{one}");
    }
}

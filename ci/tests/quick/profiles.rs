//! The build profiles of the workspace.

#[test]
fn dist_fully_optimizes_every_crate_that_release_does_not() {
    let manifest: toml::Value = toml::from_str(include_str!("../../../Cargo.toml")).unwrap();
    let overrides = |profile: &str| manifest["profile"][profile]["package"].as_table().unwrap();
    let lowered: Vec<_> = overrides("release").iter().filter(|(_, set)| set.get("opt-level").is_some()).collect();
    assert!(!lowered.is_empty());
    for (name, _) in lowered {
        let level = overrides("dist").get(name).and_then(|set| set.get("opt-level")?.as_integer());
        assert_eq!(level, Some(3), "add `{name}.opt-level = 3` to [profile.dist.package]");
    }
}

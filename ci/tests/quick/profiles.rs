//! The build profiles of the workspace.

/// `cargo install` builds with `release`, and its program must be as fast as a package's.
#[test]
fn release_is_optimized_like_dist() {
    let manifest: toml::Value = toml::from_str(include_str!("../../../Cargo.toml")).unwrap();
    let (release, dist) = (&manifest["profile"]["release"], &manifest["profile"]["dist"]);
    assert_eq!(dist["inherits"].as_str(), Some("release"));
    for setting in ["opt-level", "lto", "codegen-units"] {
        assert!(dist.get(setting).is_none(), "set `{setting}` in [profile.release], from which `dist` inherits it");
    }
    assert!(release.get("package").is_none(), "an override in `release` also slows the packages");
}

//! The build profiles of the workspace.

/// `cargo install` builds with `release`, and its program must be as fast as a package's.
#[test]
fn release_is_optimized_like_dist() {
    let manifest: toml::Value = toml::from_str(include_str!("../../../Cargo.toml")).unwrap();
    let dist = &manifest["profile"]["dist"];
    assert_eq!(dist["inherits"].as_str(), Some("release"));
    for setting in ["opt-level", "lto", "codegen-units"] {
        assert!(dist.get(setting).is_none(), "set `{setting}` in [profile.release], from which `dist` inherits it");
    }
}

/// The server counts too, since it instantiates the generic engine, store and connections.
#[test]
fn crates_that_handle_records_keep_the_highest_level() {
    let manifest: toml::Value = toml::from_str(include_str!("../../../Cargo.toml")).unwrap();
    let release = &manifest["profile"]["release"];
    assert!(release.get("opt-level").is_none(), "lower the level of single crates in [profile.release.package]");
    let ours = ["protocol", "net", "sequencer", "replica", "storage-pm", "engine", "server", "client", "http", "kafka"];
    let ours = ours.map(|name| format!("flexlog-{name}"));
    for name in ours.iter().map(String::as_str).chain(["*", "bytes", "prost", "ring", "rustls", "tokio"]) {
        assert!(release["package"].get(name).is_none(), "remove `{name}` from [profile.release.package]");
    }
}

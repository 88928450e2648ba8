//! Finds libpmem2 if the feature `pmem2` is enabled. Without that feature the script does nothing and needs no library.
#![allow(clippy::print_stdout, reason = "cargo reads its directives from stdout")]

fn main() -> Result<(), String> {
    println!("cargo::rerun-if-changed=build.rs");
    #[cfg(feature = "pmem2")]
    pkg_config::Config::new().atleast_version("1.9").probe("libpmem2").map_err(|error| {
        format!("the feature `pmem2` needs libpmem2: install libpmem2-dev and pkg-config, or leave it out ({error})")
    })?;
    Ok(())
}

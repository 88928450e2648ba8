//! The version and commit that FlexLog's programs print for `--version`.
//!
//! This is a macro and not a build script, because a build script that runs again rebuilds its package's library and
//! everything that depends on it. With a macro, a new commit rebuilds only the crate that calls it. So call it in a
//! program's `main.rs`, never in a library.

mod checkout;

use std::env;
use std::path::Path;

use proc_macro::TokenStream;

use self::checkout::Checkout;

/// Names the commit for a build from sources that have no `.git`.
const VARIABLE: &str = "FLEXLOG_COMMIT";

/// Expands to a `&'static str` such as `0.1.1 (abc1234)`.
///
/// The commit is `FLEXLOG_COMMIT` if that is set during the build, else the workspace's `HEAD`, else `unknown`.
/// Uncommitted changes are not shown.
#[proc_macro]
pub fn with_commit(_: TokenStream) -> TokenStream {
    let named = env::var(VARIABLE).ok().filter(|commit| !commit.is_empty());
    let checkout = || Checkout::of(Path::new(&env::var_os("CARGO_MANIFEST_DIR")?));
    let (commit, files) = match named {
        Some(commit) => (commit, Vec::new()),
        None => checkout().map_or_else(|| ("unknown".to_owned(), Vec::new()), |found| (found.commit, found.files)),
    };
    // The compiler reports these variables and files to cargo, which rebuilds the caller when one of them changes.
    let inputs: String = files.iter().map(|file| format!("const _: &[u8] = include_bytes!({file:?});")).collect();
    let code = format!(
        r#"{{
            const _: Option<&str> = option_env!({VARIABLE:?});
            {inputs}
            concat!(env!("CARGO_PKG_VERSION"), " (", {commit:?}, ")")
        }}"#
    );
    #[expect(clippy::expect_used, reason = "every inserted value is an escaped string literal")]
    code.parse().expect("the expansion is valid Rust")
}

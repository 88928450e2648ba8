//! The operators' page in a real browser.

use std::process::Command;

use crate::served::{assert_has, three_calls};
use crate::support::has;

#[tokio::test(flavor = "multi_thread")]
async fn a_browser_shows_what_calls_wait_for_and_users_text_as_text() {
    if !has(&["chromium", "--version"], "chromium") {
        return;
    }
    let ((served, [_, first, _]), profile) = (three_calls().await, tempfile::tempdir().unwrap());
    let mut browser = Command::new("chromium");
    browser.args([
        "--headless",
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-sync",
        "--no-proxy-server",
    ]);
    browser.args(["--disable-background-networking", "--disable-component-update", "--dump-dom"]);
    browser.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
    browser.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    browser.arg(format!("--user-data-dir={}", profile.path().display())).arg(format!("http://{}/_/", served.address));
    let page = String::from_utf8(browser.output().unwrap().stdout).unwrap();
    let promise = format!("<td>promise {first}-0</td>");
    assert_has(
        &page,
        &["<title>Calls</title>", "2 running, 1 stuck", &promise, " ago", "it panicked: &lt;img src=x&gt;"],
    );
    assert!(!page.contains("<img") && !page.contains("<script"), "{page}");
}

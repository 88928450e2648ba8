//! The operators' pages in a real browser, and lists that exceed a page.

use axum::Router;
use axum::response::Html;
use axum::routing::get;
use flexlog_functions::{Ctx, EffectError, Fun, Keyed};
use futures::StreamExt;
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::served::{assert_has, serve, start, three_calls};
use crate::support::has;

const MARKUP: &str = "<img src=x><script>document.title='ran'</script>";

fn assert_only_text(browser: &mut Browser) {
    assert_has(&browser.text_with(MARKUP), &["FlexLog"]);
    assert_eq!(browser.evaluate("document.querySelectorAll('img, script').length"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_finds_and_repairs_calls_in_a_browser() {
    if !has(&["chromium", "--version"], "chromium") {
        return;
    }
    let (served, ids) = three_calls().await;
    let [stuck, first, second] = &ids.map(|id| id.to_string());
    let result = |id: &str| served.ask(&format!("GET /calls/{id}"), &[], "");
    let url = format!("http://{}/_/", served.address);
    let mut browser = Browser::start();

    browser.open(&url);
    assert_has(&browser.text_with("1\nStuck"), &[&format!("promise {first}-0"), " ago", "it panicked: <img src=x>"]);
    assert_only_text(&mut browser);
    browser.click(stuck);
    assert_has(&browser.text_with("Operations"), &["run look", "breaks, version 2"]);
    assert_only_text(&mut browser);
    browser.click("Retry");
    browser.text_with("Retry this call?");
    browser.click("Retry on version 2");
    browser.text_with("The call was retried.");
    assert_eq!(result(stuck).1["kind"], "stuck");
    browser.click("Kill");
    browser.text_with("Kill this call?");
    browser.click("Kill the call");
    browser.text_with("it was killed");

    // Another origin's form is refused.
    let form = format!("<form method=post action=\"{url}confirm?id={first}&do=kill\"><button>Win</button></form>");
    browser.open(&format!("http://{}/", serve(Router::new().route("/", get(Html(form)))).await));
    browser.text_with("Win");
    browser.click("Win");
    browser.text_with("another origin");

    browser.open(&url);
    browser.text_with("2\nAll");
    browser.fill("key", MARKUP);
    browser.click("Filter");
    browser.text_with("Clear");
    assert_eq!(browser.evaluate("document.querySelector('[name=key]').value"), MARKUP);
    browser.click("queued");
    flexlog_testkit::until("one row", || browser.evaluate("document.querySelectorAll('tbody tr').length") == 1);
    browser.text_with(second);
    browser.click("Cancel");
    browser.text_with("Cancel this call?");
    assert_only_text(&mut browser);
    browser.click("Cancel the call");
    browser.text_with("The call was asked to cancel.");
    assert_eq!(result(second).1["kind"], "cancelled");

    browser.click("Ended calls");
    browser.text_with("Took");
    assert_only_text(&mut browser);
    browser.click("Rerun");
    browser.text_with("Rerun this call?");
    browser.click("Rerun the call");
    let rerun = served.functions.rerun(ids[2]).await.unwrap().to_string();
    assert_has(&browser.text_with("This is the new call."), &[&rerun, &format!("its key, behind {first}")]);

    browser.click("Deployments");
    assert_has(&browser.text_with("Functions of this worker"), &["account.add, breaks, waits"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_call_is_listed_before_thousands_of_older_ones() {
    const WAITS: Keyed<(), ()> = Keyed::new("waits");
    let ships = async |ctx: Ctx, ()| ctx.effect::<(), _>("ship", async |_| Err(EffectError::retry("busy"))).await;
    let served =
        start(|worker| worker.on(WAITS, async |ctx, ()| ctx.signal("go").await).on(Fun::new("ships"), ships)).await;
    let starts = (0..2500).map(|nth| served.functions.call(WAITS.key(nth.to_string()), &()).id());
    futures::stream::iter(starts).buffer_unordered(64).for_each(async |id| _ = id.unwrap()).await;
    let failing = served.begin("/ships", &[], "");
    flexlog_testkit::until("the failure", || served.ask("GET /_/calls?limit=1", &[], "").1[0]["id"] == json!(failing));

    let all: Vec<Value> = serde_json::from_str(&served.command(&["ls", "--json"], 0)).unwrap();
    let keys: std::collections::HashSet<_> = all.iter().filter_map(|call| call["key"].as_str()).collect();
    assert_eq!((all.len(), keys.len(), &all[0]["id"]), (2501, 2500, &json!(failing)));
    let page = |query: &str| crate::support::ask(&served.address, &format!("GET /_/{query}"), &[], b"").unwrap().1;
    assert_has(&page(""), &[&failing, "1 to 100 of 2,501 calls", "offset=100\">Next"]);
    let last = page("?offset=2500");
    assert_has(&last, &[all[2500]["id"].as_str().unwrap(), "2,501 to 2,501 of", "offset=2400\">Previous"]);
    assert!(!last.contains(">Next<"));
}

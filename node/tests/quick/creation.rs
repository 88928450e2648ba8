//! Concurrent creations of one name have one winner, and change no existing color.

use std::num::NonZeroU64;
use std::thread;

use flexlog_client::{BoundChange, Client, ColorSpec, Creation, RetentionChange};
use flexlog_testkit::{Server, free_addresses, http, json_lines, memory_folder, text};
use futures::future::try_join_all;

const RACERS: u64 = 6;

/// Runs `racer` on several threads at once, and returns the results in order.
fn race<T: Send>(racer: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let racer = &racer;
    thread::scope(|scope| {
        let threads = Vec::from_iter((0..RACERS).map(|nth| scope.spawn(move || racer(nth))));
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn sorted(mut statuses: Vec<u16>) -> Vec<u16> {
    statuses.sort_unstable();
    statuses
}

#[test]
fn one_of_concurrent_requests_creates_a_color() {
    let folder = memory_folder();
    let address = free_addresses(1).remove(0);
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--http", &address]);
    let send = |line: &str, headers, body: &str| http::request(&address, line, headers, body.as_bytes()).unwrap();
    let show = |name: &str| json_lines(&text(&send(&format!("GET /v1/colors/{name}"), "", "").body)).remove(0);
    let if_missing = "if-none-match: *\r\n";
    for round in 0..3 {
        let line = format!("PUT /v1/colors/differing-{round}");
        let body = |nth| if nth == 0 { "{}".to_owned() } else { format!(r#"{{"max_age_secs":{nth}000}}"#) };
        let statuses = race(|nth| send(&line, "", &body(nth)).status);
        let winner = show(&format!("differing-{round}"))["max_age_secs"].as_u64().unwrap_or(0) / 1000;
        assert_eq!(statuses, Vec::from_iter((0..RACERS).map(|nth| if nth == winner { 201 } else { 409 })));

        let line = format!("PUT /v1/colors/equal-{round}");
        assert_eq!(sorted(race(|_| send(&line, "", &body(1)).status)), [200, 200, 200, 200, 200, 201]);
        let line = format!("PUT /v1/colors/exclusive-{round}");
        assert_eq!(sorted(race(|_| send(&line, if_missing, "").status)), [201, 412, 412, 412, 412, 412]);
        let line = format!("POST /v1/colors/appended-{round}/records");
        assert_eq!(sorted(race(|_| send(&line, if_missing, "a").status)), [200, 412, 412, 412, 412, 412]);
        assert_eq!(show(&format!("appended-{round}"))["stats"]["count"], 1);
    }

    // A creator who names any setting expects nothing else to expire.
    for (name, body) in
        [("a", r#"{"max_bytes":9}"#), ("b", r#"{"compaction":{}}"#), ("c", r#"{"key_lifetime_secs":9}"#)]
    {
        let line = format!("PUT /v1/colors/{name}");
        assert_eq!([body, body, "{}", ""].map(|body| send(&line, "", body).status), [201, 200, 409, 200]);
        assert!(server.fails(&["color", "create", name, "--width", "1"], b"", 1).contains("flexlog color set"));
        assert!(text(&server.run_with(&["color", "create", name], b"").stderr).contains("already exists"));
    }
}

#[tokio::test]
async fn one_of_concurrent_clients_creates_a_color_and_none_changes_it() {
    let folder = memory_folder();
    let server = Server::start(folder.path());
    let client = Client::connect(&server.address).await.unwrap();
    let retention = |secs| {
        let max_age_secs = NonZeroU64::new(secs).map_or(BoundChange::Remove, BoundChange::Set);
        RetentionChange { max_age_secs, ..RetentionChange::default() }
    };
    let spec = |nth: u64| ColorSpec::new("a").retention(retention(nth * 1000)).label("creator", nth.to_string());
    let outcomes = try_join_all((0..RACERS).map(|nth| client.create_color(spec(nth)))).await.unwrap();

    let info = client.color_info("a").await.unwrap();
    let winner: u64 = client.log(&info).unwrap().labels().await.unwrap()["creator"].parse().unwrap();
    assert_eq!(info.retention.max_age_secs, NonZeroU64::new(winner * 1000));
    for (nth, outcome) in (0..).zip(outcomes) {
        assert_eq!(
            outcome,
            if nth == winner { Creation::Created(info.clone()) } else { Creation::Exists(info.clone()) }
        );
        match client.ensure_color(spec(nth)).await {
            Ok(found) => assert_eq!((nth, &found), (winner, &info)),
            Err(error) => assert!(nth != winner && error.to_string().contains("set_retention"), "{error}"),
        }
    }
    assert_eq!(client.ensure_color(ColorSpec::new("a")).await, Ok(info));
}

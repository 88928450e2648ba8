//! A saved position that has lost records, to a trim of its color or of its tag, is an error.

use flexlog_client::{Client, Event, SeqNum, SubscribeError, Tag};
use flexlog_testkit::{On, Server, folder, free_addresses, http, json_lines, text};
use serde_json::json;

#[test]
fn the_command_and_http_tell_a_reader_that_starts_below_a_trim_point() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let port = free_addresses(1).remove(0);
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &["--http", &port]);
    for (color, trim) in [("whole", &[][..]), ("by-tag", &["--tag", "t"])] {
        let append = |lines: &str| server.run_with(&["append", color, "--tag", "t"], lines.as_bytes());
        let tail = ["tail", color, "--tag", "t", "--cursor", "c"];
        append("seen\n");
        assert_eq!(server.run(&tail), "seen\n");
        append("lost\nkept\n");
        server.run(&[&["trim", color, "1.1"], trim].concat());

        let follow = [&tail[..], &["--follow"]].concat();
        for words in [&tail[..], &follow, &["read", color, "--tag", "t", "--after", "1.0"]] {
            let says = server.fails(words, b"", 1);
            assert!(says.contains("trimmed up to 1.1") && says.contains("--skip-trimmed"), "{words:?}: {says}");
        }
        assert_eq!(server.run(&[&tail[..], &["--skip-trimmed"]].concat()), "kept\n");
        assert_eq!(server.run(&tail), "");
        // These have no position, and take what is left.
        for words in [&["read"][..], &["tail", "--cursor", "new"], &["tail", "--since", "1h"], &["tail"]] {
            assert_eq!(server.run(&[words, &[color, "--tag", "t"]].concat()), "kept\n", "{words:?}");
        }
        assert!(text(&server.run_with(&["read", color, "--tag", "t"], b"").stderr).contains("1.1 are Trimmed"));

        for query in ["from=1.1", "limit=5", "last=5"] {
            let response = http::request(&port, &format!("GET /v1/colors/{color}/records?tag=t&{query}"), "", b"");
            let page = json_lines(&text(&response.unwrap().body)).remove(0);
            assert_eq!((&page["trimmed"], &page["records"][0]["data"]), (&json!("1.1"), &json!("kept")), "{query}");
        }
    }
}

#[tokio::test]
async fn a_cursor_fails_at_a_trim_unless_it_is_new_or_skips() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let log = Client::connect(&server.address).await.unwrap().color("c").await.unwrap();
    let tagged = log.tag(Tag::new("t").unwrap());
    let (lost, kept) = (tagged.append("lost").await.unwrap(), tagged.append("kept").await.unwrap());
    let mut saved = log.cursor("saved").await.unwrap();
    saved.save(lost).await.unwrap();

    tagged.trim(lost).await.unwrap();
    assert_eq!(tagged.read_all(SeqNum::MIN).await.unwrap().trimmed, Some(lost));
    assert_eq!(tagged.read_all(kept).await.unwrap().trimmed, None);
    log.trim(lost).await.unwrap();
    let mut events = saved.subscribe();
    let error = SubscribeError::Trimmed { color: "c".to_owned(), next: lost, point: lost };
    assert_eq!([events.next().await, events.next().await], [Some(Err(error)), None]);

    for mut events in [saved.subscribe().skip_trimmed(), log.cursor("new").await.unwrap().subscribe()] {
        assert_eq!(events.next().await, Some(Ok(Event::Trimmed { point: lost })));
        while !matches!(events.next().await.unwrap().unwrap(), Event::Record { number, .. } if number == kept) {}
    }
}

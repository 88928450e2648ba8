//! The labels of colors, with the command and the Rust client.

use flexlog_client::{Client, ColorSpec, LabelOutcome, Labels};
use flexlog_protocol::limits::{MAX_LABEL_BYTES, MAX_LABELS};
use flexlog_testkit::{On, Server, folder, json_lines};
use futures::future::join_all;
use serde_json::json;

fn one(name: &str, value: &str) -> Labels {
    [(name.to_owned(), value.to_owned())].into()
}

#[test]
fn the_command_shows_sets_and_removes_labels() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let run = |words: &str| server.run(&Vec::from_iter(words.split(' ')));
    let fails = |words: &str, code| server.fails(&Vec::from_iter(words.split(' ')), b"", code);
    let created = run("color create a --label team=x=y --label empty= --json");
    assert_eq!(json_lines(&created)[0]["labels"], json!({ "empty": "", "team": "x=y" }));
    assert_eq!(run("color create a --label empty= --json"), created);
    assert!(fails("color create a --label team=z", 1).contains("flexlog color labels"));
    assert_eq!(run("color labels a"), "empty=\nteam=x=y\n");
    assert_eq!(run("color labels a --set v=1 --remove team --remove absent --if-none v"), "empty=\nv=1\n");
    assert!(fails("color labels a --set v=3 --if v=2", 1).contains(r#"'v' of a is "1""#));
    assert!(fails("color labels a --set v=3 --if-none v", 1).contains("nothing was changed"));
    assert_eq!(run("color labels a --set v=2 --remove empty --if v=1"), "v=2\n");
    assert!(fails("color labels a --set v", 2).contains("NAME=VALUE"));
    assert!(fails("color labels a --set v=3 --remove v", 2).contains("'v' is given twice"));
    assert!(fails("color create c --label v=3 --label v=4", 2).contains("'v' is given twice"));
    assert!(
        fails(&format!("color labels a --set v={}", "x".repeat(1024)), 1).contains("'a' cannot have labels of 1025")
    );
    assert!(fails("color labels absent", 1).contains("absent"));

    run("color create b");
    assert!(run("info a").ends_with("label      v=2\n"));
    for words in ["info a --json", "color set a --max-age 1d --json", "color labels a --json", "colors --json"] {
        assert_eq!(json_lines(&run(words))[0]["labels"], json!({ "v": "2" }), "{words}");
    }
    assert_eq!(json_lines(&run("colors --json"))[1].get("labels"), None);
}

#[tokio::test]
async fn of_concurrent_changes_one_succeeds_and_no_update_is_lost() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &["--shards", "2"]);
    let connect = async |_| Client::connect(&server.address).await.unwrap().color("a").await.unwrap();
    let logs = join_all((0..8).map(connect)).await;
    // They ask for the same labels, so that a loser cannot take the winner's change for its own.
    let (none, zero) = (Labels::new(), one("count", "0"));
    let outcomes = join_all(logs.iter().map(|log| log.replace_labels(&none, &zero))).await;
    let count = |wanted| outcomes.iter().filter(|outcome| outcome.as_ref() == Ok(&wanted)).count();
    assert_eq!((count(LabelOutcome::Replaced), count(LabelOutcome::Conflict(zero.clone()))), (1, 7));

    let increment = |labels: &mut Labels| {
        *labels = one("count", &(labels["count"].parse::<u32>().unwrap() + 1).to_string());
    };
    join_all(logs.iter().map(async |log| log.update_labels(increment).await.unwrap())).await;
    assert_eq!(logs[0].labels().await, Ok(one("count", "8")));
}

#[tokio::test]
async fn labels_are_bounded_outlast_a_kill_and_end_with_their_color() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let client = Client::connect(&server.address).await.unwrap();
    let value = "v".repeat(MAX_LABEL_BYTES / MAX_LABELS - 2);
    let spec = (0..MAX_LABELS).fold(ColorSpec::new("a"), |spec, nth| spec.label(format!("{nth:02}"), &value));
    let largest = spec.labels.clone();
    let log = client.log(&client.ensure_color(spec.clone()).await.unwrap()).unwrap();
    let error = client.ensure_color(spec.label("more", "")).await.unwrap_err();
    assert!(error.to_string().contains("at most 32") && !error.is_retryable(), "{error}");
    let error = log.replace_labels(&largest, &one("a", &"v".repeat(MAX_LABEL_BYTES))).await.unwrap_err();
    assert!(error.to_string().contains("within 1024 bytes"), "{error}");
    server.kill();

    let server = Server::start(folder.path());
    let client = Client::connect(&server.address).await.unwrap();
    let log = client.existing_color("a").await.unwrap();
    client.ensure_color(ColorSpec::new("a").label("ignored", "")).await.unwrap();
    assert_eq!(client.labels().await, Ok([(log.color(), largest.clone())].into()));
    client.delete_color("a").await.unwrap();
    let successor = client.color("a").await.unwrap();
    assert!(log.labels().await.unwrap_err().is_no_such_color());
    assert!(log.replace_labels(&Labels::new(), &largest).await.unwrap_err().is_no_such_color());
    assert_eq!(successor.labels().await, Ok(Labels::new()));
    assert_eq!(client.labels().await, Ok([].into()));
}

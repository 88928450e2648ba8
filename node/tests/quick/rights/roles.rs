//! Roles and tokens at `flexlog up`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use flexlog_client::{BoundChange, ColorSpec, LabelOutcome, Labels, Record, RetentionChange, SeqNum};
use flexlog_testkit::{free_addresses, json_lines};

use super::{DENIED, UNAUTHENTICATED, Up, User, builder, next, up};

#[tokio::test]
async fn each_principal_does_what_its_roles_allow_below_their_prefixes() {
    let Some(up) = Up::start(&["--shards", "2"]) else { return };
    let admin = up.admin();
    admin.run_with("append secret", "s\n");
    let writer = admin.principal("writer", &["append shop/"]).client().await;
    let reader = admin.principal("reader", &["read shop/*", "append shop/a.cursors"]).client().await;
    let janitor = admin.principal("janitor", &["trim shop/"]).client().await;
    let owner = admin.principal("owner", &["admin shop/"]);

    // Enough colors for both shards.
    for name in ["shop/a", "shop/b", "shop/c", "shop/d"] {
        let written = writer.color(name).await.unwrap();
        let (first, second) = (written.append("one").await.unwrap(), written.append("two").await.unwrap());
        let (read, trimmed) = (reader.color(name).await.unwrap(), janitor.color(name).await.unwrap());
        assert_eq!(next(&mut read.subscribe(first)).await.unwrap(), "one");
        assert_eq!(next(&mut written.subscribe(first)).await, Err(DENIED));
        assert_eq!(written.read(first).await.unwrap_err().access_refusal(), DENIED);
        assert_eq!(written.trim(first).await.unwrap_err().access_refusal(), DENIED);
        assert_eq!(read.set_aux(first, "x").await.unwrap_err().access_refusal(), DENIED);
        // One has no session, and the other has one for another color.
        for log in [&trimmed, &read] {
            let error = log.append("no").await.unwrap_err();
            assert!(
                error.access_refusal() == DENIED && !error.is_outcome_unknown() && !error.is_retryable(),
                "{error}"
            );
        }
        assert_eq!(trimmed.trim(first).await.unwrap(), first);
        assert_eq!(read.tail().await.unwrap(), second.plus(1).unwrap());
    }
    let (a, b) = (reader.color("shop/a").await.unwrap(), reader.color("shop/b").await.unwrap());
    a.cursor("mine").await.unwrap().save(SeqNum::MIN).await.unwrap();
    assert_eq!(b.cursor("mine").await.unwrap_err().access_refusal(), DENIED);
    let cursors = reader.color("shop/a.cursors").await.unwrap();
    let part = |log| (log, vec![Record::new("part").unwrap()]);
    assert_eq!(reader.append_atomic([part(&cursors), part(&b)]).await.unwrap_err().access_refusal(), DENIED);
    let (c, d) = (writer.color("shop/c").await.unwrap(), writer.color("shop/d").await.unwrap());
    writer.append_atomic([part(&c), part(&d)]).await.unwrap();

    // Records under numbers of one's own choice.
    let (info, nowhere) = (writer.color_info("shop/c").await.unwrap(), SeqNum::MIN);
    let placement = flexlog_protocol::transfer::Placement { after: nowhere, first: nowhere };
    let import = writer.import(&info, info.shards[0].shard, placement, vec![Record::new("mine").unwrap()]);
    assert_eq!(import.await.unwrap().await.unwrap_err().access_refusal(), DENIED);

    // Whether a color is there is not told.
    let said = async |name: &str| reader.existing_color(name).await.unwrap_err().to_string().replace(name, "");
    assert_eq!(said("secret").await, said("absent").await);
    let names: Vec<_> = reader.colors().await.unwrap().into_iter().map(|color| color.name).collect();
    assert_eq!(names, ["shop/a", "shop/a.cursors", "shop/b", "shop/c", "shop/d"]);
    let status = reader.status().await.unwrap();
    assert_eq!((status.colors, &*status.directory, status.tree.shards.len()), (6, "", 2));
    assert_eq!(admin.client().await.status().await.unwrap().colors, 6);

    let retention = RetentionChange { max_age_secs: BoundChange::Remove, ..RetentionChange::default() };
    assert_eq!(janitor.set_retention("shop/a", retention).await.unwrap_err().access_refusal(), DENIED);
    assert_eq!(writer.delete_color("shop/d").await.unwrap_err().access_refusal(), DENIED);
    owner.client().await.set_retention("shop/a", retention).await.unwrap();
    owner.client().await.delete_color("shop/d").await.unwrap();
    for words in ["role grant owner admin *", "token create admin", "token list", "audit", "rights disable"] {
        owner.fails(words, "permission denied: 'owner' has no role admin on all colors");
        up.nobody().fails(words, "not authenticated");
    }
    up.nobody().fails("rights enable", "rights are on already");
    assert_eq!(owner.run("rights show"), "rights are on, and you are 'owner'\n  admin on shop/*\n");
}

#[test]
fn a_role_on_a_name_reaches_no_other_color() {
    let Some(up) = Up::start(&["--shards", "1"]) else { return };
    let admin = up.admin();
    for color in ["users/1", "users/17"] {
        admin.run_with(&format!("append {color}"), "private\n");
    }
    let ann = admin.principal("ann", &["read,append users/1", "read,append users"]);
    assert_eq!(ann.run("tail users/1 --cursor mine"), "private\n");
    for words in ["read users/17", "append users/17", "append users/18", "append users/1.x"] {
        ann.fails(words, "permission denied");
    }
    assert!(!ann.run("colors").contains("users/17"));

    // Revoking a name also revokes the prefix that 0.1.3 stored for it.
    admin.run("role grant ann read users/1*");
    assert_eq!(ann.run("read users/17"), "private\n");
    let revoked = admin.run("role revoke ann read users/1");
    assert_eq!(revoked, "revoked read on users/1 from 'ann'\nrevoked read on users/1* from 'ann'\n");
    ann.fails("read users/1", "permission denied");
    admin.fails("role revoke ann read users/1", "there is no such role");
}

#[tokio::test]
async fn what_is_taken_away_ends_open_subscriptions() {
    let Some(up) = Up::start(&["--shards", "2"]) else { return };
    let early = up.nobody().client().await.color("news").await.unwrap();
    early.append("open").await.unwrap();
    let mut from_before = early.subscribe(SeqNum::MIN);
    assert_eq!(next(&mut from_before).await.unwrap(), "open");
    let admin = up.nobody().with_token_of("rights enable --keep-open");
    // This thread has not run since: the append goes into the closed connection first, and then again in its old session.
    early.append("kept open").await.unwrap();
    assert_eq!(next(&mut from_before).await.unwrap(), "kept open");
    admin.run("role revoke anyone read,append,trim *");
    while next(&mut from_before).await.inspect_err(|why| assert_eq!(*why, UNAUTHENTICATED)).is_ok() {}

    let users = ["by-role", "by-token", "stays"].map(|name| admin.principal(name, &["read news"]));
    let mut subscriptions = Vec::new();
    for user in &users {
        subscriptions.push(user.client().await.color("news").await.unwrap().subscribe_from_now().await.unwrap());
    }
    admin.run_with("append news", "for all\n");
    for subscription in &mut subscriptions {
        assert_eq!(next(subscription).await.unwrap(), "for all");
    }
    admin.run("role revoke by-role read news");
    let revoked = users[1].token.as_ref().unwrap();
    admin.run(&format!("token revoke {revoked}"));
    admin.run_with("append news", "for one\n");
    for (subscription, expected) in
        subscriptions.iter_mut().zip([Err(DENIED), Err(UNAUTHENTICATED), Ok("for one".into())])
    {
        assert_eq!(next(subscription).await, expected);
    }
    let refused = builder().token(revoked).connect(&up.server.address).await.unwrap_err();
    assert_eq!(refused.access_refusal(), UNAUTHENTICATED);

    // On a slow machine it has expired before it is used.
    let brief = admin.with_token_of("token create stays --expires 2s");
    brief.fails("tail news --follow", "has expired");
}

#[test]
fn rights_outlive_the_process_and_the_metadata_and_the_node_key_is_a_way_back_in() {
    let Some(started) = Up::start(&[]) else { return };
    started.nobody().fails("token create early", "rights are off");
    let (admin, data) = (started.admin(), started.data());
    let app = admin.principal("app", &["append,read a"]);
    app.run_with("append a", "kept\n");
    for file in ["metadata/journal", "audit/changes.jsonl"] {
        let stored = fs::read_to_string(data.join(file)).unwrap();
        assert!(stored.contains("app") && !stored.contains(app.token.as_ref().unwrap()), "{file}");
    }
    started.server.kill();

    let server = up(&data, "127.0.0.1:0", &["--shards", "2"]).unwrap();
    let (app, admin) =
        (User { address: server.address.clone(), ..app }, User { address: server.address.clone(), ..admin });
    assert_eq!(app.run("tail a"), "kept\n");
    admin.run("token revoke --principal admin");
    admin.fails("token list", "unknown, or was revoked");
    // The file counts before the variable, which still has the lost token.
    let (key, new) = (data.join("node.key"), data.join("admin.token"));
    admin.run(&format!("token create admin --token-file {} --out {}", key.display(), new.display()));
    let admin = User::at(&server.address, &["--token-file", new.to_str().unwrap()]);
    let principals: Vec<_> =
        json_lines(&admin.run("token list --json")).iter().map(|it| it["principal"].clone()).collect();
    assert_eq!(principals, ["admin", "app"]);
    admin.run("rights disable");
    assert_eq!(User::at(&server.address, &[]).run("tail a"), "kept\n");
    server.terminate();

    fs::remove_dir_all(data.join("metadata")).unwrap();
    let server = up(&data, "127.0.0.1:0", &["--rebuild-metadata", "--shards", "2"]).unwrap();
    User::at(&server.address, &[]).fails("colors", "not authenticated");
    assert!(User::at(&server.address, &["--token-file", key.to_str().unwrap()]).run("colors").contains("lost-"));
}

#[test]
fn a_caller_by_http_is_its_tokens_principal_or_nobody() {
    let http = free_addresses(1).remove(0);
    let Some(up) = Up::start(&["--http", &http]) else { return };
    let post = |color: &str, token: Option<&String>| {
        let bearer = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
        let (mut stream, mut answer) = (TcpStream::connect(&http).unwrap(), String::new());
        let head = format!("Host: {http}\r\n{bearer}Connection: close\r\nContent-Length: 1\r\n");
        write!(stream, "POST /v1/colors/{color}/records HTTP/1.1\r\n{head}\r\nx").unwrap();
        stream.read_to_string(&mut answer).unwrap();
        answer["HTTP/1.1 ".len()..][..3].parse::<u16>().unwrap()
    };
    let done = post("a", None);
    assert_eq!(done / 100, 2);
    let admin = up.admin();
    let token = admin.principal("app", &["append a"]).token;
    let (token, wrong) = (token.as_ref(), Some("wrong".to_owned()));
    assert_eq!([post("a", None), post("a", wrong.as_ref()), post("b", token), post("a", token)], [401, 401, 403, done]);
    admin.run("token revoke --principal app");
    // One that meets the closing of the gateway's connection has an unknown outcome.
    assert!(post("a", token) >= 400);
    assert_eq!(post("a", token), 401);
    assert_eq!(admin.run("tail a"), "x\nx\n");
}

#[test]
fn the_audit_log_says_who_did_what_and_sums_up_appends() {
    let Some(up) = Up::start(&[]) else { return };
    let admin = up.admin();
    let app = admin.principal("app", &["append a"]);
    app.run_with("append a", &"12345\n".repeat(500));
    app.fails("tail a", "permission denied");
    app.fails("append b\u{1b}[2J", "permission denied");
    up.nobody().fails("tail a", "not authenticated");

    let entries = admin.audit("");
    let of = |principal: &str, action: &str, outcome: &str| -> Vec<_> {
        let fits = |it: &&serde_json::Value| {
            it["principal"] == principal && it["action"] == action && it["outcome"] == outcome
        };
        entries.iter().filter(fits).collect()
    };
    assert_eq!(of("admin", "grant-role", "allowed")[0]["detail"], "app append a");
    assert_eq!(of("app", "create", "allowed")[0]["color"], "a");
    let appends = of("app", "append", "allowed");
    // What a client sends again is counted again.
    let records: u64 = appends.iter().map(|it| it["records"].as_u64().unwrap()).sum();
    assert!(records >= 500 && appends.len() < 50, "{appends:?}");
    assert!(appends[0]["from"] == "127.0.0.1" && appends[0]["token"].is_string(), "{appends:?}");
    assert_eq!(of("app", "read", "denied")[0]["color"], "a");
    assert_eq!(of("anyone", "look", "unauthenticated").len(), 1);
    let refused = admin.audit("--refused --principal app --since 1h");
    assert!(refused.len() >= 2 && refused.iter().all(|it| it["outcome"] == "denied"), "{refused:?}");
    let shown = admin.run("audit --refused");
    assert!(shown.contains("[2J") && !shown.contains('\u{1b}'), "{shown}");
}

#[tokio::test]
async fn any_role_reads_labels_append_creates_with_them_and_admin_changes_them() {
    let Some(up) = Up::start(&[]) else { return };
    let admin = up.admin();
    admin.run("color create secret --label hidden=yes");
    let writer = admin.principal("writer", &["append shop/"]).client().await;
    let reader = admin.principal("reader", &["read shop/"]).client().await;
    let owner = admin.principal("owner", &["admin shop/"]).client().await;
    let spec = |name| ColorSpec::new(name).label("team", "shop");
    let labels = spec("").labels;
    assert_eq!(reader.ensure_color(spec("shop/a")).await.unwrap_err().access_refusal(), DENIED);
    assert_eq!(writer.ensure_color(spec("other")).await.unwrap_err().access_refusal(), DENIED);
    let info = writer.ensure_color(spec("shop/a")).await.unwrap();
    let record = Record::new("x").unwrap().with_headers([("k", Some("v"))]).unwrap();
    writer.log(&info).unwrap().append_record(record).await.unwrap();
    let secret = admin.client().await.color_info("secret").await.unwrap();
    for client in [&writer, &reader] {
        let log = client.log(&info).unwrap();
        assert_eq!(log.labels().await.as_ref(), Ok(&labels));
        assert_eq!(client.labels().await, Ok([(info.color, labels.clone())].into()));
        assert_eq!(log.replace_labels(&labels, &Labels::new()).await.unwrap_err().access_refusal(), DENIED);
        assert_eq!(client.log(&secret).unwrap().labels().await.unwrap_err().access_refusal(), DENIED);
    }
    assert_eq!(owner.log(&info).unwrap().replace_labels(&labels, &Labels::new()).await, Ok(LabelOutcome::Replaced));
}

#[tokio::test]
async fn creating_a_compacted_color_needs_the_right_to_trim() {
    let Some(up) = Up::start(&[]) else { return };
    let admin = up.admin();
    let writer = admin.principal("writer", &["append shop/", "trim shop/own"]).client().await;
    let policy = flexlog_client::Compaction::default();
    let spec = |name| ColorSpec::new(name).compaction(&policy);
    assert_eq!(writer.ensure_color(spec("shop/a")).await.unwrap_err().access_refusal(), DENIED);
    let plain = writer.color("shop/a").await.unwrap();
    assert_eq!(plain.set_compaction(Some(&policy)).await.unwrap_err().access_refusal(), DENIED);
    writer.ensure_color(spec("shop/own")).await.unwrap();
}

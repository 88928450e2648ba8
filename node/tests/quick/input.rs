//! Untidy input: values and files give the same result as their clean form, or a message that names the cause.

use std::fs;
use std::process::Command;

use flexlog_client::{AppendError, Client, Condition, Record, Tag};
use flexlog_testkit::{On, Server, binary, folder, json_lines, run, text};

#[test]
fn text_is_the_same_however_it_was_saved() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let (clean, marked) = ("Größe 3\nzwei\n", "\u{feff}Größe 3\r\nzwei\r\n");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (color, input) in [("clean", clean.as_bytes()), ("marked", marked.as_bytes()), ("utf16", &utf16)] {
        server.run_with(&["append", color], input);
        assert_eq!(server.run(&["read", color]), clean, "{color}");
    }
    let output = server.run_with(&["append", "mixed"], b"one\r\ntwo\nthree\r\n");
    assert_eq!(server.run(&["read", "mixed"]), "one\r\ntwo\nthree\r\n");
    assert_eq!(text(&output.stderr).matches("ends with CRLF").count(), 1, "{output:?}");
    let says = server.fails(&["append", "none"], &utf16[..3], 1);
    assert!(says.contains("standard input: it is not text in UTF-16") && says.contains("UTF-8"), "{says}");
    // Byte for byte there and back.
    for (color, bytes) in [("gzip", &b"\x1f\x8b\x00\xff"[..]), ("raw", &utf16), ("empty", b"")] {
        let number = text(&server.run_with(&["append", color, "--raw"], bytes).stdout);
        let back = server.run_with(&["read", color, number.trim(), "--raw"], b"").stdout;
        assert_eq!(back, bytes, "{color}");
    }
}

#[test]
fn input_chooses_the_conversions_and_the_default_reports_each_once() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let marked = b"\xef\xbb\xbfa\r\nb\r\n";
    let utf16 = b"\xff\xfea\0\n\0";
    let json = b"\n# saved\n{\"trimmed\":\"1.4\"}\n{\"number\":\"1.5\",\"payload\":\"YWJj\"}\n\n";
    let check = |color: &str, options: &[&str], input: &[u8], stored: &[u8], notes: usize| {
        let stderr = text(&server.run_with(&[&["append", color], options].concat(), input).stderr);
        assert_eq!(server.run_with(&["read", color], b"").stdout, stored, "{color}");
        assert_eq!(stderr.lines().count(), notes, "{color}: {stderr}");
        assert!(stderr.lines().all(|line| line.contains("--input")), "{stderr}");
    };
    check("plain", &[], b"a\n\n# b\n", b"a\n\n# b\n", 0);
    check("marked", &[], marked, b"a\nb\n", 2);
    check("marked-text", &["--input", "text"], marked, b"a\nb\n", 0);
    check("marked-bytes", &["--input", "bytes"], marked, marked, 0);
    check("utf16", &[], utf16, b"a\n", 1);
    check("utf16-bytes", &["--input", "bytes"], utf16, b"\xff\xfea\0\n\0\n", 0);
    check("json", &["--json"], json, json, 0);
    check("json-json", &["--input", "json"], json, b"abc\n", 0);
    check("json-bytes", &["--json", "--input", "bytes"], json, json, 0);
    let says = server.fails(&["append", "other", "--input", "json"], b"{}\n", 1);
    assert!(says.contains("line 1: it is not") && says.contains("missing field `number`"), "{says}");
    assert!(server.fails(&["append", "--input", "text"], b"", 2).contains("COLOR"));
}

#[test]
fn what_read_prints_as_json_is_taken_back_and_other_json_stays() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    server.run_with(&["append", "a", "--tag", "ann", "--tag", "x y"], b"one\n{\"n\":1}\n");
    server.run_with(&["append", "a", "--raw"], b"\0\xff\n");
    server.run(&["trim", "a", "1.0"]);
    let printed = server.run(&["read", "a", "--json"]);
    assert_eq!(json_lines(&printed).len(), 3, "{printed}");
    let taken = server.run_with(&["append", "b", "--input", "json", "--json"], printed.as_bytes());
    assert_eq!(json_lines(&text(&taken.stdout)).len(), 2);
    let records = |color: &str| {
        let lines = json_lines(&server.run(&["read", color, "--json"])).into_iter();
        lines
            .filter(|line| line["payload"].is_string())
            .map(|line| [line["payload"].clone(), line["tags"].clone()])
            .collect::<Vec<_>>()
    };
    assert_eq!((records("b").len(), records("b")), (2, records("a")));
    assert_eq!(server.run(&["read", "b", "--tag", "x y"]), "{\"n\":1}\n");
    // Without `--input json`, lines are data.
    for (color, options) in [("lines", &[][..]), ("data", &["--json"])] {
        let output = server.run_with(&[&["append", color], options].concat(), printed.as_bytes());
        assert!(text(&output.stderr).contains("--input json appends its record"), "{output:?}");
        assert_eq!(server.run(&["read", color]), printed);
    }
    let mixed = format!("{printed}one more\n");
    let says = server.fails(&["append", "mixed", "--input", "json"], mixed.as_bytes(), 1);
    assert!(says.contains("standard input, line 4: it is not what `read --json` prints"), "{says}");
}

#[test]
fn a_name_or_tag_is_found_however_the_keyboard_composes_it() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let (composed, decomposed) = ("Z\u{fc}rich", "Zu\u{308}rich");
    server.run_with(&["append", decomposed, "--tag", decomposed], b"one\n");
    server.run_with(&["append", composed, "--tag", decomposed], b"two\n");
    assert_eq!(json_lines(&server.run(&["colors", "--json"]))[0]["name"], composed);
    for name in [composed, decomposed] {
        assert_eq!(server.run(&["read", name, "--tag", name]), "one\ntwo\n");
    }
    for (tag, word) in [("", "is a variable not set?"), ("ann ", "whitespace")] {
        let says = server.fails(&["append", "a", "--tag", tag], b"x\n", 2);
        assert!(says.contains(word), "{says}");
    }
    assert_eq!(server.run(&["read", composed, "--tag", &format!(" {composed} ")]), "one\ntwo\n");
}

#[tokio::test]
async fn the_command_and_a_client_meet_at_the_same_bytes_of_a_tag() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let log = Client::connect(&server.address).await.unwrap().color("locks").await.unwrap();
    let client_locks = async |tag: &'static str| {
        let tag = Tag::new(tag).unwrap();
        let record = Record::with_tags("client", vec![tag.clone()]).unwrap();
        log.append_batch_if(vec![record], &[Condition::Tag { tag, last: None }]).await
    };
    let lock = |tag| ["append", "locks", "--tag", tag, "--if-none", tag];
    for tag in ["Zoe\u{308}", "Chlo\u{e9}", "\u{212b}"] {
        server.run_with(&lock(tag), b"command\n");
        assert!(matches!(client_locks(tag).await, Err(AppendError::ConditionFailed { .. })), "{tag}");
    }
    for tag in ["Rene\u{301}", "", " ", "ann "] {
        client_locks(tag).await.unwrap();
        assert!(server.fails(&lock(tag), b"command\n", 1).contains("nothing was appended"), "{tag}");
        server.run_with(&["append", "locks", "--tag", tag], b"more\n");
        assert_eq!(server.run(&["read", "locks", "--tag", tag]), "client\nmore\n");
    }

    // The command of 776c075 stored this lock composed. It stays held, and has one successor.
    let typed = "Zu\u{308}rich";
    let held = format!("{typed}={}", client_locks("Z\u{fc}rich").await.unwrap().start);
    assert!(server.fails(&lock(typed), b"command\n", 1).contains(r"'Z\xc3\xbcrich' is used"));
    let take_over = ["append", "locks", "--tag", typed, "--if-last", &held];
    server.run_with(&take_over, b"command\n");
    server.fails(&take_over, b"command\n", 1);
    assert!(client_locks(typed).await.is_err());
}

#[test]
fn ages_sizes_times_and_counts_are_read_or_refused_in_words() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    server.run_with(&["append", "logs"], b"one\ntwo\nthree\n");
    let says = server.fails(&["color", "set", "logs", "--max-age", "6M"], b"", 2);
    assert!(says.contains("6mo for months") && says.contains("6min for minutes"), "{says}");
    for (age, secs) in [("10 min", 600), ("1y", 31_536_000), ("6 months", 15_552_000)] {
        let said = json_lines(&server.run(&["color", "set", "logs", "--max-age", age, "--json"]));
        assert_eq!(said[0]["max_age_secs"], secs, "{age}");
    }
    let said = json_lines(&server.run(&["color", "set", "logs", "--max-bytes", "1G", "--json"]));
    assert_eq!(said[0]["max_bytes"], 1 << 30);
    let output = server.run_with(&["color", "set", "logs", "--max-age", "15m"], b"");
    assert!(text(&output.stderr).contains("after 15 minutes"), "{output:?}");

    assert_eq!(server.run(&["tail", "logs", "--last", "1,000"]), "one\ntwo\nthree\n");
    assert_eq!(server.run(&["tail", "logs", "--since", "10 min"]), "one\ntwo\nthree\n");
    let day = server.run_with(&["tail", "logs", "--since", "2026-01-01"], b"");
    assert!(text(&day.stderr).contains("since 2026-01-01 00:00:00"), "{day:?}");
    for (time, word) in [("1767225600000", "milliseconds, write 1767225600"), ("20260131", "write 2026-01-31")] {
        let says = server.fails(&["tail", "logs", "--since", time], b"", 2);
        assert!(says.contains(word) && says.contains("seconds since 1970"), "{says}");
    }
}

#[test]
fn a_word_for_no_is_no_folder() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let up = |ssd: &str| {
        let mut command = Command::new(binary());
        command.current_dir(folder.path());
        command.args(["up", "--listen", "127.0.0.1:0", "--dir", "data", "--replicas", "1", "--ssd", ssd]);
        command
    };
    for ssd in ["off", "None", "0"] {
        let server = Server::spawn(up(ssd)).unwrap_or_else(|(status, says)| panic!("{ssd}: {status}: {says}"));
        server.terminate();
        let names: Vec<_> = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["data"]);
        assert!(!folder.path().join("data/replica-1/ssd").exists());
    }
    fs::create_dir(folder.path().join("off")).unwrap();
    let output = run(up("off"), b"");
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("write ./off"), "{output:?}");
    // A shell puts nothing in for these.
    for (option, name) in [("--dir", "~/data"), ("--dir", " "), ("--ssd", "$SSD/old"), ("--dir", "file/data")] {
        fs::write(folder.path().join("file"), "").unwrap();
        let mut command = Command::new(binary());
        command.current_dir(folder.path()).args(["up", "--listen", "127.0.0.1:0", option, name]);
        if option != "--dir" {
            command.args(["--dir", "new"]);
        }
        let output = run(command, b"");
        let says = text(&output.stderr);
        assert!(output.status.code() == Some(1) && says.contains("choose another folder"), "{name}: {says}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3, "{name}: data, off and file");
    }
    let mut small = up("none");
    small.args(["--cache", "64"]);
    let says = text(&run(small, b"").stderr);
    assert!(says.contains("write 64MiB, or 64B"), "{says}");
}

#[test]
fn a_condition_that_is_refused_leaves_no_color_behind() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    for (condition, number) in [("--if-last", "ann=1.0"), ("--if-tail", "1.7"), ("--if-tail", "9.0")] {
        let says = server.fails(&["append", "new", condition, number], b"x\n", 1);
        assert!(says.contains("nothing was appended") && says.contains("is none, not "), "{says}");
    }
    assert_eq!(server.run(&["colors"]), "");
    server.run_with(&["append", "first", "--if-tail", "1.0"], b"x\n");
    server.run_with(&["append", "new", "--if-none", "ann", "--tag", "ann"], b"x\n");
    let says = server.fails(&["append", "new", "--if-none", "ann"], b"x\n", 1);
    assert!(says.contains("tagged 'ann' is 1.0, not none") && says.contains("--if-last TAG=1.0"), "{says}");
    server.run_with(&["append", "new", "--if-last", "ann=1.0"], b"y\n");
}

#[test]
fn what_is_no_option_and_no_address_is_said_to_be_none() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    server.run_with(&["append", "logs"], b"one\n");
    for words in [
        &["tail", "logs", "--last", "-5"][..],
        &["color", "set", "logs", "--max-age", "-1d"],
        &["color", "set", "logs", "--max-bytes", "-1GiB"],
        &["read", "logs", "--from", "-1.0"],
    ] {
        let says = server.fails(words, b"", 2);
        assert!(says.contains(&format!("invalid value '{}'", words[words.len() - 1])), "{says}");
    }
    assert_eq!(server.run(&["tail", "logs", "--since", "-10m"]), "one\n");
    let with = |words: &[&str]| {
        let mut command = Command::new(binary());
        command.args(words);
        run(command, b"")
    };
    for address in ["http://127.0.0.1:1", "127.0.0.1:1;127.0.0.1:2", "127.0.0.1:1/"] {
        let output = with(&["tail", "logs", "--cluster", address]);
        assert!(output.status.code() == Some(2) && text(&output.stderr).contains("write HOST:PORT"), "{output:?}");
    }
    let mut without = server.command(&["colors"]);
    without.env("FLEXLOG_CERTS", "");
    assert!(text(&run(without, b"").stderr).contains("unset the variable"));
    let help = text(&with(&["up", "--help"]).stdout);
    assert!(help.contains("[default: 4GiB]") && help.contains("[default: 16MiB]"), "{help}");
}

#[test]
fn tags_without_records_are_forgotten_all_at_once() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let taken = || json_lines(&server.run(&["status", "--json"]))[0]["shards"][0]["tags"].clone();
    for tag in ["order-1", "order-2", "order-3", "order-4"] {
        server.run_with(&["append", "orders", "--tag", tag], b"x\n");
    }
    assert_eq!((server.run(&["forget", "orders"]), taken()), ("forgot 0 tags of orders\n".to_owned(), 4.into()));
    server.run(&["trim", "orders", "1.1"]);
    assert_eq!((server.run(&["forget", "orders"]), taken()), ("forgot 2 tags of orders\n".to_owned(), 2.into()));
    let says = server.fails(&["forget", "orders", "order-3", "order-4"], b"", 1);
    assert!(says.contains("order-3 has records, the last is 1.2") && says.contains("--records"), "{says}");
    assert_eq!(server.run(&["forget", "orders", "order-3", "--records"]), "forgot 1 tag of orders\n");
    assert_eq!(server.run(&["read", "orders"]), "x\n");
    server.run(&["trim", "orders", "1.3", "--forget-tags"]);
    assert_eq!(taken(), 0);
    server.run_with(&["append", "orders", "--tag", "order-1", "--if-none", "order-1"], b"new\n");
}

#[test]
fn a_list_of_tags_is_read_as_editors_save_it() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let forget = ["forget", "a", "--file", "-"];
    for list in ["\u{fc} \nbob\t\n", "\u{fc}\rbob", "\u{feff}u\u{308}\n\nbob\r\n"] {
        let number = text(&server.run_with(&["append", "a", "--tag", "\u{fc}", "--tag", "bob"], b"x\n").stdout);
        server.run(&["trim", "a", number.trim()]);
        assert_eq!(server.run_with(&forget, list.as_bytes()).stdout, b"forgot 2 tags of a\n");
        assert_eq!(json_lines(&server.run(&["info", "a", "--json"]))[0]["tags"], 0, "{list:?}");
    }
    assert!(server.fails(&forget, b"\xfc\n", 1).contains("UTF-8"));
}

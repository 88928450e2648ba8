//! What goes in: the JSON that came out, quietly, and with patience.

use std::io::Write as _;

use flexlog_testkit::{json_lines, text};
use serde_json::json;

use super::{Running, cluster};

#[test]
fn every_form_of_json_that_comes_out_goes_back_in() {
    let (Some((from, _from)), Some((to, _to))) = (cluster(), cluster()) else { return };
    from.run_with(&["append", "a", "--tag", "ann"], b"gone\nYQ==\n{\"n\":\"\xc3\xbc\"}\n");
    from.run(&["trim", "a", "1.0"]);
    from.run_with(&["append", "b", "--raw"], b"\0\xff\n");
    // As text it is six times as long.
    from.run_with(&["append", "b", "--raw"], &vec![1; 1 << 20]);
    let records = |printed: String| {
        let lines = json_lines(&printed).into_iter().filter(|line| line["payload"].is_string());
        lines.map(|line| [line["payload"].clone(), line["tags"].clone()]).collect::<Vec<_>>()
    };
    let all = ["tail", "a", "b", "--from", "0.0", "--json"];
    let expected = records(from.run(&all));
    assert_eq!(expected.len(), 4);
    for (color, more) in [("plain", &[][..]), ("text", &["--text", "--times"])] {
        let printed = from.run(&[&all, more].concat());
        to.run_with(&["append", color, "--input", "json"], printed.as_bytes());
        assert!(records(to.run(&["read", color, "--json"])) == expected, "{color}");
    }
    assert_eq!(to.run(&["colors"]).lines().count(), 2, "the color on the command line takes all");

    let printed = from.run(&all);
    let says = to.fails(&["append", "--input", "json", "--json", "--no-create"], printed.as_bytes(), 1);
    assert!(says.contains("there is no color") && says.contains("No line was appended"), "{says}");
    let numbers = json_lines(&text(&to.run_with(&["append", "--input", "json", "--json"], printed.as_bytes()).stdout));
    assert_eq!(numbers[1..3], [json!({ "color": "a", "number": "1.1" }), json!({ "color": "b", "number": "1.0" })]);
    assert!(records(to.run(&all)) == expected);
    assert_eq!(to.run(&["read", "a", "--tag", "ann"]), "YQ==\n{\"n\":\"\u{fc}\"}\n");

    // The line about the trim counts as a line.
    let nameless = from.run(&["read", "a", "--json", "--names"]) + &from.run(&["read", "a", "1.1", "--json"]);
    let says = to.fails(&["append", "--input", "json", "--json"], nameless.as_bytes(), 1);
    assert!(says.contains("line 4 is not a JSON record") && says.contains("resume from line 4"), "{says}");
    for more in [&[][..], &["--raw"], &["--input", "json", "--if-none", "ann"]] {
        assert!(to.fails(&[&["append", "--json"], more].concat(), b"", 2).contains("<COLOR>"));
    }
}

#[test]
fn quiet_prints_no_numbers_but_all_failures() {
    let Some((server, _folder)) = cluster() else { return };
    for more in [&["--quiet"][..], &["-q", "--json"], &["-q", "--if-none", "ann", "--tag", "ann"]] {
        let output = server.run_with(&[&["append", "a"], more].concat(), b"x\n");
        assert_eq!((text(&output.stdout), text(&output.stderr)), (String::new(), String::new()));
    }
    assert_eq!(server.run(&["read", "a"]), "x\nx\nx\n");
    assert!(server.fails(&["append", "a", "-q", "--if-none", "ann"], b"x\n", 1).contains("is 1.2, not none"));
}

#[test]
fn times_to_wait_have_units() {
    let Some((server, _folder)) = cluster() else { return };
    for interval in ["1", "1ms", "1 MS", "0.01s"] {
        assert!(json_lines(&server.run(&["status", "--json", "--interval", interval]))[0]["appends_per_s"].is_number());
    }
    for (words, advice) in [
        (&["status", "--interval", "2h"][..], "from 1ms to 1h"),
        (&["status", "--interval", "0,5s"], "500ms"),
        (&["append", "a", "--timeout", "5"], "with its unit"),
        (&["append", "a", "--timeout", "-5s"], "with its unit"),
    ] {
        let says = server.fails(words, b"", 2);
        assert!(says.contains(advice), "{says}");
    }
    server.run(&["color", "create", "a"]);
    let mut append = Running::start(server.command(&["append", "a", "--timeout", "4 seconds"]));
    let mut input = append.input.take().unwrap();
    input.write_all(b"one\n").unwrap();
    assert_eq!(append.line(), "1.0");
    server.kill();
    input.write_all(b"two\n").unwrap();
    let says = std::io::read_to_string(&mut append.errors).unwrap();
    assert!(says.contains("within 4000 ms") && says.contains("Line 1 was appended, the last as 1.0"), "{says}");
}

#[test]
fn a_trace_context_goes_in_and_comes_out_with_the_times() {
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let Some((server, _folder)) = cluster() else { return };
    let line = json!({ "number": "1.0", "payload": "eA==", "traceparent": TRACE });
    server.run_with(&["append", "a", "--input", "json"], format!("{line}\n").as_bytes());
    assert_eq!(json_lines(&server.run(&["read", "a", "--json", "--times"]))[0]["traceparent"], TRACE);
    assert_eq!(json_lines(&server.run(&["read", "a", "--json"])), [json!({ "number": "1.0", "payload": "eA==" })]);
}

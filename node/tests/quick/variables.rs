//! Blank environment variables, in all four programs.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{On, Server, folder, outcome, program, run, text};

/// The variables that count as unset, without `FLEXLOG_`. Those that only `flexlog serve` has are not listed.
const IGNORED: &str = "AS CLUSTER EDGE_PRIMARY HTTP KAFKA KAFKA_ADVERTISE KAFKA_AUTO_CREATE KAFKA_PARTITIONS SHARDS \
                       STORE WORKER";
/// The other variables, with a command that refuses them.
const REFUSED: [(&str, &str); 3] = [
    ("CA CERTS TOKEN TOKEN_FILE", "flexlog colors --cluster ADDRESS"),
    // The address is in use, so this server ends even without the refusal.
    ("ACCESS HTTP_CERT KAFKA_CERT", "flexlog up --listen ADDRESS --http ADDRESS --kafka ADDRESS"),
    ("EDGE_CERTS", "flexlog-edge status --primary ADDRESS"),
];

fn command<'a>(line: &str, variables: impl IntoIterator<Item = &'a str>, value: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(program(words.next().unwrap()));
    command.args(words).env_clear().envs(variables.into_iter().map(|name| (format!("FLEXLOG_{name}"), value)));
    command
}

/// The variables that a command's parser reads, according to its help.
fn variables_in(help: &str) -> Vec<&str> {
    let names = help.split("[env: ").skip(1).filter_map(|rest| rest.split(['=', ']']).next());
    names.map(|name| name.trim_start_matches("FLEXLOG_")).collect()
}

fn subcommands_in(help: &str) -> impl Iterator<Item = &str> {
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = lines.map_while(|line| line.strip_prefix(' ')).filter_map(|line| line.split(' ').nth(1));
    names.filter(|name| !["", "help"].contains(name))
}

#[test]
fn no_option_of_any_command_gets_a_blank_variable() {
    let mut pending = ["flexlog", "flexlog-functions", "flexlog-cache-site", "flexlog-edge"].map(String::from).to_vec();
    let mut found = BTreeSet::new();
    while let Some(line) = pending.pop() {
        let ask = format!("{line} -h");
        let help = outcome(command(&ask, [], ""), "").unwrap();
        pending.extend(subcommands_in(&help).map(|name| format!("{line} {name}")));
        let with_blanks = outcome(command(&ask, variables_in(&help), ""), "").unwrap();
        assert_eq!(variables_in(&with_blanks), [""; 0], "{line}");
        if line != "flexlog serve" {
            found.extend(variables_in(&help).into_iter().map(String::from));
        }
    }
    let lists = REFUSED.iter().map(|(names, _)| *names).chain([IGNORED]);
    let listed: BTreeSet<String> = lists.flat_map(str::split_whitespace).map(String::from).collect();
    assert_eq!(found, listed, "add a new variable to REFUSED if it turns on TLS or authentication, else to IGNORED");
}

#[test]
fn blank_variables_are_refused_only_for_tls_and_authentication() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(&folder.path().join("data"));
    let try_with = |line: &str, variables: &str, value: &str| {
        let mut command = command(&line.replace("ADDRESS", &server.address), variables.split(' '), value);
        command.current_dir(folder.path());
        run(command, b"")
    };
    let credentials = "CA CERTS TOKEN TOKEN_FILE";
    let servers = [
        (
            "ACCESS CA CERT HTTP_CERT KAFKA_CERT KEY SECRET_FILE",
            "flexlog serve --listen ADDRESS --http ADDRESS --kafka ADDRESS",
        ),
        (credentials, "flexlog-functions serve --listen ADDRESS"),
        (credentials, "flexlog-cache-site status --cluster ADDRESS"),
        (credentials, "flexlog-edge primary --listen ADDRESS --cluster ADDRESS"),
    ];
    for blank in ["", " "] {
        for (names, line) in REFUSED.into_iter().chain(servers) {
            for name in names.split(' ') {
                let output = try_with(line, name, blank);
                let is_named = text(&output.stderr).contains(&format!("FLEXLOG_{name} is blank"));
                assert!(output.status.code() == Some(2) && is_named, "{name}: {output:?}");
            }
        }
    }

    // These get past their options, and fail at the file.
    fs::write(folder.path().join("invalid"), "two\nlines\n").unwrap();
    for (line, also_blank) in [
        ("flexlog up --listen ADDRESS --http 127.0.0.1:0 --http-cert invalid", "HTTP_CERT KAFKA_CERT"),
        ("flexlog serve --listen ADDRESS --http 127.0.0.1:0 --http-cert invalid", "HTTP_CERT KAFKA_CERT ZONE"),
        ("flexlog colors --cluster ADDRESS --token-file invalid", "TOKEN"),
        ("flexlog-cache-site status --cluster ADDRESS --token-file invalid", "TOKEN"),
    ] {
        let says = text(&try_with(line, &format!("{IGNORED} {also_blank}"), "").stderr);
        assert!(says.contains("invalid: ") && says.contains("cannot "), "{line}: {says}");
    }
}

#[test]
fn a_server_starts_with_blank_variables_and_does_not_mention_them() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let blank = "BUSY_POLL_US FLUSH HTTP_CERT SHARED_MEMORY TOMBSTONE_BATCH TRACE_APPENDS".split(' ');
    let mut up = command("flexlog up --listen 127.0.0.1:0 --http none --shards 2 --replicas 1", blank, "");
    up.current_dir(folder.path());
    let (_, errors) = Process::start(up).end(Signal::TERM);
    assert!(!errors.contains("FLEXLOG_"), "{errors}");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "it has its data folder, and no trace");
}

#[test]
fn a_worker_refuses_a_blank_cluster_and_a_blank_signing_key() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    for name in ["CLUSTER", "SIGNING_KEY"] {
        let mut worker = command("flexlog-functions serve --listen 127.0.0.1:0", [name], "");
        worker.current_dir(folder.path());
        let error = outcome(worker, "").unwrap_err();
        assert!(error.contains(&format!("FLEXLOG_{name} is blank")), "{error}");
    }
}

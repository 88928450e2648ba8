//! Metadata that does not match the records: lost, damaged, an earlier copy, another cluster's. No record may show
//! under another name then, whichever processes were restarted; and the advice in the refusal must work.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{On, Server, binary, folder, free_addresses, run, text, turn, until};

fn up(folder: &Path, more: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(folder).args(more);
    command
}

const SMALL: [&str; 4] = ["--area-limit", "64MiB", "--segment", "8MiB"];

fn start(folder: &Path) -> Server {
    Server::spawn(up(folder, &SMALL)).unwrap_or_else(|(status, said)| panic!("{status}: {said}"))
}

/// What a start that must be refused says.
fn refused(command: Command) -> String {
    match Server::spawn(command) {
        Ok(server) => panic!("it started: {:?}", server.terminate()),
        Err((status, said)) => {
            assert_eq!(status.code(), Some(1), "{said}");
            said
        }
    }
}

/// Every file below a folder, with its bytes.
fn contents(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => all.extend(contents(&path)),
            false => all.push((path.clone(), fs::read(&path).unwrap())),
        }
    }
    all.sort();
    all
}

#[test]
fn up_refuses_metadata_that_is_not_its_records_and_takes_the_newest_back() {
    let _turn = turn();
    let Some(root) = folder(On::Tmpfs) else { return };
    let other = root.path().join("other");
    let server = start(&other);
    server.run_with(&["append", "theirs"], b"secret\n");
    server.terminate();

    for (what, says) in [
        ("damaged", "line"),
        ("an earlier copy", "it lacks the color with id 2"),
        ("another cluster's", "has records of cluster"),
        ("gone", "is missing"),
    ] {
        let data = root.path().join(what.replace(|c: char| !c.is_ascii_alphabetic(), "-"));
        let journal = data.join("metadata/journal");
        let server = start(&data);
        server.run_with(&["append", "first"], b"1\n");
        let earlier = fs::read(&journal).unwrap();
        server.run_with(&["append", "orders"], b"order\n");
        server.terminate();
        let newest = fs::read(&journal).unwrap();
        match what {
            "damaged" => {
                let mut damaged = newest.clone();
                let name = damaged.windows(8).rposition(|bytes| bytes == b"\"orders\"").unwrap();
                damaged[name + 1] ^= 1;
                fs::write(&journal, damaged).unwrap();
            }
            "an earlier copy" => fs::write(&journal, &earlier).unwrap(),
            "another cluster's" => _ = fs::copy(other.join("metadata/journal"), &journal).unwrap(),
            _ => fs::remove_file(&journal).unwrap(),
        }
        let before = contents(&data);
        for _ in 0..2 {
            let said = refused(up(&data, &SMALL));
            assert!(said.contains(says) && said.contains("newest copy"), "{what}: {said}");
            assert!(said.contains(&data.join("metadata").display().to_string()), "{what}: {said}");
        }
        // Whether an earlier copy is one can only be told from the log, which is read when the store is opened.
        assert!(what == "an earlier copy" || contents(&data) == before, "{what}: something was changed");

        // What it advises works.
        fs::write(&journal, &newest).unwrap();
        let server = start(&data);
        server.run_with(&["append", "invoices"], b"invoice\n");
        assert_eq!(server.run(&["read", "orders"]), "order\n", "{what}");
        assert_eq!(server.run(&["read", "invoices"]), "invoice\n", "{what}");
        server.terminate();
        fs::remove_dir_all(&data).unwrap();
    }
}

#[test]
fn an_earlier_copy_is_brought_forward_by_a_command_that_says_what_is_given_up() {
    let _turn = turn();
    let Some(root) = folder(On::Tmpfs) else { return };
    let (data, two) = (root.path().join("data"), [&SMALL[..], &["--shards", "2"]].concat());
    let (metadata, journal) = (data.join("metadata"), data.join("metadata/journal"));
    let forward = |folders: &[&Path], more: &[&str]| {
        let mut command = Command::new(binary());
        command.args(["metadata", "forward"]).args(folders).args(more);
        let output = run(command, b"");
        (output.status.success(), text(&[output.stdout, output.stderr].concat()))
    };
    start(&data).terminate();
    let of_one_shard = fs::read(&journal).unwrap();
    let server = Server::spawn(up(&data, &two)).unwrap();
    server.run_with(&["append", "first"], b"1\n");
    server.run(&["color", "create", "moved", "--owner", "root"]);
    server.run_with(&["append", "moved"], b"far\n");
    server.terminate();
    let earlier = fs::read(&journal).unwrap();
    let server = Server::spawn(up(&data, &two)).unwrap();
    server.run_with(&["append", "orders"], b"order\n");
    server.run(&["color", "move", "moved", "--shard", "2"]);
    assert!(forward(&[&data], &["--yes"]).1.contains("in use"));
    server.terminate();

    fs::write(&journal, of_one_shard).unwrap();
    let (is_done, said) = forward(&[&data], &["--yes"]);
    assert!(!is_done && said.contains("replica 4, which the metadata does not have"), "{said}");
    fs::write(&journal, earlier).unwrap();
    assert!(refused(up(&data, &two)).contains("flexlog metadata forward"));
    let replicas: Vec<_> = (1..=6).map(|id| data.join(format!("replica-{id}"))).collect();
    let (copy, before) = (contents(&metadata), contents(&replicas[0]));
    let (is_done, said) = forward(&[&data], &[]);
    for says in ["1 start of replica 6", "given up", "'moved' was moved", "add --yes"] {
        assert!(is_done && said.contains(says), "{says}: {said}");
    }
    assert!(!said.contains("being filled"), "{said}");
    assert!(contents(&metadata) == copy, "the metadata was changed");
    for replica in &replicas {
        let (is_done, said) = forward(&[&metadata, replica], &["--yes"]);
        assert!(is_done && said.contains("was not read"), "{said}");
    }
    assert!(contents(&replicas[0]) == before, "a replica was changed");
    assert!(forward(&[&data], &[]).1.contains("lacks nothing of 6 replicas"));

    let server = Server::spawn(up(&data, &two)).unwrap();
    let lost = said.lines().filter_map(|line| Some(line.split_once("called ")?.1));
    let mut lost: Vec<_> = lost.map(|name| server.run(&["read", name])).collect();
    lost.sort();
    assert_eq!(lost, ["far\n", "order\n"]);
    server.run(&["color", "delete", "moved", "--yes"]);
    server.run_with(&["append", "first"], b"2\n");
    assert_eq!(server.run(&["read", "first"]), "1\n2\n");
}

#[test]
fn without_the_newest_metadata_it_is_made_up_for_when_that_is_wanted() {
    let _turn = turn();
    let Some(root) = folder(On::Tmpfs) else { return };
    for (what, first) in [("earlier", "first"), ("gone", "lost-1")] {
        let data = root.path().join(what);
        let journal = data.join("metadata/journal");
        let server = start(&data);
        server.run_with(&["append", "first"], b"1\n");
        server.terminate();
        let earlier = fs::read(&journal).unwrap();
        let server = start(&data);
        server.run_with(&["append", "orders"], b"order\n");
        server.terminate();
        match what {
            "earlier" => fs::write(&journal, &earlier).unwrap(),
            _ => fs::remove_dir_all(data.join("metadata")).unwrap(),
        }
        assert!(refused(up(&data, &SMALL)).contains("--rebuild-metadata"), "{what}");
        let orders = {
            let server = Server::spawn(up(&data, &[&SMALL[..], &["--rebuild-metadata"]].concat())).unwrap();
            let colors = server.run(&["colors"]);
            let lost = |line: &str| line.starts_with("lost-") && !line.starts_with("lost-1 ");
            let orders = colors.lines().find(|line| lost(line)).unwrap_or_else(|| panic!("{what}: {colors}"));
            let orders = orders.split(' ').next().unwrap().to_owned();
            server.run_with(&["append", "invoices"], b"invoice\n");
            server.terminate();
            orders
        };
        // From then on it is metadata like any other.
        let server = start(&data);
        server.run_with(&["append", &orders], b"another\n");
        assert_eq!(server.run(&["read", first]), "1\n", "{what}");
        assert_eq!(server.run(&["read", &orders]), "order\nanother\n", "{what}");
        assert_eq!(server.run(&["read", "invoices"]), "invoice\n", "{what}");
        server.terminate();
        fs::remove_dir_all(&data).unwrap();
    }
}

#[test]
fn a_color_that_nobody_used_may_be_forgotten() {
    let _turn = turn();
    let Some(root) = folder(On::Tmpfs) else { return };
    let data = root.path().join("data");
    let journal = data.join("metadata/journal");
    let server = start(&data);
    server.run_with(&["append", "first"], b"1\n");
    let earlier = fs::read(&journal).unwrap();
    server.run(&["color", "create", "unused"]);
    server.terminate();
    fs::write(&journal, earlier).unwrap();
    let server = start(&data);
    server.run_with(&["append", "second"], b"2\n");
    assert_eq!(server.run(&["read", "first"]) + &server.run(&["read", "second"]), "1\n2\n");
}

#[test]
fn a_first_start_that_is_refused_leaves_nothing_behind() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let (data, ssd) = (root.path().join("a/data"), root.path().join("ssd"));
    let elsewhere = ssd.display().to_string();
    for more in [
        &["--replicas", "5", "--area-limit", "1MiB"][..],
        &["--replicas", "16"],
        &["--segment", "5MiB"],
        &["--area-limit", "16MiB", "--ssd", &elsewhere],
        &["--area-limit", "9TiB"],
    ] {
        refused(up(&data, more));
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0, "{more:?}");
    }
    // A folder that was there stays, with what others have in it.
    fs::create_dir_all(&data).unwrap();
    fs::write(data.join("notes"), "mine").unwrap();
    refused(up(&data, &["--replicas", "5", "--area-limit", "1MiB"]));
    assert_eq!(contents(&data), [(data.join("notes"), b"mine".to_vec())]);
    assert!(!data.join("metadata").exists() && !data.join("replica-1").exists());
    // One that another process uses is that one's.
    let server = start(&data);
    refused(up(&data, &["--area-limit", "1MiB"]));
    server.run_with(&["append", "a"], b"1\n");
    assert_eq!(server.run(&["read", "a"]), "1\n");
}

#[test]
fn an_append_that_is_refused_leaves_no_color_behind() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let server = start(root.path());
    let long = vec![b'x'; (1 << 20) + 1];
    server.fails(&["append", "long"], &long, 1);
    server.fails(&["append", "long", "--raw"], &long, 1);
    server.fails(&["append", "long", "--if-none", "t"], &b"12345678901\n".repeat(500_000), 1);
    assert_eq!(server.run(&["colors"]), "");
    server.run_with(&["append", "none"], b"");
    assert!(server.run(&["colors"]).starts_with("none "));
}

/// A root, a leaf, and two replicas, each a process.
struct Cluster {
    folder: PathBuf,
    addresses: Vec<String>,
    processes: Vec<Process>,
}

const ROOT: usize = 0;
const LEAF: usize = 1;
const REPLICAS: [usize; 2] = [2, 3];

impl Cluster {
    fn start(folder: &Path) -> Self {
        let addresses = free_addresses(4);
        let [root, leaf, one, two] = [0, 1, 2, 3].map(|at: usize| &addresses[at]);
        let text = format!(
            "cluster = \"t\"\ndata = \"data\"\n[storage]\narea_limit = \"64MiB\"\nsegment = \"8MiB\"\n\
             [[sequencer]]\nname = \"root\"\naddress = \"{root}\"\n\
             [[sequencer]]\nname = \"leaf\"\nparent = \"root\"\naddress = \"{leaf}\"\n\
             [[shard]]\nid = 1\nleaf = \"leaf\"\n\
             [[shard.replica]]\nid = 1\naddress = \"{one}\"\n[[shard.replica]]\nid = 2\naddress = \"{two}\"\n"
        );
        fs::write(folder.join("cluster.toml"), text).unwrap();
        let processes = (0..4).map(|at| Self::launch(folder, at)).collect();
        Self { folder: folder.to_owned(), addresses, processes }
    }

    fn launch(folder: &Path, at: usize) -> Process {
        let words = [["sequencer", "root"], ["sequencer", "leaf"], ["replica", "1"], ["replica", "2"]];
        let mut command = Command::new(binary());
        command.args(words[at]).arg("--config").arg(folder.join("cluster.toml"));
        Process::launch(command)
    }

    fn run(&mut self, at: usize) {
        self.processes[at] = Self::launch(&self.folder, at);
    }

    /// SIGTERM, or nothing where it has ended by itself.
    fn stop(&mut self, at: usize) {
        self.processes[at].stop(Signal::TERM);
    }

    /// Waits until a process has said something like this.
    fn hears(&self, at: usize, what: &str) -> String {
        let process = &self.processes[at];
        until(&format!("process {at} to print {what}"), || {
            let said = process.output() + &process.log();
            said.contains(what).then_some(said)
        })
    }

    /// As a client of the first replica, or of the root.
    fn client(&self, words: &[&str], input: &[u8]) -> Result<String, String> {
        let mut command = Command::new(binary());
        command.args(words).args(["--cluster", &self.addresses[REPLICAS[0]]]);
        let output = run(command, input);
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Until it goes well.
    fn must(&self, words: &[&str], input: &[u8]) -> String {
        until(&words.join(" "), || self.client(words, input))
    }
}

/// The root is started with other metadata, with all others running or started again; then with the newest.
#[test]
fn a_cluster_refuses_metadata_that_is_not_its_own_and_goes_on_with_the_newest() {
    let _turn = turn();
    let Some(root) = folder(On::Tmpfs) else { return };
    let other = root.path().join("other");
    fs::create_dir(&other).unwrap();
    drop({
        let mut cluster = Cluster::start(&other);
        cluster.must(&["append", "theirs"], b"secret\n");
        (0..4).for_each(|at| cluster.stop(at));
        cluster
    });
    let theirs = fs::read(other.join("data/root/metadata/journal")).unwrap();

    let folder = root.path().join("ours");
    fs::create_dir(&folder).unwrap();
    let mut cluster = Cluster::start(&folder);
    let metadata = folder.join("data/root/metadata");
    let journal = metadata.join("journal");
    cluster.must(&["append", "first"], b"1\n");
    let mut earlier = fs::read(&journal).unwrap();
    for (round, restarted) in [&[][..], &[LEAF], &[LEAF, REPLICAS[0], REPLICAS[1]]].into_iter().enumerate() {
        for what in ["empty", "earlier", "other"] {
            let salaries = format!("salaries-{round}-{what}");
            cluster.must(&["append", &salaries], b"100\n");
            cluster.stop(ROOT);
            restarted.iter().for_each(|at| cluster.stop(*at));
            let newest = fs::read(&journal).unwrap();
            match what {
                "empty" => fs::remove_dir_all(&metadata).unwrap(),
                "earlier" => fs::write(&journal, &earlier).unwrap(),
                _ => fs::write(&journal, &theirs).unwrap(),
            }
            cluster.run(ROOT);
            restarted.iter().for_each(|at| cluster.run(*at));
            if what == "other" {
                // It has records of its own, and so waits for its own processes.
                cluster.hears(REPLICAS[0], "newest copy");
            } else {
                let said = cluster.hears(ROOT, "newest copy");
                assert!(said.contains(&metadata.display().to_string()), "{said}");
            }
            let chat = format!("chat-{round}-{what}");
            cluster.stop(ROOT);
            fs::create_dir_all(&metadata).unwrap();
            fs::write(&journal, &newest).unwrap();
            cluster.run(ROOT);
            for at in restarted {
                // One that found no metadata of its own has ended.
                cluster.stop(*at);
                cluster.run(*at);
            }
            cluster.must(&["append", &chat], b"hello\n");
            assert_eq!(cluster.must(&["read", &chat], b""), "hello\n", "{round} {what}");
            assert_eq!(cluster.must(&["read", &salaries], b""), "100\n", "{round} {what}");
            earlier = newest;
        }
    }
}

//! The embedded metadata replicated over a cluster's own processes, as an operator meets it: with real processes and `kill -9`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use flexlog_testkit::cluster::{ClusterFile, Plan};
use flexlog_testkit::process::Process;
use flexlog_testkit::{On, binary, folder, json_lines, outcome, turn, until};

/// Five processes: the root leads the one shard, and is called "leaf" for that.
const PLAN: Plan<'static> = Plan {
    sequencers: &[("leaf", None)],
    with_standby: &["leaf"],
    replicas: 3,
    is_quic: false,
    etcd: None,
    settings: "",
};
const ALL: [&str; 5] = ["leaf", "leaf-standby-1", "replica-1", "replica-2", "replica-3"];

/// Processes that are started and killed one by one. Clients ask replica 3.
struct Cluster {
    file: ClusterFile,
    folder: PathBuf,
    running: BTreeMap<&'static str, Process>,
}

impl Cluster {
    fn new(plan: &Plan<'_>, folder: &Path) -> Self {
        let file = plan.write(folder);
        file.make_certificates();
        Self { file, folder: folder.to_owned(), running: BTreeMap::new() }
    }

    fn edit(&self, edit: impl FnOnce(String) -> String) {
        fs::write(&self.file.path, edit(fs::read_to_string(&self.file.path).unwrap())).unwrap();
    }

    fn said(&self, name: &str) -> String {
        let process = &self.running[name];
        process.output() + &process.log()
    }

    fn spawn(&mut self, name: &'static str) {
        let command = self.command(&["run", name, "--http", "none"]);
        self.running.insert(name, Process::launch(command));
    }

    fn hears(&self, name: &str, what: &str) {
        until(&format!("{name} to print {what}"), || self.said(name).contains(what));
    }

    fn start(&mut self, names: &[&'static str]) {
        names.iter().for_each(|name| self.spawn(name));
        names.iter().for_each(|name| self.hears(name, &format!("ready {name}")));
    }

    fn kill(&mut self, names: &[&'static str]) {
        for name in names {
            self.running.remove(name).unwrap().kill();
        }
    }

    fn metadata_of(&self, name: &str) -> PathBuf {
        self.folder.join("data").join(name).join("metadata")
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(words).arg("--config").arg(&self.file.path);
        command
    }

    /// The voters' names, once all of them vote.
    fn voters(&self) -> Vec<String> {
        let lines = json_lines(&until("all voters", || outcome(self.command(&["metadata", "status", "--json"]), "")));
        lines.iter().map(|line| line["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Creates the color, and appends its name to it.
    fn append(&self, color: &str) {
        self.file.run("replica-3", &["append", color], &format!("{color}\n"));
    }

    fn assert_has(&self, colors: &[&str]) {
        for color in colors {
            assert_eq!(self.file.run("replica-3", &["read", color], ""), format!("{color}\n"));
        }
    }
}

fn the_root_and_one_more_may_die(plan: &Plan<'_>) {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(plan, data.path());
    cluster.start(&ALL);
    cluster.append("before");
    cluster.kill(&["leaf", "replica-1"]);
    cluster.append("after");
    cluster.assert_has(&["before", "after"]);
    let status = cluster.file.run("replica-3", &["status", "--interval", "0"], "");
    assert!(!status.contains("metadata away"), "{status}");
    let said = outcome(cluster.command(&["metadata", "status"]), "").unwrap_err();
    assert!(said.contains(&format!("leaf at {}: away", cluster.file.address("leaf"))), "{said}");
    assert!(said.contains(": leader, revision"), "{said}");

    // The root comes back without its disk, and must not begin another cluster.
    fs::remove_dir_all(cluster.metadata_of("leaf")).unwrap();
    cluster.start(&["leaf", "replica-1"]);
    assert_eq!(cluster.voters(), ALL);
    cluster.kill(&ALL);
    cluster.start(&ALL);
    cluster.append("last");
    cluster.assert_has(&["before", "after", "last"]);
}

#[test]
fn the_root_and_one_more_may_die_over_tcp() {
    the_root_and_one_more_may_die(&PLAN);
}

#[test]
fn the_root_and_one_more_may_die_over_quic() {
    the_root_and_one_more_may_die(&Plan { is_quic: true, ..PLAN });
}

#[test]
fn voters_of_a_cluster_with_rights_start_together_and_refuse_a_process_without_the_key() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(&PLAN, data.path());
    cluster.edit(|file| format!("access = \"rights\"\n{file}"));
    let stranger = data.path().join("stranger.toml");
    fs::write(&stranger, fs::read_to_string(&cluster.file.path).unwrap().replace("\"data\"\n", "\"other\"\n")).unwrap();
    let is_refused = || {
        let mut command = Command::new(binary());
        command.args(["metadata", "status", "--config"]).arg(&stranger);
        let said = outcome(command, "").unwrap_err();
        assert!(!said.contains("revision") && !said.contains("has no copy"), "{said}");
        if said.contains("it lacks this node's key") { Ok(()) } else { Err(said) }
    };
    // While it starts, and once it serves.
    cluster.spawn("replica-1");
    until("a refusal", is_refused);
    cluster.kill(&["replica-1"]);
    cluster.start(&ALL);
    until("a refusal", is_refused);
    assert_eq!(cluster.voters(), ALL);

    // Neither a file nor a key says that there are rights: only its copy does.
    cluster.kill(&ALL);
    cluster.edit(|file| file.replace("access = \"rights\"\n", ""));
    fs::remove_file(data.path().join("data/node.key")).unwrap();
    cluster.spawn("leaf");
    until("a refusal", is_refused);
    assert!(data.path().join("data/node.key").exists());
}

#[test]
fn a_running_cluster_moves_over_and_changes_its_voters() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(&PLAN, data.path());
    let with_standby = fs::read_to_string(&cluster.file.path).unwrap();
    cluster
        .edit(|file| file.lines().filter(|line| !line.starts_with("standbys")).flat_map(|line| [line, "\n"]).collect());
    cluster.start(&["leaf", "replica-1", "replica-2", "replica-3"]);
    cluster.append("single");
    assert_eq!(cluster.voters(), ["leaf"]);
    let said = outcome(cluster.command(&["metadata", "apply"]), "").unwrap_err();
    assert!(said.contains("names no voters"), "{said}");

    cluster.edit(|file| file + "[metadata]\nvoters = [\"leaf\", \"replica-1\", \"replica-2\"]\n");
    outcome(cluster.command(&["metadata", "apply"]), "").unwrap();
    assert_eq!(cluster.voters(), ["leaf", "replica-1", "replica-2"]);
    cluster.append("three");
    assert!(!cluster.said("leaf").contains("cannot watch the metadata"), "{}", cluster.said("leaf"));

    cluster.edit(|_| with_standby);
    cluster.start(&["leaf-standby-1"]);
    cluster.hears("leaf-standby-1", "flexlog metadata apply");
    outcome(cluster.command(&["metadata", "apply"]), "").unwrap();
    // The replicas still have the first file, which names the root alone.
    cluster.kill(&["leaf", "replica-1"]);
    cluster.append("five");
    cluster.assert_has(&["single", "three", "five"]);
}

#[test]
fn a_replaced_replica_takes_its_vote_along_and_one_copy_is_enough_to_recover() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(&PLAN, data.path());
    cluster.start(&ALL);
    cluster.append("before");
    cluster.kill(&["replica-1"]);
    cluster.edit(|file| file.replace("[[shard.replica]]\nid = 1\n", "[[shard.replica]]\nid = 4\n"));
    outcome(cluster.command(&["replica", "replace", "1", "4"]), "").unwrap();
    cluster.start(&["replica-4"]);
    let all = ["leaf", "leaf-standby-1", "replica-4", "replica-2", "replica-3"];
    assert_eq!(cluster.voters(), all);
    // Nothing changes in the metadata any more once the view is whole.
    until("a healthy cluster", || outcome(cluster.file.at("replica-3", &["status", "--check", "--interval", "0"]), ""));

    cluster.kill(&all);
    let (mut export, exported) = (Command::new(binary()), data.path().join("exported"));
    export.args(["metadata", "export", "--to"]).arg(&exported).args(all.map(|name| cluster.metadata_of(name)));
    outcome(export, "").unwrap();
    all.iter().for_each(|name| fs::remove_dir_all(cluster.metadata_of(name)).unwrap());
    fs::rename(exported, cluster.metadata_of("leaf")).unwrap();
    cluster.start(&all);
    cluster.append("after");
    cluster.assert_has(&["before", "after"]);
    assert_eq!(cluster.voters(), all);
}

#[test]
fn a_root_without_a_copy_begins_no_second_cluster() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(&PLAN, data.path());
    cluster.start(&ALL);
    cluster.append("before");
    cluster.kill(&ALL);
    let lost = ["leaf", "replica-1", "replica-2"];
    lost.iter().for_each(|name| fs::remove_dir_all(cluster.metadata_of(name)).unwrap());
    lost.iter().for_each(|name| cluster.spawn(name));
    cluster.hears("leaf", "waiting for a voter that has the metadata");
    assert!(!cluster.metadata_of("leaf").exists());
}

#[test]
fn empty_processes_wait_for_the_voters_that_have_data() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(&PLAN, data.path());
    cluster.start(&ALL);
    cluster.kill(&ALL);
    for name in &ALL[..4] {
        fs::remove_dir_all(data.path().join("data").join(name)).unwrap();
        cluster.spawn(name);
    }
    cluster.hears("leaf", &format!("replica-3 at {} does not answer", cluster.file.address("replica-3")));
    assert!(!cluster.metadata_of("leaf").exists());
}

#[test]
fn an_empty_root_without_voters_founds_no_cluster_beside_a_replica() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(&Plan { with_standby: &[], replicas: 1, ..PLAN }, data.path());
    cluster.start(&["leaf", "replica-1"]);
    cluster.kill(&["leaf", "replica-1"]);
    fs::remove_dir_all(cluster.metadata_of("leaf")).unwrap();
    let said = outcome(cluster.command(&["run", "leaf", "--http", "none"]), "").unwrap_err();
    assert!(said.contains("replica-1 has records of cluster") && !said.contains("ready"), "{said}");
    assert!(!cluster.metadata_of("leaf").exists());

    // As on another machine, the root cannot see the folder of the replica that waits for it.
    cluster.spawn("replica-1");
    cluster.hears("replica-1", "waiting");
    cluster.edit(|file| file.replace("\"data\"\n", "'empty'\n"));
    // A replica that answers too late stops the root afterwards, with another message.
    until("a refusal", || {
        let said = outcome(cluster.command(&["run", "leaf", "--http", "none"]), "").unwrap_err();
        if said.contains("belongs to cluster") { Ok(()) } else { Err(said) }
    });
    assert!(!data.path().join("empty/leaf/metadata").exists());
}

#[test]
fn a_voter_with_an_earlier_copy_exits_and_its_advice_works() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(&PLAN, data.path());
    let name = "leaf-standby-1";
    let journal = cluster.metadata_of(name).join("journal");
    cluster.start(&ALL);
    let earlier = fs::read(&journal).unwrap();
    ["a", "b", "c"].iter().for_each(|color| cluster.append(color));
    cluster.kill(&[name]);
    fs::write(&journal, earlier).unwrap();
    cluster.spawn(name);
    cluster.hears(name, "is an earlier copy");
    assert_eq!(cluster.running.remove(name).unwrap().wait().0.code(), Some(1));
    fs::remove_file(journal).unwrap();
    cluster.start(&[name]);
    assert_eq!(cluster.voters(), ALL);
}

#[test]
fn a_stale_or_foreign_file_changes_nothing() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let Some(other_data) = folder(On::Tmpfs) else { return };
    let mut other = Cluster::new(&Plan { with_standby: &[], replicas: 1, ..PLAN }, other_data.path());
    other.start(&["leaf", "replica-1"]);
    let mut cluster = Cluster::new(&PLAN, data.path());
    cluster.edit(|file| format!("revision = 2\n{file}"));
    cluster.start(&ALL);
    let current = fs::read_to_string(&cluster.file.path).unwrap();
    let apply = |flags: &[&str]| {
        let mut command = Command::new(binary());
        command.args(["cluster", "apply", "--timeout", "10s"]).arg(&cluster.file.path).args(flags);
        command
    };

    let replaced = current.replace("[[shard.replica]]\nid = 1\n", "[[shard.replica]]\nid = 4\n");
    cluster.edit(|file| file.split_once("[[shard.replica]]\nid = 3").unwrap().0.to_owned());
    let said = outcome(apply(&[]), "").unwrap_err();
    assert!(said.contains("removes replica 3") && said.contains("--yes"), "{said}");

    let foreign_address = replaced.replace(cluster.file.address("replica-1"), other.file.address("replica-1"));
    for (file, why) in [
        (replaced.replace("revision = 2", "revision = 1"), "is stale: it has revision 1"),
        (replaced.replace("revision = 2", ""), "is stale: it has no revision"),
        (replaced.replace("\"test\"", "'prod'"), "is of another cluster: it describes 'prod'"),
        (foreign_address, "of another cluster"),
    ] {
        cluster.edit(|_| file);
        let replace = cluster.command(&["replica", "replace", "1", "4"]);
        for command in [apply(&["--yes"]), cluster.command(&["metadata", "apply"]), replace] {
            let said = outcome(command, "").unwrap_err();
            assert!(said.contains(why), "{said}");
        }
    }
    cluster.edit(|_| current.replace("\"data\"\n", &format!("'{}/data'\n", other_data.path().display())));
    let said = outcome(apply(&[]), "").unwrap_err();
    assert!(said.contains("is of another cluster: its replicas in"), "{said}");

    cluster.edit(|_| current.replace("revision = 2", "revision = 3"));
    assert!(outcome(apply(&[]), "").unwrap().starts_with("the cluster is as"));
    cluster.edit(|_| current);
    assert!(outcome(apply(&[]), "").unwrap_err().contains("current file has revision 3"));

    let without_shard = |file: String| file.replace("[[shard]]\nid = 1", "[[shard]]\nid = 2");
    cluster.edit(|file| file.replace("revision = 2", "revision = 3"));
    let fewer =
        fs::read_to_string(&cluster.file.path).unwrap() + "[metadata]\nvoters = ['leaf', 'replica-1', 'replica-2']\n";
    cluster.edit(without_shard);
    let said = outcome(apply(&["--yes"]), "").unwrap_err();
    assert!(said.contains("is stale: it lacks shard 1"), "{said}");

    cluster.edit(|_| fewer);
    for command in [apply(&[]), cluster.command(&["metadata", "apply"])] {
        let said = outcome(command, "").unwrap_err();
        assert!(said.contains("removes replica-3 from the voters") && said.contains("--yes"), "{said}");
    }
    assert_eq!(cluster.voters(), ALL);
    outcome(cluster.command(&["metadata", "apply", "--yes"]), "").unwrap();
    assert_eq!(cluster.voters(), ["leaf", "replica-1", "replica-2"]);
}

#[test]
fn a_second_replica_without_the_store_does_not_take_over_the_address() {
    let _turn = turn();
    let Some(data) = folder(On::Tmpfs) else { return };
    let mut cluster = Cluster::new(&Plan { with_standby: &[], replicas: 1, ..PLAN }, data.path());
    cluster.start(&["leaf", "replica-1"]);
    let elsewhere = flexlog_testkit::free_addresses(1).concat();
    cluster.edit(|file| file.replace("\"data\"\n", "'empty'\n").replace(cluster.file.address("replica-1"), &elsewhere));
    let said = outcome(cluster.command(&["run", "replica-1", "--http", "none"]), "").unwrap_err();
    assert!(said.contains("replica 1"), "{said}");
    assert!(!fs::read_to_string(cluster.metadata_of("leaf").join("journal")).unwrap().contains(&elsewhere));
}

//! A running cluster of the previous release is upgraded node by node, while clients of both versions use it.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use flexlog_testkit::nodes::{Nodes, Plan, Workload, name};
use flexlog_testkit::process::Guard;
use flexlog_testkit::{binary, exclusive_turn, http, json_lines, outcome, release, text, turn};

use super::stream::{Stream, client_command};

struct Upgrade<'a> {
    nodes: &'a Nodes,
    /// The released program and this build's.
    programs: [&'a Path; 2],
    /// The program of each node.
    running: [&'a Path; 3],
    workload: Workload,
    /// Clients of both versions that outlive all restarts.
    streams: [Stream; 2],
    /// The colors that were created on the way. Each has its name as its record and as a label.
    colors: Vec<String>,
}

impl<'a> Upgrade<'a> {
    fn start(nodes: &'a Nodes, old: &'a Path, new: &'a Path) -> Self {
        let streams = [(old, "old-stream"), (new, "new-stream")].map(|(program, color)| {
            nodes.run(&["color", "create", color]);
            Stream::start(program, &nodes.addresses(), color)
        });
        let workload = Workload::mixed(nodes, Some(old));
        Self { nodes, programs: [old, new], running: [old; 3], workload, streams, colors: Vec::new() }
    }

    #[track_caller]
    fn run(&self, program: &Path, words: &[&str], input: &str) -> String {
        let result = outcome(client_command(program, &self.nodes.addresses(), words), input);
        result.unwrap_or_else(|output| panic!("{} {words:?}: {output}", program.display()))
    }

    /// The leader of the metadata: only it exports the metrics of placement.
    fn leader(&self) -> usize {
        let leads = |node: &usize| {
            let response = http::request(&self.nodes.http(*node), "GET /metrics", "", b"");
            response.is_ok_and(|response| text(&response.body).contains("flexlog_placement_node_up"))
        };
        self.nodes.wait_until("one node leads the metadata", || {
            let leaders: Vec<usize> = self.nodes.running().into_iter().filter(leads).collect();
            if let [leader] = leaders[..] { Ok(leader) } else { Err(format!("the leaders are {leaders:?}")) }
        })
    }

    fn assert_flows(&mut self) {
        self.workload.grow(1);
        for stream in &mut self.streams {
            stream.assert_flows();
        }
    }

    /// While the node is down, the other two need each other for every append and every change of the metadata.
    fn restart(&mut self, node: usize, program: &'a Path) {
        eprintln!("restarting {} with {}", name(node), program.display());
        self.nodes.stop(&[node]);
        self.change_metadata();
        self.assert_flows();
        self.running[node] = program;
        self.nodes.set_program(node, program);
        self.nodes.restart(node);
        self.nodes.wait_until_ready(node);
        self.nodes.wait_until_settled();
    }

    fn change_metadata(&mut self) {
        for program in self.programs {
            let color = format!("step-{}", self.colors.len());
            self.run(program, &["color", "create", &color], "");
            self.run(program, &["color", "labels", &color, "--set", &format!("name={color}")], "");
            self.run(program, &["append", &color], &color);
            self.run(program, &["color", "create", "deleted"], "");
            self.run(program, &["color", "delete", "deleted", "--yes"], "");
            self.colors.push(color);
        }
    }

    /// Changes the metadata under its present leader, and then under one of the other version.
    fn change_metadata_under_both_versions(&mut self) {
        let first = self.leader();
        let version = self.running[first];
        self.change_metadata();
        self.restart(first, version);
        // A node that stops chooses its successor, which may be of its own version.
        let successor = self.leader();
        if self.running[successor] == version {
            let other = self.running.iter().position(|program| *program != version).unwrap();
            self.elect(other, successor);
        }
        self.change_metadata();
        self.assert_flows();
    }

    /// Makes the third node miss a change, so that only `winner` can win the election after the leader's crash.
    fn elect(&mut self, winner: usize, leader: usize) {
        eprintln!("electing {}", name(winner));
        let third = self.nodes.all().find(|node| ![winner, leader].contains(node)).unwrap();
        self.nodes.stop(&[third]);
        self.change_metadata();
        self.nodes.kill(leader);
        self.nodes.restart(third);
        assert_eq!(self.leader(), winner);
        self.nodes.restart(leader);
        self.nodes.wait_until_settled();
    }

    fn finish(mut self) {
        self.assert_flows();
        for program in self.programs {
            let listed = json_lines(&self.run(program, &["colors", "--json"], ""));
            let find = |color: &str| listed.iter().find(|entry| entry["name"] == color);
            assert_eq!(find("deleted"), None);
            for color in &self.colors {
                assert_eq!(find(color).and_then(|entry| entry["labels"]["name"].as_str()), Some(color.as_str()));
                assert_eq!(self.run(program, &["read", color], ""), format!("{color}\n"));
            }
            for (color, stream) in ["old-stream", "new-stream"].iter().zip(&self.streams) {
                assert_eq!(self.run(program, &["read", color], ""), stream.written);
            }
        }
        eprintln!("{:?}", self.workload.finish());
        self.nodes.stop_and_compare_stores();
    }
}

#[test]
fn a_cluster_is_upgraded_node_by_node_and_one_node_goes_back() {
    let _turn = exclusive_turn();
    let Some(old) = release::previous() else { return };
    let new = PathBuf::from(binary());
    let nodes = Plan::new(3).program(&old).start(&["--shards", "2"]);
    let mut upgrade = Upgrade::start(&nodes, &old, &new);
    // The rollback comes after all nodes have been upgraded, so they may have begun to use what only they know.
    for (node, program) in [(0, &new), (1, &new), (2, &new), (0, &old), (0, &new)] {
        upgrade.restart(node, program);
        if upgrade.running.contains(&old.as_path()) {
            upgrade.change_metadata_under_both_versions();
        } else {
            upgrade.change_metadata();
            upgrade.assert_flows();
        }
    }
    upgrade.finish();
}

#[test]
fn clients_of_the_previous_release_follow_replicas_that_move() {
    let _turn = turn();
    let Some(old) = release::previous() else { return };
    // With one replica a shard, a client that misses a move has no other member to learn it from.
    let nodes = Plan::new(3).start(&["--replicas", "1", "--shards", "3"]);
    let mut streams = ["1", "2", "3"].map(|shard| {
        nodes.run(&["color", "create", shard, "--owner", &format!("shard-{shard}")]);
        Stream::start(&old, &nodes.address(1), shard)
    });
    streams.iter_mut().for_each(Stream::assert_flows);
    // The metadata needs a third voter.
    nodes.add(0);
    let mut removal = Guard::spawn(nodes.command(&["node", "remove", &name(1), "--yes"]).stdout(Stdio::null()));
    let removed = nodes.wait_until("the node is removed", || {
        streams.iter_mut().for_each(Stream::write);
        removal.try_wait().unwrap()
    });
    assert!(removed.success());
    // The clients' only seed still answers, but has no replica.
    streams.iter_mut().for_each(Stream::assert_flows);
}

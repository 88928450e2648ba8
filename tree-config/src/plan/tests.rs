//! Plans for changes of a small cluster.

use std::path::Path;

use flexlog_protocol::{ClusterId, Color, StoreId};

use super::*;
use crate::name::ColorName;

/// A root over `left` with shards 1 and 2, and `right` with shard 3. Each shard has the replica of its number.
const FILE: &str = "\
[[sequencer]]\nname = \"root\"\naddress = \"h:1\"\n\
[[sequencer]]\nname = \"left\"\nparent = \"root\"\naddress = \"h:2\"\n\
[[shard]]\nid = 1\nleaf = \"left\"\n[[shard.replica]]\nid = 1\naddress = \"h:11\"\n\
[[shard]]\nid = 2\nleaf = \"left\"\n[[shard.replica]]\nid = 2\naddress = \"h:12\"\n\
[[sequencer]]\nname = \"right\"\nparent = \"root\"\naddress = \"h:3\"\n\
[[shard]]\nid = 3\nleaf = \"right\"\n[[shard.replica]]\nid = 3\naddress = \"h:13\"\n";

fn topology(text: &str) -> Topology {
    Topology::parse(Path::new("c.toml"), text).unwrap()
}

fn present() -> Present {
    let layout = topology(FILE).layout();
    let mut tree = Tree { positions: layout.positions, shards: layout.shards, replicas: layout.replicas };
    tree.replicas.iter_mut().for_each(|record| record.store = StoreState::Opened { store: StoreId::default(), n: 1 });
    let cluster = ClusterRecord { next_replica: ReplicaId(5), ..ClusterRecord::new(ClusterId::default()) };
    Present { cluster, tree, standbys: BTreeMap::new(), removed_shards: vec![ShardId(4)], displaced: Vec::new() }
}

fn steps(present: &Present, text: &str) -> Vec<String> {
    plan(present, &topology(text)).unwrap().iter().map(Step::to_string).collect()
}

fn color(owner: u32, shards: &[u32]) -> ColorRecord {
    let color = Color::new(Position(owner), shards.len() > 1, 1).unwrap();
    ColorRecord::new(color, ColorName::new("a").unwrap(), shards.iter().copied().map(ShardId).collect())
}

#[test]
fn all_is_added_before_anything_is_removed_and_what_is_half_done_stays_in_the_plan() {
    assert_eq!(steps(&present(), FILE), [""; 0]);
    let text = FILE.replace("right", "new").replace("id = 3", "id = 5").replace("id = 1\naddress", "id = 6\naddress");
    let all = [
        "+ shard 5",
        "+ sequencer new",
        "+ replica 6 of shard 1",
        "- replica 1 of shard 1",
        "- shard 3, whose colors move to other shards",
        "- sequencer right",
    ];
    assert_eq!(steps(&present(), &text), all);

    let mut present = present();
    present.tree.shards[2] = present.tree.shards[2].clone().with_stage(Stage::Leaving);
    present.tree.positions[2] = present.tree.positions[2].clone().with_stage(Stage::Joining);
    present.tree.replicas[0].store = StoreState::Fresh;
    assert_eq!(steps(&present, FILE), ["+ shard 3", "+ sequencer right", "+ replica 1 of shard 1"]);
}

#[test]
fn what_cannot_be_done_is_refused_with_its_line() {
    let refused = |present: &Present, text: &str| plan(present, &topology(text)).unwrap_err().join("\n");
    let cases = [
        (FILE.replace("\"root\"", "\"top\""), "c.toml:1: the root is 'root' permanently"),
        (FILE.replace("h:1\"", "i:1\""), "add voters first"),
        (
            FILE.replace("\"right\"\nparent = \"root\"", "\"right\"\nparent = \"left\""),
            "'right' is below 'root' permanently",
        ),
        (FILE.replace("2\nleaf = \"left\"", "2\nleaf = \"right\""), "shard 2 is led by 'left' permanently"),
        (FILE.replace("id = 3\nleaf", "id = 4\nleaf"), "shard 4 was removed"),
        (
            FILE.replace("id = 1\naddress", "id = 4\naddress"),
            "the id 4 is or was another replica's: choose one from 5 on",
        ),
    ];
    for (text, why) in cases {
        let said = refused(&present(), &text);
        assert!(said.contains(why), "{said}");
    }
    let mut joining = present();
    joining.tree.shards[0] = joining.tree.shards[0].clone().with_stage(Stage::Joining);
    let said = refused(&joining, &FILE.replace("id = 1\naddress", "id = 6\naddress"));
    assert!(said.contains("shard 1 is being added with other replicas"), "{said}");

    let without_right = FILE.split("[[sequencer]]\nname = \"right\"").next().unwrap();
    let mut present = Present { displaced: vec![color(0, &[1, 2, 3])], ..present() };
    present.cluster.set_voters(&[Voter { name: "right".into(), address: "h:3".into() }]);
    let said = refused(&present, without_right);
    assert!(said.contains("'right' has a copy of the metadata") && said.contains("move a --width 2"), "{said}");
}

#[test]
fn a_displaced_color_keeps_as_much_of_its_place_as_it_can() {
    let relocated = |leaving: &[usize], color: ColorRecord| {
        let mut tree = present().tree;
        leaving.iter().for_each(|id| tree.shards[id - 1] = tree.shards[id - 1].clone().with_stage(Stage::Leaving));
        relocate(&tree, &color).map(|place| (place.owner.0, Vec::from_iter(place.shards.iter().map(|shard| shard.0))))
    };
    assert_eq!(relocated(&[1], color(1, &[1])), Some((1, vec![2])));
    assert_eq!(relocated(&[1, 2], color(1, &[1])), Some((2, vec![3])), "its new leaf owns it");
    assert_eq!(relocated(&[1, 2], color(0, &[1])), Some((0, vec![3])));
    assert_eq!(relocated(&[1], color(1, &[1, 2])), Some((0, vec![2, 3])));
    assert_eq!(relocated(&[1, 2], color(0, &[1, 3])), None);
}

#[test]
fn removals_and_renamed_standbys_are_described() {
    let text = FILE.replace("right", "new").replace("id = 3", "id = 5").replace("id = 1\naddress", "id = 6\naddress");
    let found = removals(&plan(&present(), &topology(&text)).unwrap(), &BTreeMap::new());
    assert_eq!(found, ["removes shard 3", "removes sequencer 'right'"], "replica 1 is only replaced");
    let steps = [Step::AddReplica(ReplicaId(6), ShardId(2)), Step::RemoveReplica(ReplicaId(1), ShardId(1))];
    assert_eq!(removals(&steps, &BTreeMap::new()), ["removes replica 1"]);

    let list = |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned));
    let current = BTreeMap::from([("root".to_owned(), list("a:1 b:1"))]);
    let change = |wanted| removals(&[Step::Standbys("root".to_owned(), list(wanted))], &current).join("; ");
    assert_eq!(change("a:1 b:1 c:1"), "");
    assert_eq!(change("c:1 b:1"), "");
    assert_eq!(change("a:1"), "removes root-standby-2 at b:1");
    let found = change("b:1");
    assert!(found.starts_with("removes root-standby-1 at a:1; renames root-standby-2 at b:1 to root-standby-1"));
}

#[test]
fn only_a_change_to_fewer_voters_needs_a_confirmation() {
    let voters =
        |names: &str| Vec::from_iter(names.chars().map(|name| Voter { name: name.into(), ..Voter::default() }));
    let change = |current, wanted| voter_removals(&voters(current), &voters(wanted));
    assert_eq!(change("abcde", "abe"), ["removes c from the voters", "removes d from the voters"]);
    for wanted in ["", "abd", "abcde"] {
        assert_eq!(change("abc", wanted), [""; 0]);
    }
}

#[test]
fn only_the_removal_of_data_or_of_a_vote_needs_a_confirmation() {
    let with_standbys = |list: &str| topology(&FILE.replace("\"h:1\"", &format!("\"h:1\"\nstandbys = [{list}]")));
    let current = with_standbys("'a:1', 'b:1'");
    let processes = [Step::Standbys("left".to_owned(), Vec::new()), Step::RemoveSequencer("right".to_owned())];
    assert!(!removes_data_or_vote(&processes, current.voters(), &current));
    for step in [Step::RemoveShard(ShardId(3)), Step::RemoveReplica(ReplicaId(1), ShardId(1))] {
        assert!(removes_data_or_vote(&[step], current.voters(), &current));
    }
    for list in ["", "'a:1'", "'b:1', 'a:1'"] {
        assert!(removes_data_or_vote(&[], current.voters(), &with_standbys(list)), "{list}");
    }
}

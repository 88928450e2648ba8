//! The steps that strike the nodes: crashes, absences, upgrades and full disks.

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread;

use flexlog_testkit::nodes::name;
use flexlog_testkit::{Seeded, binary};

use crate::kafka::client::{
    DeleteTopicsRequest, LATEST, NO_PRODUCER, batch, commit_request, delete_records_request, encode, init_request,
    produce_request, s,
};
use crate::serve::chaos::product::cluster::{NODES, VOLUME_MIB};
use crate::serve::chaos::product::features::{Feature, Step};
use crate::serve::chaos::product::readers::{Read, Reader};
use crate::serve::chaos::product::records::{Item, TAGS};
use crate::serve::chaos::product::writers::{Failure, TRANSACTIONAL_ID, Writer};
use crate::serve::chaos::product::{NAMES, Round, one_in, pause, pause_between, pick};

/// The features that are used during a fault.
const DISTURBED: [Feature; 14] = [
    Feature::Condition,
    Feature::Retry,
    Feature::Atomic,
    Feature::Transaction,
    Feature::Trim,
    Feature::TagTrim,
    Feature::Compaction,
    Feature::Segment,
    Feature::Cursor,
    Feature::Move,
    Feature::Deletion,
    Feature::Files,
    Feature::Backup,
    Feature::Restore,
];
/// The settings that delete records.
const SETTINGS: [Feature; 3] = [Feature::Compaction, Feature::SizeBound, Feature::AgeBound];
/// The space that is filled. Half of it must return, since a file may stay while much of it is live.
const FILLED_BYTES: u64 = 28 << 20;
/// Several times the appends that fit into that space and an area.
const MAX_FILLING_APPENDS: usize = 1000;
/// A node notices a freeze of this length.
const LONG_FREEZE_MILLIS: u64 = 2000;

impl Round<'_> {
    pub(super) fn crash(&self, step: &Step, random: &mut Seeded) {
        let (cluster, nodes) = (&self.cluster, &self.cluster.nodes);
        let victims = if one_in(random, 2) { nodes.running() } else { vec![random.below(NODES) as usize] };
        let timing = &mut Seeded::new(random.draw());
        let crash = || {
            let most_millis = pick(timing, &[100, 1500]);
            pause(timing, most_millis);
            // The restart then ends the node's probation, which could outlast the test's patience.
            if let [node] = victims[..]
                && one_in(timing, 2)
            {
                self.freeze_with_late_requests(node, timing);
                pause(timing, 1000);
            }
            for &node in &victims {
                nodes.kill(node);
                cluster.note(format!("killed {}", name(node)));
            }
            for &node in &victims {
                pause(timing, 700);
                nodes.restart(node);
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| cluster.guard(crash));
            self.interleave(step, &DISTURBED, random);
        });
        cluster.settle();
        self.set_on_all(Feature::Crash);
    }

    /// Freezes a node with Kafka's requests unread, whose clients never close their connections. Each would destroy
    /// something that the model has.
    fn freeze_with_late_requests(&self, node: usize, timing: &mut Seeded) {
        let (cluster, nodes) = (&self.cluster, &self.cluster.nodes);
        let topic = pick(timing, &NAMES);
        let mut requests = vec![
            encode(4, &init_request(TRANSACTIONAL_ID, 1000)),
            encode(8, &commit_request(TRANSACTIONAL_ID, topic, 0, "")),
            encode(9, &produce_request(topic, batch(NO_PRODUCER, ["late"]))),
            encode(2, &delete_records_request(topic, LATEST)),
            encode(5, &DeleteTopicsRequest::default().with_topic_names(vec![s(topic)])),
        ];
        // The previous release executes them, and a brief freeze is no reason to give a request up.
        let is_long = (cluster.previous.is_none() || self.colors()[0].has(Feature::Upgrade)) && !one_in(timing, 4);
        if !is_long {
            requests.clear();
        }
        let mut connections = Vec::from_iter(requests.iter().filter_map(|_| cluster.broker(node)));
        nodes.freeze(node);
        cluster.note(format!("froze {} with {} late requests", name(node), connections.len()));
        for (connection, request) in connections.iter_mut().zip(&requests) {
            connection.write_frame(request).unwrap();
        }
        pause_between(timing, if is_long { LONG_FREEZE_MILLIS } else { 0 }, 5000);
        nodes.thaw(node);
        cluster.note(format!("thawed {}", name(node)));
        for mut connection in connections {
            // It is refused, or its connection is closed.
            let _ = connection.read_frame();
        }
    }

    pub(super) fn absence(&self, step: &Step, random: &mut Seeded) {
        let (cluster, nodes) = (&self.cluster, &self.cluster.nodes);
        let (node, is_wiped) = (random.below(NODES) as usize, one_in(random, 2));
        cluster.settle();
        nodes.kill(node);
        cluster.note(format!("killed {}; wiped: {is_wiped}", name(node)));
        if is_wiped {
            // The folder itself is a mount point.
            for entry in fs::read_dir(nodes.dir(node)).unwrap() {
                let path = entry.unwrap().path();
                fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
            }
        }
        for _ in 0..2 {
            self.interleave(step, &DISTURBED, random);
        }
        nodes.restart(node);
        cluster.settle();
        self.set_on_all(Feature::Absence);
    }

    fn switch_program(&self, node: usize, program: &Path) {
        let nodes = &self.cluster.nodes;
        self.cluster.note(format!("{} changes to {}", name(node), program.display()));
        nodes.stop(&[node]);
        nodes.set_program(node, program);
        nodes.restart(node);
        nodes.wait_until_ready(node);
    }

    pub(super) fn upgrade(&self, random: &mut Seeded) {
        for node in self.cluster.nodes.all() {
            self.switch_program(node, Path::new(binary()));
            self.interleave(&Step { feature: Feature::Upgrade, color: node, seed: 0 }, &DISTURBED, random);
        }
        self.is_upgraded.store(true, Ordering::Relaxed);
        self.set_on_all(Feature::Upgrade);
    }

    /// Until then a node must be able to go back, whatever has been used since the upgrade.
    pub(super) fn finalize(&self) {
        for program in [self.cluster.previous.as_deref().unwrap(), Path::new(binary())] {
            self.switch_program(0, program);
            self.cluster.settle();
            for color in self.colors() {
                self.check(&color, &Read::all(Reader::Feed));
            }
        }
        self.cluster.run("cluster finalize --yes");
        self.set_on_all(Feature::Finalize);
    }

    /// Fills all disks with a color's records, and deletes those in any way. Their space must return.
    pub(super) fn fill_disks(&self, index: usize, random: &mut Seeded) {
        let (cluster, color) = (&self.cluster, &self.colors()[index]);
        let remedy = pick(random, &[SETTINGS, [Feature::Trim, Feature::TagTrim, Feature::Deletion]].concat());
        // Compaction ends at an open transaction.
        if remedy == Feature::Compaction {
            self.end_transaction(random);
        }
        for setting in SETTINGS.into_iter().filter(|setting| color.has(*setting)) {
            self.configure(color, setting, false, "none");
        }
        cluster.settle();

        // A full archive leaves the files on the disks.
        self.is_filling.store(true, Ordering::Relaxed);
        let used: Vec<u64> = cluster.volumes.iter().map(|volume| volume.leave(FILLED_BYTES)).collect();
        if let Some(archive) = &cluster.archive {
            archive.leave(0);
        }
        let is_refused = |_| {
            let append = || match self.try_append(color, &Writer::Native(None), &Item::large(0, &TAGS[..1])) {
                Err(Failure::Full) => Ok(true),
                // An append that some replica has taken waits for the others.
                Err(Failure::Unknown(why)) if why.contains("storage is full") => Ok(true),
                outcome => outcome.map(|_| false),
            };
            cluster.retry("an append is stored, or refused for lack of space", append)
        };
        assert!((0..MAX_FILLING_APPENDS).any(is_refused), "the disks do not fill");
        for volume in &cluster.volumes {
            volume.leave(0);
        }
        self.set_on_all(Feature::FullDisk);

        cluster.note(format!("-- the disks are full; the remedy is {remedy:?}"));
        match remedy {
            Feature::Trim => self.trim(color, None, 100, random),
            Feature::TagTrim => self.trim(color, Some(TAGS[0]), 100, random),
            Feature::Deletion => self.recreate(index, random),
            setting => self.configure(color, setting, true, "1s"),
        }
        for (node, volume) in cluster.volumes.iter().enumerate() {
            cluster.retry(&format!("{remedy:?} frees the full disk of {}", name(node)), || {
                let kept = volume.used().saturating_sub(used[node]);
                if kept <= FILLED_BYTES / 2 { Ok(()) } else { Err(format!("{} MiB stay in use", kept >> 20)) }
            });
        }
        let color = &self.colors()[index];
        self.append(color, || Item::large(0, &[]));
        self.check(color, &Read::all(Reader::Feed));

        for volume in cluster.volumes.iter().chain(&cluster.archive) {
            volume.leave(VOLUME_MIB << 20);
        }
        self.is_filling.store(false, Ordering::Relaxed);
    }
}

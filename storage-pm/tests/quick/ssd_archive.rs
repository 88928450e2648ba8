//! SSD files in a simulated archive: power cuts at every step, an archive that is unreachable, corrupts or loses
//! objects, and a store on top of it.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::ssd_common::*;
use flexlog_protocol::media::{LogStore, Query, ReadError};
use flexlog_protocol::{
    Append, Assign, Body, ClusterId, Color, Entry, Epoch, Lsn, ReplicaId, SeqNum, SessionId, ShardId, Tag, Time, Token,
};
use flexlog_storage_pm::device::{SimDevice, SimMedia};
use flexlog_storage_pm::ssd::{Archive, Archiving, Folder, Refusal, SimFolder, SsdError, Tier};
use flexlog_storage_pm::{Closed, OpenError, Options, Owner, ReplicaStore};
use uuid::Uuid;

const FIRST: &str = "0000000001.ssd";

/// A bug of the archiver, planted in its folder or its archive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// A file is marked as archived without having been read back.
    ArchivedUnread,
    /// The manifest needs a stub that was never made durable.
    ManifestBeforeStub,
    /// A file is removed before the manifest says that it is archived.
    RemovedBeforeManifest,
    /// The manifest replaces a compacted file by one that was never made durable.
    ManifestBeforeCompacted,
}

#[derive(Clone, Default, Debug)]
struct State {
    objects: BTreeMap<String, Vec<u8>>,
    is_unreachable: bool,
    /// The number of upcoming puts that succeed but corrupt a byte.
    corrupt_puts: u32,
    /// For [`Bug::ArchivedUnread`]: the objects as they were uploaded. Reads return these, which hides a corrupt byte.
    sent: Option<BTreeMap<String, Vec<u8>>>,
    calls: u32,
}

type Hook = Arc<dyn Fn() + Send + Sync>;

#[derive(Clone, Default)]
struct SimArchive {
    state: Arc<Mutex<State>>,
    /// Called after each change.
    hook: Arc<Mutex<Option<Hook>>>,
}

impl std::fmt::Debug for SimArchive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimArchive")
    }
}

impl SimArchive {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn names(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }

    /// A copy with the same objects and no injected faults.
    fn copy(&self) -> Self {
        let copy = Self::default();
        copy.state().objects = self.state().objects.clone();
        copy
    }

    fn on_change(&self, hook: Option<Hook>) {
        *self.hook.lock().unwrap() = hook;
    }

    fn call(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.state();
        state.calls += 1;
        if state.is_unreachable { Err(io::Error::other("no answer")) } else { Ok(state) }
    }

    fn change(&self, change: impl FnOnce(&mut State)) -> io::Result<()> {
        change(&mut *self.call()?);
        let hook = self.hook.lock().unwrap().clone();
        hook.inspect(|hook| hook());
        Ok(())
    }

    fn with_limit(&self, limit: u64) -> Archiving {
        Archiving::new(Arc::new(self.clone()), limit)
    }
}

impl Archive for SimArchive {
    fn put(&self, name: &str, from: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        self.change(|state| {
            if let Some(sent) = &mut state.sent {
                sent.insert(name.to_owned(), bytes.clone());
            }
            bytes[110] ^= u8::from(state.corrupt_puts > 0);
            state.corrupt_puts = state.corrupt_puts.saturating_sub(1);
            state.objects.insert(name.to_owned(), bytes);
        })
    }

    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        let state = self.call()?;
        let objects = state.sent.as_ref().unwrap_or(&state.objects);
        let bytes = objects.get(name).and_then(|bytes| bytes.get(range.start as usize..range.end as usize));
        Ok(bytes.ok_or(io::ErrorKind::NotFound)?.to_vec())
    }

    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        Ok(self.call()?.objects.iter().map(|(name, bytes)| (name.clone(), bytes.len() as u64)).collect())
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.change(|state| drop(state.objects.remove(name)))
    }

    fn describe(&self, name: &str) -> String {
        format!("archive/{name}")
    }
}

fn open_archived(folder: &SimFolder, archive: &SimArchive, limit: u64) -> Result<Tier, SsdError> {
    Tier::open_with(Arc::new(folder.clone()), STORE, CACHE, Some(archive.with_limit(limit)))
}

/// A tier whose files, one for each model, are all archived.
fn archived(models: &[Model]) -> (SimFolder, SimArchive, Tier) {
    let (folder, archive) = (SimFolder::new(), SimArchive::default());
    let tier = open_archived(&folder, &archive, 0).unwrap();
    models.iter().for_each(|model| drop(add(&tier, model, 1).unwrap()));
    assert!(tier.archiver().unwrap().round());
    (folder, archive, tier)
}

fn large(color: u64, numbers: Range<u32>, len: usize) -> Model {
    numbers
        .map(|at| ((Color(color), n(at)), record(noise(color << 32 | u64::from(at), len), &[&[at as u8 % 3]])))
        .collect()
}

/// Checks that a crash image has every `needed` record, and that archiver rounds leave nothing stale.
fn check(image: &SimFolder, archive: &SimArchive, needed: &Model) -> Result<(), String> {
    let tier = open_archived(image, archive, 0).map_err(|error| error.to_string())?;
    for _ in 0..2 {
        for ((color, at), record) in needed {
            if read_one(&tier, color.0, *at).map_err(|error| error.to_string())?.as_ref() != Some(record) {
                return Err(format!("{color}/{at} is lost"));
            }
        }
        if !tier.archiver().unwrap().round() {
            return Err(tier.archive_warning().unwrap());
        }
    }
    let names = |ending| tier.files().iter().map(|file| format!("{:010}.{ending}", file.id)).collect::<Vec<_>>();
    let mut local = image.list().unwrap();
    local.retain(|name| name != "manifest" && name != "spare");
    if (&local, archive.names()) == (&names("stub"), names("ssd")) {
        return Ok(());
    }
    Err(format!("left over: {local:?}, {:?}", archive.names()))
}

fn remove_files_with_stubs(folder: &SimFolder) {
    let names = folder.list().unwrap();
    let files = names.iter().filter_map(|name| Some(format!("{}.ssd", name.strip_suffix(".stub")?)));
    files.filter(|file| folder.contents(file).is_some()).for_each(|file| folder.remove(&file).unwrap());
}

/// Adds, archives, trims and compacts, with a crash at each step of the folder and of the archive. Returns the result
/// of `check` for each image.
fn run_workload(bug: Option<Bug>) -> Vec<Result<(), String>> {
    let (folder, archive) = (SimFolder::new(), SimArchive::default());
    let needed = Arc::new(Mutex::new(Model::new()));
    let results = Arc::new(Mutex::new(Vec::new()));
    let watched = (folder.clone(), archive.clone(), needed.clone(), results.clone());
    let crash = move || {
        let (folder, archive, needed, results) = &watched;
        if bug == Some(Bug::RemovedBeforeManifest) {
            remove_files_with_stubs(folder);
        }
        let all = (0..1 << folder.atoms().min(4)).map(|choice| folder.crash_with(choice));
        for image in all.chain((0..3).map(|seed| folder.crash(seed))).chain([folder.copy()]) {
            results.lock().unwrap().push(check(&image, &archive.copy(), &needed.lock().unwrap()));
        }
    };
    folder.on_step(Box::new(crash.clone()));
    archive.on_change(Some(Arc::new(crash)));
    let tier = open_archived(&folder, &archive, 50_000).unwrap();
    match bug {
        Some(Bug::ArchivedUnread) => archive.state().sent = Some(BTreeMap::new()),
        Some(Bug::ManifestBeforeStub) => folder.ignore_syncs_of(".stub"),
        Some(Bug::RemovedBeforeManifest | Bug::ManifestBeforeCompacted) | None => {}
    }
    let mut archiver = tier.archiver().unwrap();
    for round in 0..4 {
        let model = large(1, 3 * round..3 * round + 3, 14_000);
        add(&tier, &model, round.into()).unwrap();
        needed.lock().unwrap().extend(model);
        archive.state().corrupt_puts = u32::from(round == 1);
        // The first round fails if the archive corrupts the upload.
        assert!(archiver.round() || archiver.round(), "{:?}", archiver.warning());
        if round >= 2 {
            // Trim whole files and part of one: first an archived one, then a local one.
            let point = n(if round == 2 { 4 } else { 10 });
            needed.lock().unwrap().retain(|(_, at), _| *at > point);
            tier.trim(&|_| Some(point)).unwrap();
        }
    }
    assert!(archiver.round());
    assert_eq!(archive.names(), [""; 0], "all that was archived is trimmed");

    let kept = run(2, 0, 3);
    add(&tier, &large(3, 0..6, 14_000).into_iter().chain(kept.clone()).collect(), 4).unwrap();
    needed.lock().unwrap().extend(kept);
    assert!(archiver.round());
    if bug == Some(Bug::ManifestBeforeCompacted) {
        folder.ignore_syncs_of(".ssd.tmp");
    }
    tier.trim(&|color| (color != Color(2)).then_some(n(10))).unwrap();
    assert!(archiver.round() && archiver.round());
    assert_eq!(tier.usage().records, 4, "only live records are left");
    // Remove the observers, which hold references to the folder and the archive.
    folder.on_step(Box::new(|| {}));
    archive.on_change(None);
    std::mem::take(&mut *results.lock().unwrap())
}

#[test]
fn a_power_cut_at_any_step_loses_no_record_and_leaks_no_file() {
    let results = run_workload(None);
    assert_eq!(results.iter().find(|result| result.is_err()), None);
    assert!(results.len() > 300, "{} images", results.len());
}

#[test]
fn planted_bugs_are_caught() {
    for bug in [Bug::ArchivedUnread, Bug::ManifestBeforeStub, Bug::RemovedBeforeManifest, Bug::ManifestBeforeCompacted]
    {
        assert!(run_workload(Some(bug)).iter().any(Result::is_err), "{bug:?}");
    }
}

fn archived_bytes(archive: &SimArchive) -> usize {
    archive.state().objects.values().map(Vec::len).sum()
}

#[test]
fn an_object_is_rewritten_once_most_of_it_is_trimmed() {
    let model = large(1, 0..100, 5000);
    let (folder, archive, tier) = archived(std::slice::from_ref(&model));
    let before = tier.files().remove(0);
    let mut archiver = tier.archiver().unwrap();
    tier.trim(&|_| Some(n(40))).unwrap();
    assert!(archiver.round() && archiver.round());
    assert_eq!(archive.names(), [FIRST]);

    tier.trim(&|_| Some(n(90))).unwrap();
    archive.state().is_unreachable = true;
    assert!(!archiver.round() && archiver.warning().unwrap().contains("trimmed records stay"));
    archive.state().is_unreachable = false;
    assert!(archiver.round() && archiver.round());
    assert!(archived_bytes(&archive) < 50_000);
    let tier = open_archived(&folder, &archive, 0).unwrap();
    let after = tier.files().remove(0);
    assert_eq!((after.upto, after.sources, after.archived), (before.upto, before.sources, true));
    assert!(read_all(&tier, 1).unwrap() == of_color(&model, Color(1), n(91), SeqNum::MAX));
    assert_eq!(tagged(&tier, 1, &Tag::new(vec![0]).unwrap()).unwrap(), [n(93), n(96), n(99)]);
    assert_eq!(tier.verify(&no_trims), []);
}

#[test]
fn deleted_colors_that_share_their_blocks_with_live_ones_leave_the_archive() {
    let (_, archive, tier) = archived(&[(0..1000).flat_map(|color| large(color, 0..1, 100)).collect()]);
    let before = archived_bytes(&archive);
    tier.trim(&|color| (!color.0.is_multiple_of(10)).then_some(SeqNum::MAX)).unwrap();
    let mut archiver = tier.archiver().unwrap();
    assert!(archiver.round() && archiver.round());
    assert!(archived_bytes(&archive) < before / 8 && tier.usage().records == 100);
}

/// The store keeps a color's final trim for exactly as long as the tier has a highest number for it.
#[test]
fn a_final_trim_is_needed_until_the_last_object_of_its_color_is_rewritten() {
    let sparse = [large(1, 0..1, 100), large(2, 0..9, 5000), large(3, 1..2, 100)];
    let dense = [large(1, 1..9, 5000), large(3, 0..1, 100)];
    let (_, _, tier) = archived(&[sparse.into_iter().flatten().collect(), dense.into_iter().flatten().collect()]);
    let is_stored = || [1, 2, 3].map(|color| tier.highest(Color(color)).is_some());
    tier.trim(&|color| (color != Color(1)).then_some(SeqNum::MAX)).unwrap();
    assert_eq!(is_stored(), [true; 3]);
    assert!(tier.archiver().unwrap().round());
    assert_eq!(is_stored(), [true, false, true]);
}

#[test]
fn compaction_does_not_hide_damage() {
    let file = |color| large(color, 0..1, 100).into_iter().chain(large(color + 2, 0..9, 5000)).collect();
    // Damage the head of the live record's block, and then its payload.
    for at in [90, 150] {
        let (_, archive, tier) = archived(&[file(1), file(2)]);
        archive.state().objects.get_mut(FIRST).unwrap()[at] ^= 1;
        tier.trim(&|color| (color.0 > 2).then_some(SeqNum::MAX)).unwrap();
        let mut archiver = tier.archiver().unwrap();
        assert!(archiver.round() && archiver.round());
        assert_eq!(archive.names(), [FIRST, "0000000003.ssd"]);
        assert!(matches!(read_all(&tier, 1), Err(SsdError::Damaged { .. })));
    }
}

#[test]
fn the_oldest_files_above_the_limit_move_and_read_as_before() {
    let (folder, archive) = (SimFolder::new(), SimArchive::default());
    let tier = open_archived(&folder, &archive, 100_000).unwrap();
    // The first file takes several requests.
    let mut model = large(1, 0..500, 5000);
    let newer = large(1, 500..510, 5000);
    add(&tier, &model, 1).unwrap();
    add(&tier, &newer, 2).unwrap();
    model.extend(newer);
    let mut archiver = tier.archiver().unwrap();
    assert!(archiver.round());
    assert_eq!(folder.list().unwrap(), ["0000000001.stub", "0000000002.ssd", "manifest", "spare"]);
    assert!(tier.usage().bytes < 100_000 && tier.usage().records == 510, "{:?}", tier.usage());

    archive.state().calls = 0;
    assert!(archiver.round());
    let tier = open_archived(&folder, &archive, 100_000).unwrap();
    assert_eq!(archive.state().calls, 0, "neither an idle round nor an opening contacts the archive");
    assert!(read_all(&tier, 1).unwrap() == of_color(&model, Color(1), SeqNum::MIN, SeqNum::MAX));
    archive.state().calls = 0;
    assert_eq!(tagged(&tier, 1, &Tag::new(vec![0]).unwrap()).unwrap().len(), 171);
    assert_eq!(tier.last(Color(1), None, SeqNum::MIN, n(7)).unwrap().unwrap().0, n(6));
    assert_eq!(tier.verify(&no_trims), []);
    assert_eq!(archive.state().calls, 0, "each block is downloaded once");
}

#[test]
fn an_unreachable_archive_or_missing_object_is_reported_but_is_not_damage() {
    let (folder, archive, tier) = archived(&[run(1, 0, 5)]);
    let mut archiver = tier.archiver().unwrap();
    let is_unavailable = |error| matches!(error, SsdError::Unavailable { .. });
    archive.state().is_unreachable = true;
    add(&tier, &run(2, 0, 5), 2).unwrap();
    assert!(!archiver.round() && archiver.warning().unwrap().contains("no answer"));
    assert!(is_unavailable(read_all(&tier, 1).unwrap_err()));
    assert!(is_unavailable(tier.last(Color(1), None, SeqNum::MIN, SeqNum::MAX).unwrap_err()));
    assert_eq!(read_all(&tier, 2).unwrap().len(), 5, "it stays on the disk");

    archive.state().is_unreachable = false;
    let object = archive.state().objects.remove(FIRST).unwrap();
    assert!(!archiver.round() && archiver.warning().unwrap().contains(&archive.describe(FIRST)));
    assert!(is_unavailable(read_all(&tier, 1).unwrap_err()));

    archive.state().objects.insert(FIRST.to_owned(), object);
    assert!(archiver.round() && archiver.warning().is_none());
    assert_eq!(read_all(&tier, 1).unwrap().len(), 5);

    // Bytes that do arrive are checked.
    archive.state().objects.get_mut(FIRST).unwrap()[110] ^= 1;
    let error = read_all(&open_archived(&folder, &archive, 0).unwrap(), 1).unwrap_err();
    assert!(matches!(&error, SsdError::Damaged { file, .. } if *file == archive.describe(FIRST)), "{error}");
}

#[test]
fn a_damaged_copy_is_no_loss_while_another_is_unreachable() {
    let (folder, archive, tier) = archived(&[run(1, 0, 1)]);
    add(&tier, &run(1, 0, 1), 2).unwrap();
    assert!(folder.damage("0000000002.ssd", 110, b"?"));
    archive.state().is_unreachable = true;
    assert!(matches!(read_all(&tier, 1), Err(SsdError::Unavailable { .. })));
    assert!(matches!(tier.last(Color(1), None, SeqNum::MIN, SeqNum::MAX), Err(SsdError::Unavailable { .. })));
    archive.state().is_unreachable = false;
    assert_eq!(read_all(&tier, 1).unwrap().len(), 1);
}

#[test]
fn a_trim_or_stop_during_an_upload_does_not_block_and_takes_effect() {
    for stops in [false, true] {
        let (folder, archive, tier) = archived(&[]);
        add(&tier, &run(1, 0, 5), 1).unwrap();
        let meanwhile = tier.clone();
        archive.on_change(Some(Arc::new(move || match stops {
            true => meanwhile.stop_archiving(),
            false => drop(meanwhile.trim(&|_| Some(n(4))).unwrap()),
        })));
        let mut archiver = tier.archiver().unwrap();
        assert!(archiver.round() && archiver.round());
        archive.on_change(None);
        let left: &[&str] = if stops { &[FIRST, "manifest", "spare"] } else { &["manifest", "spare"] };
        assert_eq!(folder.list().unwrap(), left);
        assert_eq!(archive.names().len(), usize::from(stops));
    }
}

#[test]
fn an_unreadable_file_blocks_no_other_and_a_full_disk_is_not_final() {
    let (folder, archive, tier) = archived(&[]);
    (1..=2).for_each(|color| drop(add(&tier, &run(color, 0, 5), 1).unwrap()));
    let mut archiver = tier.archiver().unwrap();
    folder.set_limit(folder.used());
    assert!(!archiver.round() && archiver.warning().unwrap().contains("no space left"));
    folder.set_limit(u64::MAX);
    assert!(folder.truncate(FIRST, 100));
    assert!(!archiver.round() && archiver.warning().unwrap().contains(FIRST));
    assert_eq!(folder.list().unwrap(), [FIRST, "0000000002.stub", "manifest", "spare"]);
    assert_eq!(read_all(&tier, 2).unwrap().len(), 5);
    assert_eq!(archive.names().len(), 2);
}

#[test]
fn the_manifest_has_version_2_only_while_a_file_is_archived_and_a_bad_stub_is_refused() {
    let (folder, archive) = (SimFolder::new(), SimArchive::default());
    add(&open(&folder).unwrap(), &run(1, 0, 5), 1).unwrap();
    // The golden stub is that of a file of format 1.
    downgraded(&folder);
    let tier = open_archived(&folder, &archive, 0).unwrap();
    assert!(tier.archiver().unwrap().round());
    for (name, golden) in [("manifest", "v2.manifest"), ("0000000001.stub", "v2.stub")] {
        let bytes = folder.contents(name).unwrap();
        let golden = format!("{}/tests/golden/{golden}", env!("CARGO_MANIFEST_DIR"));
        assert!(bytes == std::fs::read(golden).unwrap(), "{name}");
    }
    let stub = folder.contents("0000000001.stub").unwrap();
    let longer = [&stub[..64], &[0; 8], &stub[64..]].concat();
    for bad in (0..stub.len()).map(|len| &stub[..len]).chain([&longer[..]]) {
        let image = folder.copy();
        image.put("0000000001.stub", bad);
        assert!(matches!(open_archived(&image, &archive, 0), Err(SsdError::Refused(_))), "{} bytes", bad.len());
    }
    assert_eq!(folder.contents("manifest").unwrap()[8], 2);
    assert!(matches!(open(&folder), Err(SsdError::Refused(Refusal::NoArchive { .. }))));
    tier.trim(&|_| Some(n(4))).unwrap();
    assert_eq!(folder.contents("manifest").unwrap()[8], 1);
    assert!(open(&folder).unwrap().is_empty());
}

fn open_store(
    media: &SimMedia,
    folder: &SimFolder,
    archive: Option<&SimArchive>,
) -> Result<ReplicaStore<SimDevice>, OpenError> {
    let owner = Owner { cluster: ClusterId(Uuid::from_u128(1)), replica: ReplicaId(2) };
    let options = Options { segment_bytes: 4096, limit_bytes: 1 << 16, high_mark: 1, ..Options::default() };
    let mut closed =
        Closed::open(media.device(), "sim".to_owned(), owner, STORE, options)?.with_ssd(Arc::new(folder.clone()));
    if let Some(archive) = archive {
        closed = closed.with_archive(archive.with_limit(0));
    }
    Ok(closed.open_alone(Uuid::from_u128(4))?.0)
}

#[test]
fn a_store_opens_scrubs_and_repairs_without_contacting_its_archive_and_is_refused_without_one() {
    let (media, folder, archive) = (SimMedia::new(1 << 20), SimFolder::new(), SimArchive::default());
    let mut store = open_store(&media, &folder, Some(&archive)).unwrap();
    let payload = record(vec![7; 3000], &[]);
    for nth in 0..6 {
        let lsn = Lsn(u64::from(nth) + 1);
        let token = Token { shard: ShardId(0), session: SessionId { epoch: Epoch(1), lsn: Lsn(1) }, seq: lsn.0 };
        store.stage(&Append::new(token, Color(1), None, vec![payload.clone()]).unwrap()).unwrap();
        // This puts the entry that numbers a record into the next segment, which outlives the record's.
        store.copy(Color(2), n(nth), std::slice::from_ref(&payload)).unwrap();
        let body = Body::Assign(vec![Assign::one(token, Color(1), n(nth), 1)]);
        store.append(&Entry { lsn, epoch: Epoch(1), body }).unwrap();
        for _ in 0..2 {
            let fence = store.fence().unwrap();
            store.wait(fence).unwrap();
            while let Some(work) = store.background(Time(0), lsn).unwrap() {
                work();
            }
            store.checkpoint(lsn, b"").unwrap();
        }
    }
    let mut archiver = store.archiver().unwrap();
    assert!(archiver.round() && archive.names().len() > 5);
    drop(store);
    assert!(archiver.is_stopped());

    let before = media.bytes();
    let error = open_store(&media, &folder, None).unwrap_err();
    assert!(error.to_string().contains("--archive") && media.bytes() == before, "{error}");

    let objects = archive.state().objects.clone();
    *archive.state() = State { objects, is_unreachable: true, ..State::default() };
    let mut store = open_store(&media, &folder, Some(&archive)).unwrap();
    let all = Query::new(Color(1), SeqNum::MIN..SeqNum::MAX);
    let mut found = Vec::new();
    assert!(store.scrub(all, &mut found).unwrap().wait(&mut found).unwrap() > n(4));
    assert!(store.damaged().is_empty() && store.repair(Color(2), n(0), &payload).unwrap());
    assert_eq!(archive.state().calls, 0);
    assert!(matches!(store.read_through(all, &mut found), Err(ReadError::Unavailable { .. })));
    assert!(store.usage().archive_warning.unwrap().contains("no answer"));
    archive.state().is_unreachable = false;
    found.clear();
    store.read_through(all, &mut found).unwrap();
    assert_eq!((found.len(), store.usage().archive_warning), (6, None));
}

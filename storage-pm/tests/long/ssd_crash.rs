//! Power cuts at every step of adding and trimming files. The tier must open, and every acknowledged file must be
//! intact.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::ssd_common::*;
use flexlog_protocol::{Color, SeqNum};
use flexlog_storage_pm::device::SplitMix;
use flexlog_storage_pm::ssd::SimFolder;

/// The expected contents of the crash images.
#[derive(Clone, Default)]
struct Expected {
    /// Files that were reported added.
    reported: Vec<Model>,
    /// The file being added, which may or may not survive.
    in_flight: Option<Model>,
    /// Committed trim points. Records at or below them may be missing.
    points: BTreeMap<Color, SeqNum>,
}

impl Expected {
    /// Checks a crash image against the expectation.
    fn check(&self, image: &SimFolder) -> Result<(), String> {
        let tier = open(image).map_err(|error| error.to_string())?;
        let trim = |color: Color| self.points.get(&color).copied();
        if let Some((file, fault)) = tier.verify(&trim).first() {
            return Err(format!("{file}: {fault:?}"));
        }
        for (color, at) in self.reported.iter().flat_map(|model| model.keys()) {
            if trim(*color).is_some_and(|point| point >= *at) {
                continue;
            }
            let found = read_one(&tier, color.0, *at).map_err(|error| error.to_string())?;
            let wanted = self.reported.iter().find_map(|model| model.get(&(*color, *at)));
            if found.as_ref() != wanted {
                return Err(format!("{color}/{at} is {found:?}"));
            }
        }
        // The file in flight must survive entirely or not at all.
        let in_flight = self.in_flight.iter().flat_map(|model| model.iter());
        let mut survivors = 0;
        for ((color, at), record) in in_flight.clone() {
            match read_one(&tier, color.0, *at).map_err(|error| error.to_string())? {
                Some(found) if found == *record => survivors += 1,
                Some(found) => return Err(format!("{color}/{at} is {found:?}")),
                None => {}
            }
        }
        if survivors != 0 && survivors != in_flight.count() {
            return Err(format!("{survivors} records of a file that is incomplete"));
        }
        // The recovered folder must accept further files.
        add(&tier, &run(77, 0, 3), 99).map_err(|error| error.to_string())?;
        match read_all(&open(image).map_err(|error| error.to_string())?, 77) {
            Ok(found) if found.len() == 3 => Ok(()),
            other => Err(format!("after adding a file: {other:?}")),
        }
    }
}

#[derive(Default)]
struct Findings {
    images: usize,
    exhaustive: usize,
    errors: Vec<String>,
}

/// Checks crash images of `folder` after each of its steps.
fn watch(folder: &SimFolder, expected: &Arc<Mutex<Expected>>, seeds: u64) -> Arc<Mutex<Findings>> {
    let found = Arc::new(Mutex::new(Findings::default()));
    let view = folder.clone();
    let expected = expected.clone();
    let into = found.clone();
    folder.on_step(Box::new(move || {
        let expected = expected.lock().unwrap().clone();
        let mut found = into.lock().unwrap();
        let atoms = view.atoms();
        let mut images: Vec<SimFolder> = (0..seeds).map(|seed| view.crash(seed)).collect();
        images.push(view.copy());
        // Try every subset if there are few.
        if atoms <= 8 {
            found.exhaustive += 1;
            images.extend((0..1u64 << atoms).map(|choice| view.crash_with(choice)));
        }
        for image in images {
            found.images += 1;
            if let Err(error) = expected.check(&image) {
                found.errors.push(error);
            }
        }
    }));
    found
}

/// A few rounds of adding and trimming, with a crash at each step. `skips_sync` plants a bug: the manifest lists files
/// whose data was never made durable.
fn run_workload(seed: u64, skips_sync: bool, holes: bool) -> Findings {
    let folder = SimFolder::new();
    if !holes {
        folder.without_holes();
    }
    let expected = Arc::new(Mutex::new(Expected::default()));
    let found = watch(&folder, &expected, 6);
    let tier = open(&folder).unwrap();
    if skips_sync {
        folder.ignore_syncs_of(".ssd.tmp");
    }
    let mut draw = SplitMix(seed);
    let mut next = [0; 3];
    for round in 0..5 {
        let mut model = Model::new();
        for (color, next) in next.iter_mut().enumerate() {
            let to = *next + 1 + (draw.draw() % 6) as u32;
            for at in *next..to {
                let len = if draw.draw().is_multiple_of(5) { 20_000 } else { 200 };
                let payload = noise(draw.draw(), len);
                model.insert((Color(color as u64), n(at)), record(payload, &[b"tag"]));
            }
            *next = to;
        }
        expected.lock().unwrap().in_flight = Some(model.clone());
        let meta = add(&tier, &model, round).unwrap();
        assert_eq!(meta.records, model.len() as u64);
        {
            let mut expected = expected.lock().unwrap();
            expected.in_flight = None;
            expected.reported.push(model);
        }
        let color = draw.draw() % 3;
        for (at, next) in next.iter().enumerate().filter(|(at, _)| round % 2 == 1 || *at as u64 == color) {
            let point = n((next - 1).saturating_sub((draw.draw() % 4) as u32));
            let mut expected = expected.lock().unwrap();
            let known = expected.points.entry(Color(at as u64)).or_insert(point);
            *known = (*known).max(point);
        }
        let points = expected.lock().unwrap().points.clone();
        tier.trim(&|color| points.get(&color).copied()).unwrap();
    }
    // Remove the observer, which holds a reference to the folder.
    folder.on_step(Box::new(|| {}));
    std::mem::take(&mut *found.lock().unwrap())
}

#[test]
fn a_power_cut_at_any_step_loses_nothing_that_was_reported() {
    let (mut images, mut exhaustive) = (0, 0);
    for seed in 0..6 {
        let found = run_workload(seed, false, seed % 3 != 2);
        assert!(
            found.errors.is_empty(),
            "seed {seed}: {} of {} images, first {}",
            found.errors.len(),
            found.images,
            found.errors[0]
        );
        images += found.images;
        exhaustive += found.exhaustive;
    }
    eprintln!("{images} images, {exhaustive} steps checked exhaustively");
    assert!(images > 1000 && exhaustive > 50, "{images} {exhaustive}");
}

#[test]
fn a_manifest_before_its_data_is_caught() {
    let found = run_workload(1, true, true);
    assert!(!found.errors.is_empty(), "{} images", found.images);
}

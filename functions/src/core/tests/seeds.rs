//! Random values and the keys of effects differ between applications, and never change within a call.

use super::rig::Do::{Promise, Random, Run};
use super::rig::{Checked, Rig, same, scripted, seq};
use crate::core::record::{Beat, Entry, Event, Id, Phase, WorkerId, hash};
use crate::core::sim::{TIMING, World};
use crate::core::triggers::dead_letter::{DEAD_LETTER, MESSAGES_VERSION};

fn load_secret(rig: &mut Rig) -> Checked {
    rig.ask(async |engine| engine.load_secret().await)
}

/// What a call that is not seeded draws first.
fn drawn_from(id: Id) -> i64 {
    (hash(&["random", &id.to_string(), "1"]) as u64).cast_signed()
}

#[test]
fn one_id_has_other_random_values_and_keys_in_another_application() {
    let [first, second] = [1, 2].map(|seed| {
        let mut rig = Rig::new(World::new(seed).reliable(), TIMING);
        load_secret(&mut rig).unwrap();
        let id = rig.start(None, seq([Random, Run(1)])).unwrap();
        let drawn = rig.end(id).unwrap().unwrap();
        rig.world.end();
        super::checker::check(&rig.world, &[]).unwrap();
        (id, drawn, rig.keys_of_effects(id))
    });
    assert_eq!(first.0, second.0);
    assert_ne!(first.1, second.1);
    assert_ne!(first.2, second.2);
}

#[test]
fn a_call_that_begins_beside_an_older_worker_keeps_the_values_of_its_id() {
    scripted(&[], |rig| {
        load_secret(rig)?;
        let beat = Beat {
            worker: WorkerId(u128::MAX),
            nth: 1,
            alone: false,
            serves: vec![(DEAD_LETTER.to_owned(), MESSAGES_VERSION)],
            floor: 0,
            waits: Vec::new(),
            phase: Phase::Serving,
            usage: Vec::new(),
        };
        rig.ask(async move |engine| {
            _ = engine.append(&[Entry { at: 0, id: Id(0), event: Event::Beat(beat) }], None, false).await;
            engine.catch_up().await
        })?;
        let old = rig.start(None, seq([Random, Run(1), Promise]))?;
        rig.advance(4000);
        same(rig.world.log().iter().any(|(_, payload)| payload[0] > 5), false)?;
        let new = rig.start(None, seq([Random, Run(1), Promise]))?;
        rig.is_trimmed_in(4000)?;
        rig.kill_workers();
        for id in [old, new] {
            rig.signal(id, Event::Answered { position: 1, answer: Ok("0".to_owned()) })?;
            same(rig.end(id)? == Ok(vec![drawn_from(id), 0]), id == old)?;
            same(rig.keys_of_effects(id) == [format!("{id}-6e6e8d54-0")], id == old)?;
        }
        Ok(())
    });
}

use super::*;
use crate::{Blob, Name, Op, RunId, Stamp, Write};

#[test]
fn only_a_checkpoint_from_before_authors_counts_all_typing_as_its_own() {
    let name: Name = "note".try_into().unwrap();
    // Client 5 types "hi".
    let edit = Blob([1, 1, 5, 0, 4, 1, 1, b'a', 2, b'h', b'i', 0].into());
    let mut state = State::default();
    state.store.apply(Stamp { time: 1, run: RunId([0; 12]) }, &Write { name: name.clone(), ops: vec![Op::Edit(edit)] });
    let save = |state: &State| Journal::default().next_save(state, BTreeSet::new()).bytes;
    let load = |bytes: &[u8]| Journal::load(&[bytes], true).unwrap().0;

    let current = save(&state);
    assert!(load(&current).authors.of(&name).is_none());
    for format in [FORMAT, EXTENDED_FORMAT] {
        let changes = &current[9..];
        let upgraded = load(&[&[format][..], &checksum(format, changes), changes].concat());
        assert_eq!(load(&save(&upgraded)).authors.of(&name).unwrap().clients, [5]);
    }
}

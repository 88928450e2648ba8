//! Verifies that a folder holds the current store of a replica.
//!
//! A replica acknowledges records that others rely on, so a store that has lost data must never rejoin under its old
//! identity. Each open increments a counter in both the store and the metadata. The protocol survives a crash between
//! any two steps:
//!
//! 1. the store persists `intent(n, nonce)`, with its open count `n` and a fresh nonce;
//! 2. [`crate::operations::begin_open`]: the metadata goes from `n` to `Opening{n, nonce}`;
//! 3. the store persists `n + 1` together with the nonce;
//! 4. [`crate::operations::finish_open`]: the metadata goes from `Opening{n, nonce}` to `n + 1`.
//!
//! The store accepts and reports nothing until step 4 completes. After a crash, a store with an intent resumes at step
//! 2 with the *same* nonce. A store with count `n + 1` repeats step 4, which is idempotent, with the saved nonce, and
//! then starts at step 1. This module validates steps 2 and 4 as pure functions of both states.

use flexlog_protocol::media::GIVE_UP;
use flexlog_protocol::{ReplicaId, StoreId};
use uuid::Uuid;

use crate::record::StoreState;

/// The identity that a store presents when it is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opening {
    /// The store id from the superblock.
    pub store: StoreId,
    /// The open count before this open.
    pub n: u64,
    /// A random value unique to this open.
    pub nonce: Uuid,
}

/// Why a store failed the identity check. Such a store MUST NOT accept or report anything.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IdentityRefusal {
    /// The folder holds a new store instead of the registered one: it was wiped, or is the wrong folder.
    #[error(
        "replica {replica}: its folder holds a new store ({found}), but the cluster knows store {known}, opened {opened} \
         times: the folder was wiped or is another one, so it cannot serve as replica {replica}: put \
         the right folder back, or {GIVE_UP}"
    )]
    Wiped {
        /// The replica.
        replica: ReplicaId,
        /// The store that was found.
        found: StoreId,
        /// The store registered in the metadata.
        known: StoreId,
        /// The open count of the registered store.
        opened: u64,
    },
    /// The folder holds a different store that has been used before.
    #[error(
        "replica {replica}: its folder holds store {found} (opened {found_opened} times), but the cluster knows store \
         {known} (opened {opened} times): the folder is another replica's, so it cannot serve as replica {replica}: put \
         the right folder back, or {GIVE_UP}"
    )]
    OtherStore {
        /// The replica.
        replica: ReplicaId,
        /// The store that was found.
        found: StoreId,
        /// The open count of the store that was found.
        found_opened: u64,
        /// The store registered in the metadata.
        known: StoreId,
        /// The open count of the registered store.
        opened: u64,
    },
    /// The folder is an outdated copy of the replica's store.
    #[error(
        "replica {replica}: its folder holds store {store} as it was after {found_opened} openings, but the cluster has \
         seen {opened}: it is an older image or a copy and lacks the later changes, so it cannot serve \
         as replica {replica}: put the newest folder back, or {GIVE_UP}"
    )]
    OlderImage {
        /// The replica.
        replica: ReplicaId,
        /// The store.
        store: StoreId,
        /// The open count in the folder.
        found_opened: u64,
        /// The open count in the metadata, including an open in progress.
        opened: u64,
    },
    /// Another copy of the folder began an open and has not finished it.
    #[error(
        "replica {replica}: an opening of store {store} is in progress that this folder has no record of (opened {n} \
         times; the cluster expects nonce {known}, the folder has {found}): the folder is a copy and the other copy \
         was used since, so it cannot serve as replica {replica}: start the other copy, or {GIVE_UP}"
    )]
    CopiedFolder {
        /// The replica.
        replica: ReplicaId,
        /// The store.
        store: StoreId,
        /// The open count, which is the same on both sides.
        n: u64,
        /// The nonce of the folder.
        found: Uuid,
        /// The nonce that the cluster expects.
        known: Uuid,
    },
    /// The store's open count is higher than the metadata's, so the metadata has lost updates.
    #[error(
        "replica {replica}: its store {store} was opened {found_opened} times, but the metadata knows of {opened} only: \
         the metadata went back (a restored backup?), or the folder belongs to another cluster. Nothing is started: put the \
         newest copy of the metadata back, then start again"
    )]
    MetadataBehind {
        /// The replica.
        replica: ReplicaId,
        /// The store.
        store: StoreId,
        /// The open count in the folder.
        found_opened: u64,
        /// The open count in the metadata.
        opened: u64,
    },
    /// The previous open is unfinished in the metadata. Its step 4 must run first.
    #[error(
        "replica {replica}: opening {n} of store {store} was never finished in the metadata: finish it first, with its \
         nonce {nonce}"
    )]
    Unfinished {
        /// The replica.
        replica: ReplicaId,
        /// The store.
        store: StoreId,
        /// The open count before the unfinished open.
        n: u64,
        /// The nonce of the unfinished open.
        nonce: Uuid,
    },
}

/// The metadata update that a valid step requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Write this state with a compare-and-set.
    Write(StoreState),
    /// No update: the step was already applied, and its response was lost.
    Done,
}

/// Validates step 2, which records the start of an open.
///
/// # Errors
/// The reason why the store cannot serve as this replica.
pub fn begin(replica: ReplicaId, known: &StoreState, seen: Opening) -> Result<Step, IdentityRefusal> {
    let Opening { store, n, nonce } = seen;
    let before = StoreState::Opened { store, n };
    let after = StoreState::Opening { store, n, nonce };
    match *known {
        StoreState::Fresh if n == 0 => Ok(Step::Write(after)),
        state if state == before => Ok(Step::Write(after)),
        state if state == after => Ok(Step::Done),
        StoreState::Opening { store: s, n: m, nonce } if s == store && m.checked_add(1) == Some(n) => {
            Err(IdentityRefusal::Unfinished { replica, store, n: m, nonce })
        }
        state => Err(refusal(replica, state, seen, n)),
    }
}

/// Validates step 4, after the store has persisted the open count `seen.n + 1`.
///
/// # Errors
/// The reason why the store cannot serve as this replica.
pub fn finish(replica: ReplicaId, known: &StoreState, seen: Opening) -> Result<Step, IdentityRefusal> {
    let Opening { store, n, nonce } = seen;
    let reached = n.saturating_add(1);
    let before = StoreState::Opening { store, n, nonce };
    let after = StoreState::Opened { store, n: reached };
    match *known {
        state if state == before => Ok(Step::Write(after)),
        state if state == after => Ok(Step::Done),
        state => Err(refusal(replica, state, seen, reached)),
    }
}

/// Classifies a mismatch between the metadata and a store whose open count is `found_opened`.
fn refusal(replica: ReplicaId, known: StoreState, seen: Opening, found_opened: u64) -> IdentityRefusal {
    let Opening { store, n, nonce } = seen;
    let behind = |opened| IdentityRefusal::MetadataBehind { replica, store, found_opened, opened };
    let older = |opened| IdentityRefusal::OlderImage { replica, store, found_opened, opened };
    let (StoreState::Opened { store: expected, n: opened } | StoreState::Opening { store: expected, n: opened, .. }) =
        known
    else {
        return behind(0);
    };
    match known {
        _ if expected != store && found_opened == 0 => {
            IdentityRefusal::Wiped { replica, found: store, known: expected, opened }
        }
        _ if expected != store => {
            IdentityRefusal::OtherStore { replica, found: store, found_opened, known: expected, opened }
        }
        StoreState::Opened { .. } if opened > found_opened => older(opened),
        StoreState::Opening { .. } if opened > n => older(opened.saturating_add(1)),
        StoreState::Opening { nonce: known, .. } if opened == n => {
            IdentityRefusal::CopiedFolder { replica, store, n, found: nonce, known }
        }
        _ => behind(opened),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const REPLICA: ReplicaId = ReplicaId(2);

    fn id(n: u128) -> StoreId {
        StoreId(Uuid::from_u128(n))
    }

    fn nonce(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn seen(store: u128, n: u64, k: u128) -> Opening {
        Opening { store: id(store), n, nonce: nonce(k) }
    }

    fn opened(n: u64) -> StoreState {
        StoreState::Opened { store: id(1), n }
    }

    fn opening(n: u64, k: u128) -> StoreState {
        StoreState::Opening { store: id(1), n, nonce: nonce(k) }
    }

    #[test]
    fn steps_succeed_in_order_and_are_idempotent() {
        assert_eq!(begin(REPLICA, &StoreState::Fresh, seen(1, 0, 7)), Ok(Step::Write(opening(0, 7))));
        assert_eq!(begin(REPLICA, &opening(0, 7), seen(1, 0, 7)), Ok(Step::Done));
        assert_eq!(finish(REPLICA, &opening(0, 7), seen(1, 0, 7)), Ok(Step::Write(opened(1))));
        assert_eq!(finish(REPLICA, &opened(1), seen(1, 0, 7)), Ok(Step::Done));
        assert_eq!(begin(REPLICA, &opened(1), seen(1, 1, 8)), Ok(Step::Write(opening(1, 8))));
    }

    #[test]
    fn a_wiped_folder_is_refused() {
        let refusal = begin(REPLICA, &opened(4), seen(9, 0, 7)).unwrap_err();
        assert_eq!(refusal, IdentityRefusal::Wiped { replica: REPLICA, found: id(9), known: id(1), opened: 4 });
        let text = refusal.to_string();
        assert!(text.contains("replica 2") && text.contains("opened 4 times"), "{text}");
        assert!(text.contains("cannot serve as replica 2: put the right folder back"), "{text}");
        assert!(matches!(begin(REPLICA, &opening(4, 1), seen(9, 0, 7)), Err(IdentityRefusal::Wiped { .. })));
    }

    #[test]
    fn another_replicas_folder_is_refused() {
        assert!(matches!(
            begin(REPLICA, &opened(4), seen(9, 3, 7)),
            Err(IdentityRefusal::OtherStore { found_opened: 3, opened: 4, .. })
        ));
        assert!(matches!(finish(REPLICA, &opened(4), seen(9, 3, 7)), Err(IdentityRefusal::OtherStore { .. })));
    }

    #[test]
    fn an_older_image_is_refused() {
        assert!(matches!(
            begin(REPLICA, &opened(4), seen(1, 3, 7)),
            Err(IdentityRefusal::OlderImage { found_opened: 3, opened: 4, .. })
        ));
        // The newest copy has begun its fifth open; this copy predates the fourth.
        assert!(matches!(
            begin(REPLICA, &opening(4, 1), seen(1, 3, 7)),
            Err(IdentityRefusal::OlderImage { found_opened: 3, opened: 5, .. })
        ));
        assert!(matches!(finish(REPLICA, &opening(4, 1), seen(1, 3, 7)), Err(IdentityRefusal::OlderImage { .. })));
        assert!(matches!(finish(REPLICA, &opened(5), seen(1, 3, 7)), Err(IdentityRefusal::OlderImage { .. })));
    }

    #[test]
    fn a_copied_folder_is_refused_once_the_other_copy_begins_to_open() {
        let expected =
            IdentityRefusal::CopiedFolder { replica: REPLICA, store: id(1), n: 4, found: nonce(8), known: nonce(7) };
        assert_eq!(begin(REPLICA, &opening(4, 7), seen(1, 4, 8)), Err(expected.clone()));
        assert_eq!(finish(REPLICA, &opening(4, 7), seen(1, 4, 8)), Err(expected));
    }

    #[test]
    fn rolled_back_metadata_is_refused() {
        for (known, n, want) in [(StoreState::Fresh, 3, 0), (opened(2), 3, 2), (opening(1, 7), 3, 1)] {
            match begin(REPLICA, &known, seen(1, n, 7)) {
                Err(IdentityRefusal::MetadataBehind { found_opened: 3, opened, .. }) => assert_eq!(opened, want),
                other => panic!("{other:?}"),
            }
            assert!(
                matches!(
                    finish(REPLICA, &known, seen(1, n, 7)),
                    Err(IdentityRefusal::MetadataBehind { found_opened: 4, .. })
                ),
                "{known:?}"
            );
        }
        // The intent is durable, but the metadata has not recorded the open, so finishing it must fail.
        assert!(matches!(finish(REPLICA, &opened(3), seen(1, 3, 7)), Err(IdentityRefusal::MetadataBehind { .. })));
    }

    #[test]
    fn an_opening_is_finished_before_the_next_begins() {
        let expected = IdentityRefusal::Unfinished { replica: REPLICA, store: id(1), n: 4, nonce: nonce(7) };
        assert_eq!(begin(REPLICA, &opening(4, 7), seen(1, 5, 8)), Err(expected));
    }

    /// The store's side of the protocol, as persisted in its superblock.
    #[derive(Clone, Debug)]
    struct Folder {
        n: u64,
        /// The nonce of the current or most recent open.
        nonce: u128,
        intent: bool,
    }

    proptest! {
        /// Copies of one folder stop and restart at any step, in any order. Once one copy finishes an open, no copy
        /// that missed it can finish another.
        #[test]
        fn a_folder_that_missed_an_open_never_rejoins(
            steps in proptest::collection::vec((0..3usize, 0..5u8), 1..60)
        ) {
            let mut known = StoreState::Fresh;
            let mut folders = vec![Folder { n: 0, nonce: 0, intent: false }];
            let mut fresh_nonce = 0u128;
            // The nonces of the opens that finished in the metadata, in order.
            let mut history: Vec<u128> = Vec::new();
            let mut pasts: Vec<Vec<u128>> = vec![Vec::new()];
            for (which, action) in steps {
                let i = which % folders.len();
                let mut folder = folders[i].clone();
                let mut past = pasts[i].clone();
                match action {
                    // Copy the folder.
                    0 => {
                        if folders.len() < 3 {
                            folders.push(folder);
                            pasts.push(past);
                        }
                        continue;
                    }
                    // Step 1.
                    1 if !folder.intent => {
                        fresh_nonce += 1;
                        folder.nonce = fresh_nonce;
                        folder.intent = true;
                    }
                    // Steps 2 and 3.
                    2 if folder.intent => match begin(REPLICA, &known, seen(1, folder.n, folder.nonce)) {
                        Ok(step) => {
                            if let Step::Write(state) = step {
                                known = state;
                            }
                            folder.n += 1;
                            folder.intent = false;
                            past.push(folder.nonce);
                        }
                        Err(_) => continue,
                    },
                    // Step 4.
                    3 if !folder.intent && folder.n > 0 => {
                        let before = known;
                        match finish(REPLICA, &known, seen(1, folder.n - 1, folder.nonce)) {
                            Ok(Step::Write(state)) => {
                                known = state;
                                history.push(folder.nonce);
                                prop_assert_eq!(&history, &past, "a store came back that missed an opening");
                            }
                            Ok(Step::Done) => prop_assert_eq!(before, opened(folder.n)),
                            Err(_) => {}
                        }
                        continue;
                    }
                    _ => continue,
                }
                folders[i] = folder;
                pasts[i] = past;
            }
        }
    }
}

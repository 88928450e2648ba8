//! Members whose logs are truncated.

use super::*;

/// The report of a complete log, which ends at LSN 12 with commit 11.
fn complete_report() -> ToLeader {
    let entry = Entry { lsn: Lsn(12), epoch: Epoch(2), body: Body::CloseSession(SESSION) };
    let (last, entries) = ((Epoch(2), Lsn(12)), vec![Arc::new(entry)]);
    sealed(SealReport { last, entries, view: None, ..report(11) })
}

fn truncated_report() -> ToLeader {
    sealed(SealReport { view: None, ..report(10) })
}

#[test]
fn a_member_with_a_truncated_log_is_dropped_and_rejoins() {
    let mut rig = Rig::sealing(&[A, B, C], 2);
    rig.receive(A, truncated_report());
    rig.receive(B, complete_report());
    let drop_member = change(view(1, &[A, B, C]), view(2, &[B, C]));
    assert_eq!(rig.receive(C, complete_report()), [drop_member], "at once");
    assert_eq!(rig.leader.take_unfit(), [StopReason::Lost { member: A, last: Lsn(10), commit: Lsn(11) }]);
    assert_eq!(rig.input(Input::View(ViewOutcome::Applied)), []);
    assert_eq!(rig.flush(), entries(&[B, C], 13, vec![Body::NewView(view(2, &[B, C]))], 12));
    [B, C].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(13))));
    assert_eq!(rig.leader.status().phase, LeaderPhase::Serving);
    rig.flush();
    assert_eq!(rig.wait(ADD_PAUSE_MICROS * 2), [to(A, ToMember::Seal)]);
}

#[test]
fn members_with_truncated_logs_copy_first_if_the_view_needs_them() {
    let mut rig = Rig::sealing(&[A, B, C], 3);
    rig.receive(A, truncated_report());
    rig.receive(B, truncated_report());
    assert_eq!(rig.receive(C, complete_report()), [to(A, ToMember::Seal)]);
    for member in [A, B] {
        let new_commit = ToMember::Entries { entries: vec![], commit: Lsn(11) };
        assert_eq!(
            rig.receive(member, truncated_report()),
            [to(C, new_commit), to(member, ToMember::Learn { from: C, behind: Lsn(11) })]
        );
        let ToLeader::Sealed(donors) = complete_report() else { return };
        let rest = ToMember::Entries { entries: donors.entries, commit: Lsn(11) };
        assert_eq!(rig.receive(member, ToLeader::Learned { upto: Lsn(11) }), [to(member, rest)]);
        assert_eq!(rig.receive(member, ToLeader::Acked(Lsn(12))), [to(member, ToMember::Seal)]);
        let next = if member == A { vec![to(B, ToMember::Seal)] } else { vec![] };
        assert_eq!(rig.receive(member, complete_report()), next);
    }
    assert_eq!(rig.flush(), entries(&[A, B, C], 13, vec![Body::NewView(view(1, &[A, B, C]))], 12));
}

#[test]
fn an_unfit_member_that_restarts_during_its_copy_starts_over() {
    let mut rig = Rig::sealing(&[A, B], 2);
    rig.receive(A, truncated_report());
    assert_eq!(rig.receive(B, complete_report()), [to(A, ToMember::Seal)]);
    rig.receive(A, truncated_report());
    assert_eq!(rig.input(Input::Lost(A)), [to(A, ToMember::Seal)]);
    assert_eq!(rig.receive(A, truncated_report()), [], "not at once");
    assert_eq!(rig.wait(2 * REPLICA_TIMEOUT_MICROS), [to(A, ToMember::Seal)]);
    // It now has the whole log: its entries became durable after all.
    assert_eq!(rig.input(Input::Lost(A)), [to(A, ToMember::Seal)]);
    rig.receive(A, complete_report());
    assert_eq!(rig.leader.status().phase, LeaderPhase::Recovering);
}

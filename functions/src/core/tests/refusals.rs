//! A refusal that the function does not await stops its call.

use super::rig::Do::{Else, Fail, Oversized, Read, Sleep, UnawaitedPost};
use super::rig::{same, scripted, seq};

#[test]
fn an_invalid_write_stops_the_call_unless_it_is_awaited_or_the_call_fails() {
    scripted(&[], |rig| {
        let id = rig.start(None, Oversized(false))?;
        rig.gets_stuck(id, "a value with its key has")?;
        rig.returns(Else((Oversized(true), Read('x')).into()), &[0])?;
        let failed = rig.start(None, seq([Oversized(false), Fail]))?;
        same(rig.end(failed)?.is_err(), true)
    });
}

#[test]
fn a_send_that_is_refused_later_stops_the_call_until_an_operator_answers() {
    scripted(&[], |rig| {
        for program in [UnawaitedPost('k'), seq([UnawaitedPost('k'), Sleep(500)])] {
            let id = rig.start(None, program)?;
            rig.gets_stuck(id, "no unfinished call")?;
            rig.ask(async move |engine| engine.admin().retry(id, None, None).await)?;
            rig.gets_stuck(id, "--from 0")?;
            rig.ask(async move |engine| engine.admin().retry(id, None, Some((0, Some("null".to_owned())))).await)?;
            rig.ends(id, &[])?;
        }
        Ok(())
    });
}

//! `JoinGroup`, `SyncGroup`, `Heartbeat` and `LeaveGroup`.

use std::time::{Duration, Instant};

use crate::error::{Code, Result};
use crate::group::coordinator::{Access, Live};
use crate::group::membership::{Identity, Joined, Profile};
use crate::group::rebalance::Join;
use crate::session::Session;
use crate::wire::{Decoded, Reader, Writer};

/// The most bytes of a client's id that go into a member's id, and of a static member's id.
const MAX_ID_BYTES: usize = 249;

/// Reads a member's id, and from `version` on its static id.
pub(super) fn identity(r: &mut Reader, version: i16) -> Decoded<Identity> {
    Ok(Identity { id: r.string()?, instance: r.since(version, Reader::nullable_string)?.flatten() })
}

fn millis(millis: i32) -> Duration {
    Duration::from_millis(millis.max(0) as u64)
}

/// A late request must not displace a static member that has joined since.
fn check_displacement(session: &Session, live: &Live, identity: &Identity) -> Result<()> {
    live.inspect(|group| group.displaced_since(identity)).map_or(Ok(()), |since| session.fence.check_follows(since))
}

pub(super) async fn join(session: &Session, client_id: String, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, session_timeout) = (r.string()?, millis(r.i32()?));
    let rebalance_timeout = r.since(1, Reader::i32)?.map_or(session_timeout, millis);
    let (identity, protocol_type) = (identity(r, 5)?, r.string()?);
    let protocols = r.array(|r| Ok((r.string()?, r.owned_bytes()?)))?;
    let prefix = identity.instance.as_ref().unwrap_or(&client_id);
    let new_id = format!("{}-{}", &prefix[..prefix.floor_char_boundary(MAX_ID_BYTES)], uuid::Uuid::new_v4());
    let given_id = identity.id.clone();
    let host = format!("/{}", session.peer.ip().to_canonical());
    let profile = Profile {
        identity,
        client_id,
        host,
        session_timeout,
        rebalance_timeout,
        protocols,
        assignment: Default::default(),
    };
    let join = Join { profile, protocol_type, new_id: new_id.clone(), confirms_id: r.version >= 4 };

    // A static leader that has restarted learns that it leads only if it can be told to keep the assignment.
    let can_skip_assignment = r.version >= 9 && given_id.is_empty();
    let mut resumed = None;
    let joined: Result<Joined> = async {
        let live = session.group(&name, Access::Use).await?;
        check_displacement(session, &live, &join.profile.identity)?;
        live.reserve(session, join.profile.bytes())?;
        let reply = live.change(|group| group.join(join, Instant::now()))?;
        if can_skip_assignment {
            resumed = live.inspect(|group| group.is_stable_under(&new_id).then(|| group.subscriptions()));
        }
        // A static member must not learn its new id before that is stored.
        live.save(&session.gateway).await?;
        drop(live);
        Ok(reply.await.unwrap_or(Err(Code::NOT_COORDINATOR))?)
    }
    .await;

    w.throttle(2).code(&joined);
    let member_id = if Code::of(&joined) == Code::MEMBER_ID_REQUIRED { new_id } else { given_id };
    let skips_assignment = joined.is_ok() && resumed.is_some();
    let mut joined = joined.unwrap_or_else(|_| Joined { generation: -1, member_id, ..Joined::default() });
    if skips_assignment {
        joined.leader.clone_from(&joined.member_id);
        joined.members = resumed.unwrap_or_default();
    }
    w.i32(joined.generation).since(7, |w| w.string(&joined.protocol_type)).string(&joined.protocol);
    w.string(&joined.leader).since(9, |w| w.bool(skips_assignment));
    w.string(&joined.member_id).array(joined.members, |w, (member, metadata)| {
        w.string(&member.id).since(5, |w| w.nullable_string(member.instance.as_deref())).bytes(&metadata)
    });
    Ok(())
}

pub(super) async fn sync(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, generation, identity) = (r.string()?, r.i32()?, identity(r, 3)?);
    let protocol = r.since(5, |r| Ok((r.nullable_string()?, r.nullable_string()?)))?.unwrap_or_default();
    let assignments = r.array(|r| Ok((r.string()?, r.owned_bytes()?)))?;
    let assignment = async {
        let live = session.group(&name, Access::Use).await?;
        live.reserve(session, assignments.iter().map(|(_, assignment)| assignment.len()).sum())?;
        let reply = live.change(|group| group.sync(&identity, generation, assignments, Instant::now()))?;
        live.save(&session.gateway).await?;
        drop(live);
        Ok(reply.await.unwrap_or(Err(Code::NOT_COORDINATOR))?)
    };
    let assignment: Result<_> = assignment.await;
    w.throttle(1).code(&assignment);
    w.since(5, |w| w.nullable_string(protocol.0.as_deref()).nullable_string(protocol.1.as_deref()));
    w.bytes(&assignment.unwrap_or_default());
    Ok(())
}

pub(super) async fn heartbeat(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, generation, identity) = (r.string()?, r.i32()?, identity(r, 3)?);
    let live = session.group(&name, Access::Use).await;
    let now = Instant::now();
    // If another member has just expired, this one learns of it a whole interval sooner.
    let live = live.inspect(|live| live.expire(now));
    let outcome = live.and_then(|live| live.change(|group| group.heartbeat(&identity, generation, now)));
    w.throttle(1).code(&outcome);
    Ok(())
}

pub(super) async fn leave(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let name = r.string()?;
    let member = |r: &mut Reader| -> Decoded<Identity> {
        let (identity, _reason) = (identity(r, 3)?, r.since(5, Reader::nullable_string)?);
        Ok(identity)
    };
    let members = if r.version < 3 { vec![identity(r, i16::MAX)?] } else { r.array(member)? };
    let outcomes = async {
        let live = session.group(&name, Access::Use).await?;
        for member in &members {
            check_displacement(session, &live, member)?;
        }
        let leave = |member| live.change(|group| group.leave(member, Instant::now()));
        let outcomes: Vec<Result<()>> = members.iter().map(leave).collect();
        live.save(&session.gateway).await?;
        Ok(outcomes)
    };
    let outcomes: Result<Vec<_>> = outcomes.await;
    w.throttle(1);
    if w.version < 3 {
        w.code(&outcomes.and_then(|outcomes| outcomes.into_iter().collect::<Result<()>>()));
    } else {
        w.code(&outcomes).array(members.iter().zip(outcomes.unwrap_or_default()), |w, (member, outcome)| {
            w.string(&member.id).nullable_string(member.instance.as_deref()).code(&outcome)
        });
    }
    Ok(())
}

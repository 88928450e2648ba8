//! `DescribeGroups`, `ListGroups` and `DeleteGroups`.

use std::time::Instant;

use super::operations::{self, NOT_ASKED};
use super::{each, unique};
use crate::error::{Code, Result};
use crate::group::coordinator::Access;
use crate::group::membership::Membership;
use crate::group::state::Change;
use crate::session::Session;
use crate::wire::{Decoded, Reader, Writer};

/// The state of a group that does not exist.
const DEAD: &str = "Dead";
/// The type of every group.
const CLASSIC: &str = "classic";

pub(super) async fn describe(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let names = unique(r.values(Reader::string)?);
    let wants_operations = r.since(3, Reader::bool)?.unwrap_or(false);
    let described = each(names, async |name| {
        let live = session.group(&name, Access::Describe).await.inspect(|live| live.expire(Instant::now()));
        let allowed = match &live {
            Ok(live) if wants_operations => operations::on_group(live.is_usable_by(session)),
            _ => NOT_ASKED,
        };
        let found = live.map(|live| match live.exists(&session.gateway) {
            true => live.inspect(|group| (group.state_name(), group.membership())),
            false => (DEAD, Membership::default()),
        });
        (name, found, allowed)
    });
    w.throttle(1).array(described.await, |w, (name, found, allowed)| {
        w.code(&found);
        let (state, membership) = found.unwrap_or_default();
        w.string(&name).string(state).string(&membership.protocol_type).string(&membership.protocol);
        w.array(&membership.members, |w, member| {
            w.string(&member.identity.id).since(4, |w| w.nullable_string(member.identity.instance.as_deref()));
            w.string(&member.client_id).string(&member.host);
            w.bytes(&member.metadata(&membership.protocol)).bytes(&member.assignment)
        });
        w.since(3, |w| w.i32(allowed))
    });
    Ok(())
}

/// Lists the groups that this gateway coordinates. Clients ask every broker.
pub(super) async fn list(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let states = r.since(4, |r| r.values(Reader::string))?.unwrap_or_default();
    let types = r.since(5, |r| r.values(Reader::string))?.unwrap_or_default();
    let listed = session.groups().await;
    w.throttle(1).code(&listed);
    let mut groups = listed.unwrap_or_default();
    let states = std::collections::HashSet::<String>::from_iter(states.iter().map(|state| state.to_lowercase()));
    groups.retain(|group| states.is_empty() || states.contains(&group.state.to_lowercase()));
    if !types.is_empty() && !types.iter().any(|name| name.eq_ignore_ascii_case(CLASSIC)) {
        groups.clear();
    }
    w.array(groups, |w, group| {
        w.string(&group.name).string(&group.protocol_type);
        w.since(4, |w| w.string(group.state)).since(5, |w| w.string(CLASSIC))
    });
    Ok(())
}

async fn delete_group(session: &Session, name: &str) -> Result<()> {
    let live = session.existing_group(name).await?;
    let delete = || match live.inspect(|group| group.is_empty()) {
        true => Ok(Change::Delete),
        false => Err(Code::NON_EMPTY_GROUP.into()),
    };
    live.write(&session.gateway, delete).await
}

pub(super) async fn delete(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let outcomes = each(unique(r.values(Reader::string)?), async |name| {
        let outcome = delete_group(session, &name).await;
        (name, outcome)
    });
    w.throttle(0).array(outcomes.await, |w, (name, outcome)| w.string(&name).code(&outcome));
    Ok(())
}

//! Requests for features that are not offered. They get the answer of a Kafka broker that has the feature turned off,
//! since some clients wait in silence, or log errors, if the request is not listed at all.

use crate::error::{Code, Result};
use crate::wire::{Decoded, Reader, Writer};

pub(super) const ONLY_CLASSIC: &str = "only the classic group protocol is supported: set group.protocol=classic";

fn no_acls(w: &mut Writer) -> &mut Writer {
    // Tools ask regularly, so it is neither logged nor counted as an error.
    w.i16(Code::SECURITY_DISABLED.0).string("ACLs are not supported: grant roles, as `flexlog help role` shows")
}

pub(super) fn describe_acls(w: &mut Writer) {
    no_acls(w.throttle(0)).length(Some(0));
}

/// `CreateAcls` and `DeleteAcls`.
pub(super) fn change_acls(r: &mut Reader, w: &mut Writer, lists_matches: bool) -> Decoded<()> {
    let acls = r.array(|r| {
        let _resource = (r.i8()?, r.nullable_string()?, r.since(1, Reader::i8)?);
        let _entry = (r.nullable_string()?, r.nullable_string()?, r.i8()?, r.i8()?);
        Ok(())
    })?;
    w.throttle(0).array(acls, |w, ()| if lists_matches { no_acls(w).length(Some(0)) } else { no_acls(w) });
    Ok(())
}

pub(super) fn consumer_group_heartbeat(w: &mut Writer) {
    let refusal: Result<()> = Err(Code::UNSUPPORTED_VERSION.because(ONLY_CLASSIC));
    // No member id, epoch, interval or assignment.
    w.throttle(0).code(&refusal).message(&refusal).nullable_string(None).i32(0).i32(0).i8(-1);
}

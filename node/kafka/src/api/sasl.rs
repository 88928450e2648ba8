//! SASL PLAIN, with an access token as the password. The user name is ignored.

use super::Response;
use crate::error::{Code, Result};
use crate::session::{Login, Session};
use crate::wire::{Decoded, Reader, Writer};

const MECHANISM: &str = "PLAIN";

pub(super) fn handshake(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let mechanism = r.string()?;
    let outcome = if session.is_admitted() || *session.login.borrow() != Login::Anonymous {
        Err(Code::ILLEGAL_SASL_STATE.because("a login must precede all other requests"))
    } else if mechanism != MECHANISM {
        Err(Code::UNSUPPORTED_SASL_MECHANISM.because("set sasl.mechanism=PLAIN, with a token as the password"))
    } else {
        session.login.replace(Login::Started { is_bare: r.version == 0 });
        Ok(())
    };
    w.code(&outcome).values([MECHANISM], Writer::string);
    Ok(())
}

pub(super) fn authenticate(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let outcome = log_in(session, &r.bytes()?);
    w.code(&outcome).message(&outcome).bytes(&[]).since(1, |w| w.i64(0));
    Ok(())
}

/// Takes the credentials that follow version 0 of the handshake. That has no response for a failure.
pub(crate) fn authenticate_bare(session: &Session, credentials: &[u8]) -> Option<Response> {
    log_in(session, credentials).ok().map(|()| Response { frame: vec![0; 4], shared: Vec::new(), _reserved: None })
}

fn log_in(session: &Session, credentials: &[u8]) -> Result<()> {
    if !matches!(session.login.replace(Login::Failed), Login::Started { .. }) || session.is_admitted() {
        return Err(Code::ILLEGAL_SASL_STATE.because("a login must begin with a handshake, before other requests"));
    }
    let token = str::from_utf8(credentials).ok().and_then(|text| text.splitn(3, '\0').nth(2));
    let token =
        token.ok_or_else(|| Code::SASL_AUTHENTICATION_FAILED.because("the credentials are not those of PLAIN"))?;
    // A token from a file often ends with a line break.
    let token = token.trim();
    if let Some(principal) = session.gateway.config.node.principal(Some(token)) {
        principal.audit(session.peer.ip(), "kafka-login", None, principal.token_error().is_none());
        if let Some(why) = principal.token_error() {
            return Err(Code::SASL_AUTHENTICATION_FAILED.because(format_args!("{why}: ask an admin for a new one")));
        }
    }
    session.login.replace(Login::Token(token.to_owned()));
    Ok(())
}

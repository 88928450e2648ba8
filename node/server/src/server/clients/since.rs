//! Answers [`Request::Since`](flexlog_protocol::api::Request::Since), which clients of the previous release send, by the
//! search that newer clients make themselves.

use std::time::{Duration, SystemTime};

use flexlog_engine::jobs::JobRequest;
use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::{Color, SeqNum};

use crate::server::driver::Driver;

/// The number of this shard's first record whose time is in the second `unix_secs` or later, or else the color's tail.
pub(crate) async fn since(driver: &Driver, color: Color, unix_secs: u64) -> Result<SeqNum, Failure> {
    let ask = async |request| {
        let (id, reply) = driver.jobs().expect_answer();
        driver.step(|engine| engine.job_request(id, request));
        reply.await.ok()
    };
    let time = (SystemTime::UNIX_EPOCH + Duration::from_secs(unix_secs.min(u64::MAX >> 24))).into();
    let mut tail = SeqNum::MIN;
    let mut request = JobRequest::Tail(color);
    loop {
        let upto = match ask(request).await {
            Some(Answer::Tail { tail: found, .. }) => {
                tail = found;
                SeqNum::MAX
            }
            Some(Answer::NotYet { tail, .. }) => tail,
            Some(Answer::Record { number, .. }) => return Ok(number),
            Some(Answer::NothingBefore { .. }) => return Ok(tail),
            Some(Answer::Failed { why, .. }) if !matches!(why, Failure::Unsupported(_)) => return Err(why),
            // Files of the first format have no times, so any record may be newer.
            _ => return Ok(driver.engine().trim_point(color).map_or(SeqNum::MIN, SeqNum::above)),
        };
        request = JobRequest::SeekTime { color, time, upto };
    }
}

//! Keeps a request from changing anything after the node has been frozen: its client may have given it up, repeated it
//! at another node, and changed the same things again.
//!
//! No route but `GET` and `HEAD` begins after a freeze. An append is checked again before it creates a color and before
//! it is sent, and then awaits its outcome. The other routes have several steps, and run [`promptly`].

use crate::call::Call;
use crate::problem::Problem;

fn problem() -> Problem {
    Problem::unavailable("the node was frozen while this request waited, so it may be outdated")
        .next_step("Send it again if it still applies, here or to another node.")
}

/// Refuses a late request, which has had no effect so far.
pub(crate) fn check(call: &Call) -> Result<(), Problem> {
    if call.receipt.is_late() { Err(problem()) } else { Ok(()) }
}

/// Runs a route, but takes no further step of it after a freeze.
pub(crate) async fn promptly<T, F>(call: Call, route: fn(Call) -> F) -> Result<T, Problem>
where
    F: Future<Output = Result<T, Problem>>,
{
    let receipt = call.receipt.clone();
    receipt.unless_late(route(call)).await.unwrap_or_else(|| {
        let mut problem = problem();
        problem.is_outcome_unknown = true;
        Err(problem)
    })
}

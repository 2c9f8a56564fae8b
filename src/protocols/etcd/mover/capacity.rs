//! Measures how fast etcd would take revisions after a switch. The requests have the shape of real
//! ones and pass through etcd's log, but their compares fail, so they change nothing.

use std::collections::VecDeque;

use quorate_base::Nanos;

use crate::mover::error::{Error, Result};
use crate::mover::links::{Call, CallSpec};
use crate::mover::ms;
use crate::mover::replay::ReplayRequest;
use crate::mover::send::ECHO;
use crate::mover::shared::Shared;
use crate::mover::source::CALL_TIMEOUT;

const DURATION: Nanos = ms(1000);
const CALLS_MAX: usize = 128;

/// Returns a note for the operator.
pub async fn measure(shared: &Shared, member: usize) -> Result<String> {
    let first_revision = shared.source_revision(member).await?;
    shared.sleep(DURATION).await;
    let write_rate = shared.source_revision(member).await?.saturating_sub(first_revision);
    let mut replay_rate = 0;
    shared.timeout(DURATION, send_probes(shared, member, &mut replay_rate)).await.transpose()?;
    let rates = format!(
        "etcd gets {write_rate} writes/s, and beside them it can replay about {replay_rate} \
         revisions/s"
    );
    Ok(match replay_rate >= write_rate {
        true => rates,
        false => {
            format!(
                "{rates}. etcd may fall behind after a switch, and `move back` must then slow the \
                 writes down"
            )
        }
    })
}

async fn send_probes(shared: &Shared, member: usize, completed_count: &mut u64) -> Result<()> {
    let probe = ReplayRequest::probe();
    let token = shared.token.borrow().clone();
    let mut calls = VecDeque::<Call>::new();
    let spec = CallSpec {
        path: probe.path,
        messages: &[&probe.request],
        token: &token,
        timeout: Some(CALL_TIMEOUT),
    };
    loop {
        let echo = shared.start_call(member, &ECHO);
        calls.extend(probe.revisions.clone().map(|_| shared.start_call(member, &spec)));
        _ = shared.wait_for(|| echo.take_result()).await;
        while let Some(call) =
            calls.front().filter(|call| calls.len() > CALLS_MAX || call.peek(|_| ()).is_some())
        {
            shared.wait_for(|| call.take_result()).await.map_err(Error::Call)?;
            calls.pop_front();
            *completed_count += 1;
        }
    }
}

//! What a server does for jobs, done by a client: for stores whose server does not know them.

use std::time::Duration;

use base::Prng;
use connect::Failure;
use jobs::{Answer, JobState, Known, keeper, keys};
use mvcc::Op;
use tokio::time::sleep;

use super::cluster_time::{self, now_ms};
use super::connection::Link;

/// Between two rounds in which there is nothing to do.
const PAUSE: Duration = Duration::from_millis(200);

/// A job as it is now. Afterwards [`now_ms`] is the time that the job goes by.
pub(super) async fn job(link: &Link, name: &str) -> Result<Known, Failure> {
    let found = link.get(keys::job(name)).await?;
    cluster_time::synchronize(link).await?;
    let Some(found) = found else {
        return Err(Failure::Request(format!("there is no job {name:?}; `sinew job list` shows those there are")));
    };
    Known::read(&found).map_err(|damaged| Failure::Request(damaged.to_string()))
}

/// One round for one job. Returns whether there was something to do.
pub(super) async fn round(link: &Link, known: &Known, prng: &mut Prng) -> Result<bool, Failure> {
    cluster_time::synchronize(link).await?;
    if !keeper::may_need(known, now_ms()) {
        return Ok(false);
    }
    let (_, result) = link.ask(&keeper::look(known, prng)).await?;
    let jobs = match known.job.state {
        JobState::Waiting | JobState::Ended => others(link).await?,
        _ => keeper::Jobs::new(),
    };
    let steps = keeper::steps(known, &jobs, result, now_ms(), prng);
    let steps = steps.map_err(|damaged| Failure::Request(damaged.to_string()))?;
    let is_busy = !steps.is_empty();
    for step in steps {
        // One without an answer is seen, or missed, in the next round.
        if let Answer::Refused(reason) = link.send(&step).await {
            return Err(Failure::Request(reason));
        }
    }
    Ok(is_busy)
}

/// All jobs.
pub(super) async fn others(link: &Link) -> Result<keeper::Jobs, Failure> {
    let mut kvs = Vec::new();
    let request = mvcc::RangeRequest { limit: 1000, ..keeper::list() };
    link.pages(request, |kv| {
        kvs.push(kv);
        Ok(())
    })
    .await?;
    // A damaged one is explained to whoever asks for it by name.
    Ok(keeper::listed(&kvs).0)
}

/// Takes rounds until the job is in one of these states, or gone.
pub(super) async fn until(
    link: &Link,
    name: &str,
    is_reached: impl Fn(JobState) -> bool,
) -> Result<Option<Known>, Failure> {
    let mut prng = Prng::new(now_ms());
    loop {
        let Some(found) = link.get(keys::job(name)).await? else { return Ok(None) };
        let known = Known::read(&found).map_err(|damaged| Failure::Request(damaged.to_string()))?;
        if is_reached(known.job.state) {
            return Ok(Some(known));
        }
        if !round(link, &known, &mut prng).await? {
            sleep(PAUSE).await;
        }
    }
}

/// Changes a job, again if somebody else did at the same time.
pub(super) async fn change(
    link: &Link,
    name: &str,
    step: impl Fn(&Known) -> Result<mvcc::Txn, Failure>,
) -> Result<(), Failure> {
    loop {
        let known = job(link, name).await?;
        let txn = step(&known)?;
        debug_assert!(txn.success.iter().any(|op| matches!(op, Op::Put(_))), "a change writes the definition");
        match link.send(&txn).await {
            Answer::Done(_, result) if result.succeeded => return Ok(()),
            Answer::Done(..) => {}
            Answer::Refused(reason) => return Err(Failure::Request(reason)),
            Answer::Unknown => {
                return Err(Failure::Request(format!(
                    "{}; whether the job was changed is not known: `sinew job status {name}` tells",
                    link.trouble()
                )));
            }
        }
    }
}

/// Changes a job that is in this state; in another, somebody has done it before.
pub(super) async fn change_if(
    link: &Link,
    name: &str,
    state: JobState,
    step: impl Fn(&Known) -> mvcc::Txn,
) -> Result<(), Failure> {
    loop {
        let known = job(link, name).await?;
        if known.job.state != state {
            return Ok(());
        }
        if let Answer::Refused(reason) = link.send(&step(&known)).await {
            return Err(Failure::Request(reason));
        }
    }
}

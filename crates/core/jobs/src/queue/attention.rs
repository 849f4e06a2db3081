//! Decides when a queue needs its owner, from its backlog.

use super::backlog::Backlog;

/// How long ready tasks may wait without a worker, as during a deployment or a start from zero.
const UNSERVED_MS_MAX: u64 = 30_000;

/// Why a queue needs its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attention {
    /// So many tasks have failed permanently, and so many wait for a retry.
    Failing(u64, u64),
    /// So many tasks are ready, and no worker is connected.
    Unserved(u64),
}

/// What needs attention in a queue. `before` is its previous count: a single retry that soon succeeds needs none.
#[must_use]
pub fn needed(now: &Backlog, before: Option<&Backlog>, is_open: bool) -> Vec<Attention> {
    let mut found = Vec::new();
    let keeps_retrying = now.retrying > 0 && before.is_some_and(|before| before.retrying + before.failed > 0);
    if now.failed > 0 || keeps_retrying {
        found.push(Attention::Failing(now.failed, now.retrying));
    }
    if is_open && now.workers == 0 && now.running == 0 && now.oldest_age_ms >= UNSERVED_MS_MAX {
        found.push(Attention::Unserved(now.ready));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reminders_a_single_retry_and_a_pause_need_no_attention() {
        let reminders = Backlog { delayed: 50, ..Backlog::default() };
        let retrying = Backlog { retrying: 50, ..reminders };
        assert_eq!(needed(&reminders, Some(&reminders), true), []);
        assert_eq!(needed(&retrying, Some(&reminders), true), []);
        assert_eq!(needed(&retrying, Some(&retrying), true), [Attention::Failing(0, 50)]);
        let failed = Backlog { failed: 50, ..reminders };
        assert_eq!(needed(&retrying, Some(&failed), true), [Attention::Failing(0, 50)], "they were replaced");
        assert_eq!(needed(&Backlog { failed: 1, ..reminders }, None, false), [Attention::Failing(1, 0)]);

        let waiting = Backlog { ready: 3, oldest_age_ms: UNSERVED_MS_MAX, ..Backlog::default() };
        assert_eq!(needed(&waiting, None, true), [Attention::Unserved(3)]);
        assert_eq!(needed(&waiting, None, false), []);
        assert_eq!(needed(&Backlog { workers: 1, ..waiting }, None, true), []);
        assert_eq!(needed(&Backlog { oldest_age_ms: 1, ..waiting }, None, true), []);
    }
}

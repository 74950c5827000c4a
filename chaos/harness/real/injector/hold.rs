//! The waits during and after a fault: for its duration, for writes while it lasts, and for the recovery from it.

use super::{FaultInjector, POLL_INTERVAL};
use crate::real::{
    gaps,
    recovery::{self, Impact, Recovery},
    scenario::Step,
};
use highwater_checker::history::Outages;
use std::time::Duration;
use tokio::time::Instant;

/// Time by which a fault is extended at most, until every partition with a working majority has accepted a write.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after a fault from which the cluster counts as not recovering at all.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

impl FaultInjector<'_> {
    /// Waits while an injected fault is in effect, and adds the step's kill to it. No write may depend on the
    /// `disabled` nodes. The caller ends the fault afterwards, so the history never claims `outages` that are over.
    pub(super) async fn hold(&mut self, step: &Step, disabled: &[u32], mut outages: Outages) -> anyhow::Result<()> {
        let started = Instant::now();
        let mut remaining = step.fault.duration().unwrap_or_default();
        self.load.record_outages(outages.clone());

        let mut killed = Vec::new();
        if let Some(who) = step.and_kill {
            self.wait(remaining / 3).await?;
            remaining -= remaining / 3;

            let (victims, leaders) = self.choose_victims(who).await?;
            for node in victims {
                killed.extend(self.target.managed()?.is_up(node)?.then_some(node));
            }
            self.kill(who, &killed, &leaders).await?;
            outages.stopped.extend(&killed);
            self.load.record_outages(outages);
        }

        if self.scenario.measure_recovery {
            let impact = self.observe_writes(started, remaining, &[disabled, &killed].concat()).await?;
            if !impact.stalled.is_empty() {
                let text =
                    format!("{step}: partitions {:?} had a working majority, but accepted no write", impact.stalled);
                self.results.failures.push(text);
            }
            self.impact = Impact { killed: killed.clone(), ..impact };
        } else {
            self.wait(remaining).await?;
        }

        self.load.record_outages(Outages::default());
        self.spawn(&killed)
    }

    /// Waits for the `remaining` time of a fault, and then until the partitions with a working majority accept writes.
    async fn observe_writes(
        &mut self,
        started: Instant,
        remaining: Duration,
        disabled: &[u32],
    ) -> anyhow::Result<Impact> {
        let injected = Instant::now();
        let expected = recovery::with_majority(&self.replicas, disabled);
        self.wait(remaining).await?;

        // Earlier acknowledgements prove nothing: a fault may stop writes only once the nodes have noticed it.
        let due = Instant::now();
        let counted_from = due - remaining / 4;
        let find_unwritten = |injector: &Self| {
            let acks = injector.load.acks();
            gaps::unrecovered_partitions(
                recovery::acked_after(&acks, counted_from),
                injector.scenario.partitions,
                injected,
            )
        };
        while find_unwritten(self).iter().any(|partition| expected.contains(partition))
            && due.elapsed() < PROGRESS_TIMEOUT
        {
            self.wait(POLL_INTERVAL).await?;
        }

        let unwritten = find_unwritten(self);
        let (stalled, without_majority) = unwritten.iter().copied().partition(|partition| expected.contains(partition));
        let gap = recovery::longest_gap(&self.load.acks(), &expected, started, Instant::now());
        Ok(Impact {
            killed: Vec::new(),
            lasted_ms: started.elapsed().as_millis(),
            writes_continued: unwritten.is_empty(),
            stalled,
            without_majority,
            write_gap_ms: gap.map(|gap| gap.as_millis()),
        })
    }

    /// Measures the recovery from the fault on `nodes` that has just ended. Returns whether the cluster recovered.
    pub(super) async fn measure_recovery(&mut self, step: &Step, nodes: Vec<u32>) -> anyhow::Result<bool> {
        let ended = Instant::now();
        let mut healthy_after = None;
        let (writable_after, health) = loop {
            let health = self.load.ensure_healthy(&self.target.cluster_file()?.nodes).await;
            healthy_after = health.is_ok().then(|| healthy_after.unwrap_or_else(|| ended.elapsed()));
            let writable_after = recovery::time_until_writable(&self.load.acks(), self.scenario.partitions, ended);
            if writable_after.and(healthy_after).is_some() || ended.elapsed() > RECOVERY_TIMEOUT {
                break (writable_after, health);
            }
            self.wait(POLL_INTERVAL).await?;
        };

        let unwritable = writable_after.is_none().then(|| "a partition accepts no write".to_owned());
        for reason in unwritable.into_iter().chain(health.err().map(|error| format!("{error:#}"))) {
            self.results
                .failures
                .push(format!("{step}: no recovery within {} s: {reason}", RECOVERY_TIMEOUT.as_secs()));
        }
        self.results.recoveries.push(Recovery {
            fault: step.clone(),
            nodes,
            impact: std::mem::take(&mut self.impact),
            writable_after_ms: writable_after.map(|time| time.as_millis()),
            healthy_after_ms: healthy_after.map(|time| time.as_millis()),
        });
        Ok(writable_after.and(healthy_after).is_some())
    }
}

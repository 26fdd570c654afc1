//! Compares a cluster's health verdicts with what its clients experience.
//!
//! The caller reports events in the order of their times, which may have any origin.

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

use crate::{Verdict, Violation};

/// A cluster must not be called healthy once requests have failed for this long.
pub const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// A cluster must be called healthy once all faults and repairs have been over for this long.
pub const RECOVERY_MAX: Duration = Duration::from_secs(60);

/// After this time without a request, the target may have recovered unnoticed.
const GAP_MAX: Duration = Duration::from_secs(10);

/// A store samples its health at this interval, so no verdict can show a younger fault.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The time within which a verdict shows a fault that stops a region: the store's progress timeout,
/// and the delay before the scheduler believes a sick store.
const DETECTION_MAX: Duration = Duration::from_secs(15);

/// Checks health verdicts in both directions. `T` is the target of a request, such as a key range.
#[derive(Debug)]
pub struct HealthChecker<T> {
    outages: BTreeMap<T, Outage>,
    repaired_at: Option<Duration>,
}

/// An unbroken run of failed requests.
#[derive(Clone, Copy, Debug)]
struct Outage {
    first: Duration,
    last: Duration,
    /// The first healthy verdict from `visible_at` on. It was wrong if a later request fails.
    healthy_at: Option<Duration>,
    /// The time from which a verdict must show the outage.
    visible_at: Duration,
    report: Report,
}

/// What the verdicts have said about an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Report {
    Missing,
    Shown,
    /// The verdict has become healthy again, at a time at which it was allowed to.
    Withdrawn,
}

impl<T> Default for HealthChecker<T> {
    fn default() -> HealthChecker<T> {
        HealthChecker { outages: BTreeMap::new(), repaired_at: None }
    }
}

impl<T: Ord + Debug> HealthChecker<T> {
    /// Records a successful request.
    pub fn on_success(&mut self, target: &T) {
        self.outages.remove(target);
    }

    /// Records a failed request.
    ///
    /// # Errors
    /// Returns a violation if the failure shows that an earlier healthy verdict was wrong.
    pub fn on_failure(&mut self, target: T, sent_at: Duration, now: Duration) -> Verdict {
        let ongoing = self.outages.remove(&target).filter(|it| sent_at <= it.last + GAP_MAX);
        let outage = ongoing.unwrap_or(Outage {
            first: now,
            last: now,
            healthy_at: None,
            visible_at: now + OUTAGE_MAX,
            report: Report::Missing,
        });
        if let Some(healthy_at) = outage.healthy_at
            && sent_at >= healthy_at
        {
            let details = format!(
                "{target:?} failed from {:?} to {now:?}, but the verdict at {healthy_at:?} was healthy",
                outage.first
            );
            return Err(Violation::new("an outage is not healthy", details));
        }
        self.outages.insert(target, Outage { last: now, ..outage });
        Ok(())
    }

    /// Records the start of a fault. If the fault can affect a target, later failures of that target
    /// say nothing about earlier verdicts, because it may have recovered in between. If the verdicts
    /// have already shown an earlier fault and its end, they need time to detect the new one.
    pub fn on_fault(&mut self, now: Duration, can_affect: impl Fn(&T) -> bool) {
        self.allow_alarms();
        for (target, outage) in &mut self.outages {
            if can_affect(target) {
                outage.healthy_at = None;
                let mut delay = SAMPLE_INTERVAL;
                if outage.report == Report::Withdrawn {
                    outage.report = Report::Missing;
                    delay = DETECTION_MAX;
                }
                outage.visible_at = outage.visible_at.max(now + delay);
            }
        }
    }

    /// Stops requiring healthy verdicts until the next repair. This excuses no outage.
    pub fn allow_alarms(&mut self) {
        self.repaired_at = None;
    }

    /// Records that all faults and repairs have ended. A repeated call keeps the first time.
    pub fn on_repaired(&mut self, now: Duration) {
        self.repaired_at.get_or_insert(now);
    }

    /// Records a verdict, which is healthy if it has no problems.
    ///
    /// # Errors
    /// Returns a violation if the verdict is a false alarm.
    pub fn on_verdict(&mut self, now: Duration, problems: &[String]) -> Verdict {
        for outage in self.outages.values_mut() {
            if !problems.is_empty() {
                outage.report = Report::Shown;
            } else if now >= outage.visible_at {
                outage.healthy_at.get_or_insert(now);
            } else if outage.report == Report::Shown {
                outage.report = Report::Withdrawn;
            }
        }

        if let Some(repaired_at) = self.repaired_at
            && !problems.is_empty()
            && now >= repaired_at + RECOVERY_MAX
        {
            let details = format!("repaired at {repaired_at:?}, but at {now:?}: {problems:?}");
            return Err(Violation::new("a repaired cluster is healthy", details));
        }
        Ok(())
    }

    /// Returns true if the requests for some target have been failing for [`OUTAGE_MAX`].
    pub fn is_outage(&self, now: Duration) -> bool {
        self.outages.values().any(|it| it.last >= it.first + OUTAGE_MAX && now <= it.last + GAP_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks one event per 5 s: a `f`ailure, a `s`uccess, a `h`ealthy or `u`nhealthy verdict, a
    /// `r`epair or a fault (`x`).
    fn passes(events: &str) -> bool {
        let mut checker = HealthChecker::default();
        events.chars().zip(0..).all(|(event, step)| {
            let now = Duration::from_secs(5 * step);
            match event {
                'f' => return checker.on_failure("key", now, now).is_ok(),
                'h' => return checker.on_verdict(now, &[]).is_ok(),
                'u' => return checker.on_verdict(now, &["down".to_owned()]).is_ok(),
                's' => checker.on_success(&"key"),
                'r' => checker.on_repaired(now),
                _ => checker.on_fault(now, |_| false),
            }
            true
        })
    }

    #[test]
    fn only_wrong_verdicts_are_violations() {
        for events in ["ffffffhf", "ruuuuuuuuuuuu", "rhhhhhrhhhhhhu"] {
            assert!(!passes(events), "{events}");
        }
        for events in ["fffffhfuf", "ffffffhsf", "ffuuffhf", "ruuuuuuuuuuuh", "rxuuuuuuuuuuuu"] {
            assert!(passes(events), "{events}");
        }
    }

    /// Returns a checker that has just seen a healthy verdict during outages of `a` and `b`.
    fn after_doubtful_verdict() -> HealthChecker<&'static str> {
        let mut checker = HealthChecker::default();
        for now in (0..=OUTAGE_MAX.as_secs()).map(Duration::from_secs) {
            checker.on_failure("a", now, now).unwrap();
            checker.on_failure("b", now, now).unwrap();
        }
        checker.on_verdict(OUTAGE_MAX, &[]).unwrap();
        checker
    }

    #[test]
    fn new_fault_excuses_only_outages_that_it_can_cause() {
        let mut checker = after_doubtful_verdict();
        checker.on_fault(OUTAGE_MAX, |&target| target == "a");
        assert!(checker.on_failure("a", OUTAGE_MAX, OUTAGE_MAX).is_ok());
        assert!(checker.on_failure("b", OUTAGE_MAX, OUTAGE_MAX).is_err());
    }

    #[test]
    fn new_fault_excuses_only_verdicts_that_cannot_show_it() {
        for (now, is_excused) in [(OUTAGE_MAX, true), (OUTAGE_MAX + SAMPLE_INTERVAL, false)] {
            let mut checker = after_doubtful_verdict();
            checker.on_fault(OUTAGE_MAX, |_| true);
            checker.on_verdict(now, &[]).unwrap();
            assert_eq!(checker.on_failure("a", now, now).is_ok(), is_excused);
        }
    }

    #[test]
    fn fault_after_a_reported_recovery_has_time_to_be_detected() {
        let second = Duration::from_secs;
        for (was_reported, verdict_at, is_excused) in
            [(true, 34, true), (true, 35, false), (false, 34, false)]
        {
            let mut checker = HealthChecker::default();
            for now in 0..verdict_at {
                checker.on_failure("a", second(now), second(now)).unwrap();
                match now {
                    10 if was_reported => {
                        checker.on_verdict(second(now), &["down".to_owned()]).unwrap()
                    }
                    15 => checker.on_verdict(second(now), &[]).unwrap(),
                    20 => checker.on_fault(second(now), |_| true),
                    _ => {}
                }
            }

            let now = second(verdict_at);
            checker.on_verdict(now, &[]).unwrap();
            assert_eq!(checker.on_failure("a", now, now).is_ok(), is_excused);
        }
    }

    #[test]
    fn allowing_alarms_excuses_no_outage() {
        let mut checker = after_doubtful_verdict();
        checker.allow_alarms();
        assert!(checker.on_failure("a", OUTAGE_MAX, OUTAGE_MAX).is_err());
    }
}

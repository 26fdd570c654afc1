//! Compares the matching with an exhaustive search.

use runtime::Rng;
use types::{ApiMode, ClusterId};

use super::*;
use crate::{Record, Scheduler, Selector, Store, rules::Rule};

/// The numbers of filled slots, right roles, filled voter slots and healthy assigned peers.
type Score = [usize; 4];

/// Scores an assignment. Returns `None` if it breaks a constraint or a count.
fn score(policy: &Policy, members: &[Member]) -> Option<Score> {
    let mut score = Score::default();
    let mut free: Vec<usize> = policy.rules.iter().map(|rule| rule.count).collect();
    for member in members {
        let Some(rule) = member.rule else { continue };
        free[rule] = free[rule].checked_sub(1).filter(|_| member.matches & (1 << rule) != 0)?;

        let votes = policy.rules[rule].selector.role != RuleRole::Learner;
        let points = [true, member.is_voter == Some(votes), votes, member.is_healthy];
        for (sum, point) in score.iter_mut().zip(points) {
            *sum += usize::from(point);
        }
    }
    Some(score)
}

/// Tries every assignment of the members from `next` on.
fn search(policy: &Policy, members: &mut [Member], next: usize) -> Option<Score> {
    let mut best = Some(score(policy, &members[..next])?);
    if next < members.len() {
        for rule in (0..policy.rules.len()).map(Some).chain([None]) {
            members[next].rule = rule;
            best = best.max(search(policy, members, next + 1));
        }
    }
    best
}

/// Returns the default policy of seven stores on three machines.
fn policy() -> Policy {
    let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
    for id in 0..7 {
        let address = format!("host{}:{id}", id % 3);
        scheduler.commit(Record::StorePut(Store { id: StoreId(id), address, ..Store::default() }));
    }
    scheduler.rule_view().compile(&Default::default(), 3).all.remove(0)
}

#[test]
fn fit_agrees_with_exhaustive_search() {
    let mut policy = policy();
    let mut rng = Rng::new(1);
    for _ in 0..5_000 {
        policy.rules.clear();
        for _ in 0..rng.range(1..=4) {
            let selector = Selector::new(RuleRole::ALL[rng.range(0..4) as usize], Vec::new());
            let count = rng.range(1..=3) as usize;
            policy.rules.push(Rule {
                selector,
                count,
                domains: policy.domains.clone(),
                required: None,
            });
        }

        let mut members = Vec::new();
        for id in 0..rng.range(0..=7) {
            members.push(Member {
                store: StoreId(id),
                position: id as usize,
                matches: rng.range(0..1 << policy.rules.len()) as RuleSet,
                is_voter: Some(rng.chance(0.7)),
                is_healthy: rng.chance(0.7),
                rule: None,
            });
        }

        let fit = Fit::new(&policy, members.clone());
        assert_eq!(score(&policy, &fit.members), search(&policy, &mut members, 0), "{fit:?}");
    }
}

#[test]
fn every_matching_peer_may_lead_while_a_slot_is_empty() {
    let mut policy = policy();
    let rule = |(role, count)| Rule {
        selector: Selector::new(role, Vec::new()),
        count,
        domains: policy.domains.clone(),
        required: None,
    };
    policy.rules = [(RuleRole::Leader, 1), (RuleRole::Follower, 2)].map(rule).into();

    let member = |(id, matches)| Member {
        store: StoreId(id),
        position: id as usize,
        matches,
        is_voter: Some(true),
        is_healthy: true,
        rule: None,
    };
    let fit = Fit::new(&policy, [(0, 0b01), (1, 0b01), (2, 0b11)].map(member).into());
    let roles = [0, 1, 2].map(|id| fit.best_role(StoreId(id)));
    assert_eq!(roles, [RuleRole::Leader, RuleRole::Leader, RuleRole::Follower]);
}

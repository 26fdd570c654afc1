//! Moves replicas apart if they needlessly share a failure domain.
//!
//! Five replicas in three zones always share some, and the patrol must not search all stores for each
//! such region. Regions whose peers are in the same domains have the same *shape*, and share one
//! search per batch. That search tries only one store from each domain.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use types::StoreId;

use super::Repair;
use crate::{
    RegionInfo,
    rules::Policy,
    schedule::{filter::Readiness, fit::Fit, operator::Change, view::ClusterView},
};

pub(super) fn check(view: &ClusterView<'_>, region: &RegionInfo, fit: &Fit<'_>) -> Option<Repair> {
    let level = fit.overlap.deepest_level()?;
    if !is_improvable(view, fit, level) {
        return None;
    }

    // Among equally isolated peers, prefer moving a follower over the leader.
    let mut sources: Vec<StoreId> = fit.members.iter().map(|member| member.store).collect();
    sources.retain(|&store| view.is_stable(region, fit, store));
    sources.sort_by_cached_key(|&store| {
        let is_busy = view.filter_peer_source(store).is_some();
        (fit.without(store).overlap, is_busy, region.is_led_by(store), Reverse(view.fill(store, 0)))
    });

    sources.into_iter().find_map(|from| {
        let better = targets(view).filter_map(|(to, readiness)| {
            view.budget.charge(fit.policy.rules.len());
            let after = fit.moved(from, to);
            (after.overlap < fit.overlap && view.can_hold(region, to, fit, &after)).then_some((
                to,
                readiness,
                after.overlap,
            ))
        });
        let (to, ..) = better.min_by_key(|&(to, readiness, overlap)| {
            (overlap, view.target_rank(region, to, readiness, true))
        })?;
        Some(("move-to-better-location", Change::Replace { from, to }))
    })
}

pub(super) fn targets(view: &ClusterView<'_>) -> impl Iterator<Item = (StoreId, Readiness)> {
    view.candidates().iter().copied().filter(|(_, readiness)| *readiness < Readiness::Later)
}

/// Returns whether a move may reduce the overlap. The levels below `level` have no overlap to reduce.
fn is_improvable(view: &ClusterView<'_>, fit: &Fit<'_>, level: usize) -> bool {
    let policy = fit.policy;

    // A sum does not depend on the order of the peers. A peer on a target leaves one target fewer.
    let mut shape = 0u64;
    for member in &fit.members {
        let mut hasher = class(policy, member.position, level);
        let is_target = targets(view).any(|(store, _)| store == member.store);
        (policy.id, level, member.rule, member.is_voter, is_target).hash(&mut hasher);
        shape = shape.wrapping_add(hasher.finish());
    }

    let search = || {
        let mut tried = BTreeSet::new();
        let is_untried = |&store: &StoreId| {
            let position = policy.domains.position(store).expect("a target should be registered");
            fit.member(store).is_none() && tried.insert(class(policy, position, level).finish())
        };
        targets(view).map(|(store, _)| store).filter(is_untried).any(|to| {
            view.budget.charge(fit.members.len());
            let mut moves = fit.members.iter().map(|from| fit.moved(from.store, to));
            moves.any(|after| {
                after.quality() >= fit.quality() && after.overlap.may_beat(&fit.overlap, level)
            })
        })
    };
    *view.improvable.borrow_mut().entry(shape).or_insert_with(search)
}

/// Hashes all that tells the store at `position` from other stores, down to `level`.
pub(super) fn class(policy: &Policy, position: usize, level: usize) -> DefaultHasher {
    let mut hasher = DefaultHasher::new();
    (policy.matches[position], policy.domains.path(position, level)).hash(&mut hasher);
    for rule in policy.rules.iter().filter(|rule| !Arc::ptr_eq(&rule.domains, &policy.domains)) {
        rule.domains.path(position, level).hash(&mut hasher);
    }
    hasher
}

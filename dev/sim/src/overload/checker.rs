//! Judges a finished run by what its clients and operators saw.

use std::ops::Range;

use super::{Operation, Options, Role, Store};
use crate::{
    checker::{Verdict, Violation},
    swarm::SECOND,
    world::Time,
};

/// The time that the controllers get to react to the start or the end of the surge.
const REACTION: Time = 3 * SECOND;

/// The time after the surge from which operations must succeed again.
const RECOVERY: Time = 5 * SECOND;

/// The lowest goodput in the surge, relative to the capacity that failed operations leave.
const GOODPUT_MIN: f64 = 0.4;

/// The longest that a client which keeps retrying may take.
const LATENCY_MAX: Time = 7 * SECOND;

pub(super) fn check(options: &Options, operations: &[Operation], stores: &[Store]) -> Verdict {
    let started = |role: Role, period: Range<Time>| {
        operations.iter().filter(move |it| it.role == role && period.contains(&it.start))
    };
    let require = |holds: bool, property, details: String| {
        if holds {
            Ok(())
        } else {
            Err(Violation::new(property, format!("{details}; {options:?}")))
        }
    };
    let Range { start, end } = options.surge;
    let peak = start + REACTION..end;

    let failed =
        started(Role::Heavy, 0..start - SECOND).find(|it| it.was_rejected || it.has_failed);
    require(failed.is_none(), "a normal load loses nothing", format!("{failed:?}"))?;

    let after = || started(Role::Heavy, end + RECOVERY..options.end());
    let failures = after().filter(|it| it.has_failed).count();
    let details = format!("{failures} of {} operations fail", after().count());
    require(failures <= after().count() / 20, "the service recovers", details)?;

    let succeeded = started(Role::Heavy, peak.clone()).filter(|it| !it.has_failed).count();
    let goodput =
        (succeeded as u64 * SECOND) as f64 / (end - peak.start) as f64 / options.capacity();
    require(
        goodput >= GOODPUT_MIN * options.usable_share(),
        "a surge costs only the excess",
        format!("goodput {goodput:.2}"),
    )?;

    let rejected = started(Role::Light, peak.clone()).find(|it| it.was_rejected);
    require(rejected.is_none(), "a light client is not shed", format!("{rejected:?}"))?;

    for role in [Role::Persistent, Role::Background] {
        let is_late =
            |it: &&Operation| it.succeeded_at.is_none_or(|at| at > it.start + LATENCY_MAX);
        let late = started(role, 0..options.end()).find(is_late);
        require(late.is_none(), "no client starves", format!("{late:?}"))?;
    }

    let reports = || stores.iter().flat_map(|store| &store.reports);
    let is_named = reports().any(|(at, client)| *at < end && client.starts_with("10.0.0.1:100"));
    require(is_named, "overload is reported", "no store names the heavy client".to_owned())?;
    let needless = reports().find(|(at, _)| *at < peak.start || *at >= options.end());
    require(needless.is_none(), "only lasting overload is reported", format!("{needless:?}"))
}

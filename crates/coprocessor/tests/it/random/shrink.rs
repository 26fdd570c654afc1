//! Shrinks a failing test case.

use std::panic;

use proto::tipb::{Executor, Expr};
use sql_oracle::table::{all_entries, all_records};

use super::Case;

/// The maximum number of candidates to try.
const TRIES: usize = 3_000;

/// Returns the smallest failing case found, and its failure message.
pub(super) fn smallest(mut case: Case, mut mismatch: String) -> (Case, String) {
    // Disable the panic hook, because it would print a message for every candidate that panics.
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));

    let mut tries = 0;
    'smaller: loop {
        for candidate in candidates(&case) {
            tries += 1;
            if tries > TRIES {
                break 'smaller;
            }
            if let (_, Err(candidate_mismatch)) = candidate.run() {
                case = candidate;
                mismatch = candidate_mismatch;
                continue 'smaller;
            }
        }
        break;
    }

    panic::set_hook(hook);
    (case, mismatch)
}

/// Returns candidates that each omit or simplify part of `case`. Some candidates are invalid plans.
/// The coprocessor correctly rejects those, so they do not reproduce the failure.
fn candidates(case: &Case) -> Vec<Case> {
    let mut cases = Vec::new();
    let mut with = |change: &dyn Fn(&mut Case)| {
        let mut candidate = case.clone();
        change(&mut candidate);
        cases.push(candidate);
    };

    // Remove rows.
    let len = case.rows.len();
    for part in [len / 2, len / 4, len / 16, 1] {
        for from in (0..len).step_by(part.max(1)).take(if part == 1 { 40 } else { 16 }) {
            if part > 0 {
                with(&|case| drop(case.rows.drain(from..(from + part).min(len))));
            }
        }
    }

    // Remove executors, output columns and locks.
    for at in (1..case.plan.executors.len()).rev() {
        with(&|case| drop(case.plan.executors.remove(at)));
        with(&|case| {
            case.plan.executors.remove(at);
            case.plan.output_offsets = vec![0];
        });
    }
    if case.plan.output_offsets.len() > 1 {
        for at in 0..case.plan.output_offsets.len() {
            with(&|case| {
                case.plan.output_offsets.remove(at);
            });
        }
    }
    if !case.locked.is_empty() {
        with(&|case| case.locked.clear());
    }

    // Simplify the key ranges.
    let scan = &case.plan.executors[0];
    let all = match &scan.idx_scan {
        Some(scan) => all_entries(case.table.id, scan.index_id()),
        None => all_records(case.table.id),
    };
    if case.ranges[..] != [all.clone()] {
        with(&|case| case.ranges = vec![all.clone()]);
    }
    if case.ranges.len() > 1 {
        for at in 0..case.ranges.len().min(40) {
            with(&|case| drop(case.ranges.remove(at)));
        }
    }

    // Remove or simplify expressions.
    for at in 1..case.plan.executors.len() {
        for (list, len) in
            lists(&mut case.plan.executors[at].clone()).iter().map(|l| l.len()).enumerate()
        {
            for item in 0..len {
                if len > 1 || list == 1 {
                    with(&|case| {
                        drop(lists(&mut case.plan.executors[at])[list].remove(item));
                    });
                }
                let children = lists(&mut case.plan.executors[at].clone())[list][item].clone();
                for simpler in simpler(&children) {
                    with(&|case| {
                        lists(&mut case.plan.executors[at])[list][item] = simpler.clone();
                    });
                }
            }
        }
    }
    cases
}

/// Returns the expression lists of an executor.
fn lists(executor: &mut Executor) -> Vec<&mut Vec<Expr>> {
    let selection = executor.selection.as_mut().map(|selection| &mut selection.conditions);
    let projection = executor.projection.as_mut().map(|projection| &mut projection.exprs);
    let mut lists: Vec<_> = selection.into_iter().chain(projection).collect();
    if let Some(aggregation) = &mut executor.aggregation {
        lists.extend([&mut aggregation.agg_func, &mut aggregation.group_by]);
    }
    lists
}

/// Returns the variants of `expr` in which one function call is replaced by one of its arguments.
fn simpler(expr: &Expr) -> Vec<Expr> {
    let mut simpler = if expr.sig.is_some() { expr.children.clone() } else { Vec::new() };
    for (at, child) in expr.children.iter().enumerate() {
        for child in self::simpler(child) {
            let mut expr = expr.clone();
            expr.children[at] = child;
            simpler.push(expr);
        }
    }
    simpler
}

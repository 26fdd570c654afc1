//! A row-at-a-time reference implementation of plan execution. It follows the protocol
//! specification and the MySQL manual, and shares no code with the crate under test.
//!
//! [`expect`] runs a plan over the entries of a [`table`], and [`Expected::check`] compares an
//! actual outcome with the result. The expectation allows for every valid outcome. Tied rows may
//! come in any order ([`Tie`]), and some warnings are optional ([`SideEffects`]). Behaviour that
//! neither the specification nor the manual defines is [`Failure::Unspecified`].
#![forbid(unsafe_code)]
#![allow(missing_docs, clippy::unwrap_used, reason = "only tests use this crate")]

pub mod eval;
mod group;
pub mod outcome;
pub mod plan;
pub mod table;
pub mod value;

use std::collections::{BTreeMap, HashMap};

use proto::tipb::{Aggregation, ColumnInfo, DagRequest, ExecType, Executor, Expr, TopN};
use types::KeyRange;

use eval::{Eval, Failure, SideEffects};
use plan::kind_of;
use table::{Entry, handle_value};
use value::{Kind, Value};

pub type Cells = Vec<Value>;

/// A set of rows whose relative order is unspecified. The output must continue with `take` of these
/// rows, but may choose any of them in any order.
#[derive(Clone, Debug)]
pub struct Tie {
    rows: Vec<Cells>,
    take: usize,
}

/// The expected outcome of a plan.
#[derive(Clone, Debug)]
pub struct Expected {
    kinds: Vec<Kind>,
    ties: Vec<Tie>,
    /// The reason why execution stops after the rows in `ties`, if any.
    pub failure: Option<Failure>,
    /// Whether the requested ranges contain a lock.
    has_lock: bool,
    /// Whether a limit ends the plan early. If so, warnings are not checked, because their number
    /// depends on how many rows the implementation reads ahead.
    ends_early: bool,
    pub side_effects: SideEffects,
}

/// Computes the expected outcome of `plan` over `ranges`. `entries` must be in key order, and
/// `locked` lists the keys locked by other transactions.
pub fn expect(
    plan: &DagRequest,
    ranges: &[KeyRange],
    entries: &[Entry],
    locked: &[Vec<u8>],
) -> Expected {
    let mut expected = Expected {
        kinds: Vec::new(),
        ties: Vec::new(),
        failure: None,
        has_lock: false,
        ends_early: false,
        side_effects: SideEffects::default(),
    };

    if let Err(failure) = expected.run_plan(plan, ranges, entries, locked) {
        let has_zero_limit = |executor: &Executor| {
            let limit = executor.limit.as_ref().map(|limit| limit.limit());
            limit.or_else(|| executor.top_n.as_ref().map(|top_n| top_n.limit())) == Some(0)
        };
        let is_valid = !matches!(failure, Failure::Invalid(_));
        expected.failure = Some(if plan.executors.iter().any(has_zero_limit) && is_valid {
            Failure::Unspecified("error in a plan with LIMIT 0")
        } else {
            failure
        });
    }
    expected
}

fn invalid(message: impl Into<String>) -> Failure {
    Failure::Invalid(message.into())
}

impl Expected {
    fn scan(
        &mut self,
        executor: &Executor,
        ranges: &[KeyRange],
        entries: &[Entry],
        locked: &[Vec<u8>],
    ) -> Result<(), Failure> {
        let (columns, desc): (&[ColumnInfo], bool) = match (&executor.tbl_scan, &executor.idx_scan)
        {
            (Some(scan), None) => (&scan.columns, scan.desc()),
            (None, Some(scan)) => (&scan.columns, scan.desc()),
            _ => return Err(invalid("first executor is not a scan")),
        };
        let is_handle = |column: &ColumnInfo| column.pk_handle() || column.column_id() == -1;
        for column in columns {
            let kind = Kind::of(column.tp(), column.flag() as u32);
            self.kinds.push(kind.ok_or_else(|| invalid("unsupported column type"))?);
        }

        if ranges.is_empty() || ranges.iter().any(|range| range.end <= range.start) {
            return Err(invalid("missing or empty key range"));
        }
        let mut ranges: Vec<_> = ranges.iter().collect();
        if desc {
            ranges.reverse();
        }

        for range in ranges {
            let mut inside: Vec<_> =
                entries.iter().filter(|entry| range.contains(&entry.key)).collect();
            let mut locks: Vec<_> = locked.iter().filter(|key| range.contains(key)).collect();
            if desc {
                inside.reverse();
                locks.sort_by(|a, b| b.cmp(a));
            } else {
                locks.sort();
            }
            self.has_lock |= !locks.is_empty();

            // The scan returns the rows that precede the first lock.
            for entry in inside {
                let is_past_lock = |lock: &&Vec<u8>| {
                    if desc { entry.key <= **lock } else { **lock <= entry.key }
                };
                if self.failure.is_some() || locks.first().is_some_and(is_past_lock) {
                    break;
                }

                let cell = |(at, column): (usize, &ColumnInfo)| {
                    if is_handle(column) {
                        return Ok(handle_value(entry.handle, self.kinds[at]));
                    }
                    let found = entry.columns.iter().find(|(id, _)| *id == column.column_id());
                    match (found, column.default_val()) {
                        (Some((_, value)), _) => Ok(value.clone()),
                        (None, b"") => Ok(Value::Null),
                        (None, mut default) => Value::read(&mut default).map_err(invalid),
                    }
                };
                let row = columns.iter().enumerate().map(cell).collect::<Result<_, _>>()?;
                self.ties.push(Tie { rows: vec![row], take: 1 });
            }

            if !locks.is_empty() {
                self.failure.get_or_insert(Failure::Locked);
            }
        }
        Ok(())
    }

    fn run_plan(
        &mut self,
        plan: &DagRequest,
        ranges: &[KeyRange],
        entries: &[Entry],
        locked: &[Vec<u8>],
    ) -> Result<(), Failure> {
        let (scan, rest) = plan.executors.split_first().ok_or_else(|| invalid("no executors"))?;
        self.scan(scan, ranges, entries, locked)?;
        for executor in rest {
            self.run(executor, plan.flags())?;
        }
        self.output(&plan.output_offsets)
    }

    fn run(&mut self, executor: &Executor, flags: u64) -> Result<(), Failure> {
        let missing = || invalid("executor is missing its message");
        match executor.tp() {
            ExecType::TypeSelection => {
                let selection = executor.selection.as_ref().ok_or_else(missing)?;
                self.select(&selection.conditions, flags)
            }
            ExecType::TypeProjection => {
                let projection = executor.projection.as_ref().ok_or_else(missing)?;
                self.project(&projection.exprs, flags)
            }
            ExecType::TypeAggregation | ExecType::TypeStreamAgg => {
                let aggregation = executor.aggregation.as_ref().ok_or_else(missing)?;
                let streamed = aggregation.streamed() || executor.tp() == ExecType::TypeStreamAgg;
                self.aggregate(aggregation, streamed, flags)
            }
            ExecType::TypeTopN => self.top_n(executor.top_n.as_ref().ok_or_else(missing)?, flags),
            ExecType::TypeLimit => {
                self.limit(executor.limit.as_ref().ok_or_else(missing)?.limit());
                Ok(())
            }
            other => Err(invalid(format!("unexpected executor {other:?} after the scan"))),
        }
    }

    /// Applies `change` to each row, and drops the rows for which `change` returns `None`. Stops at
    /// the first row that fails.
    fn transform(
        &mut self,
        flags: u64,
        mut change: impl FnMut(&mut Eval<'_>, Cells) -> Result<Option<Cells>, Failure>,
    ) -> Result<(), Failure> {
        let mut eval = Eval {
            kinds: &self.kinds,
            flags,
            side_effects: &mut self.side_effects,
            optional: false,
        };

        let mut ties = Vec::new();
        for tie in std::mem::take(&mut self.ties) {
            let input_len = tie.rows.len();
            let mut rows = Vec::new();
            for row in tie.rows {
                match change(&mut eval, row) {
                    Ok(row) => rows.extend(row),
                    Err(_) if input_len > 1 => {
                        return Err(Failure::Unspecified("error in a tied row"));
                    }
                    Err(failure) => {
                        self.ties = ties;
                        self.failure = Some(failure);
                        return Ok(());
                    }
                }
            }

            if tie.take < input_len && rows.len() < input_len {
                return Err(Failure::Unspecified("filter after a limit that splits tied rows"));
            }
            let take = tie.take.min(rows.len());
            ties.push(Tie { rows, take });
        }

        self.ties = ties;
        Ok(())
    }

    fn select(&mut self, conditions: &[Expr], flags: u64) -> Result<(), Failure> {
        eval::check_all(conditions, &self.kinds)?;

        self.transform(flags, |eval, row| {
            let mut passes = true;
            for condition in conditions {
                // After a NULL condition, an implementation may skip the remaining conditions.
                eval.optional = !passes;
                match eval.passes(condition, &row) {
                    Ok(Some(false)) => return Ok(None),
                    Ok(is) => passes &= is.is_some(),
                    Err(_) if !passes => {
                        return Err(Failure::Unspecified("error after a NULL condition"));
                    }
                    Err(failure) => return Err(failure),
                }
            }
            eval.optional = false;
            Ok(passes.then_some(row))
        })
    }

    fn project(&mut self, exprs: &[Expr], flags: u64) -> Result<(), Failure> {
        eval::check_all(exprs, &self.kinds)?;
        self.transform(flags, |eval, row| eval.values(exprs, &row).map(Some))?;
        self.kinds = exprs.iter().map(kind_or_invalid).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn limit(&mut self, limit: u64) {
        let mut remaining = usize::try_from(limit).unwrap_or(usize::MAX);
        let before: usize = self.ties.iter().map(|tie| tie.take).sum();
        if remaining <= before {
            // The limit is reached first, so a later failure never occurs.
            self.failure = None;
            self.ends_early = true;
        }
        for tie in &mut self.ties {
            tie.take = tie.take.min(remaining);
            remaining -= tie.take;
        }
        self.ties.retain(|tie| tie.take > 0);
    }

    /// Takes all rows as the input of a blocking executor (TopN or aggregation). Also returns
    /// whether the order of the rows is deterministic.
    fn take_all_rows(&mut self) -> Result<(Vec<Cells>, bool), Failure> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        if self.ties.iter().any(|tie| tie.take < tie.rows.len()) {
            return Err(Failure::Unspecified(
                "blocking executor after a limit that splits tied rows",
            ));
        }
        let ordered = self.ties.iter().all(|tie| tie.rows.len() == 1);
        let ties = std::mem::take(&mut self.ties);
        Ok((ties.into_iter().flat_map(|tie| tie.rows).collect(), ordered))
    }

    fn top_n(&mut self, top_n: &TopN, flags: u64) -> Result<(), Failure> {
        let exprs: Vec<Expr> = top_n.order_by.iter().filter_map(|by| by.expr.clone()).collect();
        eval::check_all(&exprs, &self.kinds)?;
        if exprs.len() < top_n.order_by.len() {
            return Err(invalid("order-by item has no expression"));
        }

        let (rows, _) = self.take_all_rows()?;
        let mut eval = Eval {
            kinds: &self.kinds,
            flags,
            side_effects: &mut self.side_effects,
            optional: false,
        };
        let mut keyed = Vec::new();
        for row in rows {
            keyed.push((eval.values(&exprs, &row)?, row));
        }

        // Rows with equal sort keys may appear in any order, so they form one tie.
        let order = |a: &Cells, b: &Cells| {
            let by_item = top_n.order_by.iter().enumerate().map(|(at, by)| {
                let order = a[at].order(&b[at]);
                if by.desc() { order.reverse() } else { order }
            });
            by_item.fold(std::cmp::Ordering::Equal, std::cmp::Ordering::then)
        };
        keyed.sort_by(|(a, _), (b, _)| order(a, b));
        for tied in keyed.chunk_by(|(a, _), (b, _)| order(a, b).is_eq()) {
            let rows = tied.iter().map(|(_, row)| row.clone()).collect();
            self.ties.push(Tie { rows, take: tied.len() });
        }

        // TopN consumes its whole input, so its limit ends the plan early only if the limit is 0.
        let ends_early = self.ends_early;
        self.limit(top_n.limit());
        self.ends_early = ends_early || top_n.limit() == 0;
        Ok(())
    }

    fn aggregate(
        &mut self,
        aggregation: &Aggregation,
        streamed: bool,
        flags: u64,
    ) -> Result<(), Failure> {
        let functions = &aggregation.agg_func;
        for expr in functions.iter().flat_map(|function| &function.children) {
            eval::check(expr, &self.kinds)?;
        }
        eval::check_all(&aggregation.group_by, &self.kinds)?;
        let kinds = group::kinds(aggregation)?;

        let (rows, ordered) = self.take_all_rows()?;
        let mut eval = Eval {
            kinds: &self.kinds,
            flags,
            side_effects: &mut self.side_effects,
            optional: false,
        };

        let mut groups: Vec<(Cells, Vec<group::Arguments>)> = Vec::new();
        let mut group_indexes: HashMap<Vec<u8>, usize> = HashMap::new();
        for row in rows {
            let key = eval.values(&aggregation.group_by, &row)?;
            let arguments =
                functions.iter().map(|function| group::arguments(&mut eval, function, &row));
            let arguments = arguments.collect::<Result<_, _>>()?;

            let at = *group_indexes.entry(identity(&key)).or_insert(groups.len());
            if streamed && at + 1 < groups.len() {
                return Err(Failure::Unspecified("stream aggregation over unsorted input"));
            }
            if at == groups.len() {
                groups.push((key, Vec::new()));
            }
            groups[at].1.push(arguments);
        }

        let mut results = Vec::new();
        for (key, rows) in groups {
            let mut result = Vec::new();
            for (at, function) in functions.iter().enumerate() {
                let arguments: Vec<_> = rows.iter().map(|row| &row[at][..]).collect();
                result.extend(group::fold(function, &arguments, ordered)?);
            }
            result.extend(key);
            results.push(result);
        }

        // Only stream aggregation over ordered input has a defined output order.
        self.kinds = kinds;
        let take = results.len();
        self.ties = if streamed && ordered {
            results.into_iter().map(|row| Tie { rows: vec![row], take: 1 }).collect()
        } else if take == 0 {
            Vec::new()
        } else {
            vec![Tie { rows: results, take }]
        };
        Ok(())
    }

    fn output(&mut self, offsets: &[u32]) -> Result<(), Failure> {
        let offsets: Vec<_> = offsets.iter().map(|&at| at as usize).collect();
        if offsets.iter().any(|&at| self.kinds.len() <= at) {
            return Err(invalid("output offset is out of range"));
        }
        for row in self.ties.iter_mut().flat_map(|tie| &mut tie.rows) {
            *row = offsets.iter().map(|&at| row[at].clone()).collect();
        }
        self.kinds = offsets.iter().map(|&at| self.kinds[at]).collect();
        Ok(())
    }
}

fn kind_or_invalid(expr: &Expr) -> Result<Kind, Failure> {
    kind_of(expr).ok_or_else(|| invalid("expression has no supported type"))
}

fn identity(values: &[Value]) -> Vec<u8> {
    let mut identity = Vec::new();
    for value in values {
        value.identify(&mut identity);
    }
    identity
}

impl Expected {
    /// Returns whether the outcome is implementation-defined.
    pub fn is_unspecified(&self) -> bool {
        matches!(self.failure, Some(Failure::Unspecified(_)))
    }

    /// Checks an actual outcome against the expectation, and describes any mismatch.
    pub fn check(&self, outcome: &outcome::Outcome) -> Result<(), String> {
        use outcome::Outcome;
        match (&self.failure, outcome) {
            (Some(Failure::Unspecified(_)), _) => Ok(()),
            (_, Outcome::Locked) if self.has_lock => Ok(()),
            // A row before the lock may have raised an error first.
            (Some(Failure::Locked), Outcome::EvalError { .. }) => Ok(()),
            (Some(Failure::Value(code)), Outcome::EvalError { code: found, .. })
                if code == found =>
            {
                Ok(())
            }
            (Some(Failure::Invalid(_)), Outcome::Rejected(_)) => Ok(()),
            (None, Outcome::Rows(result)) => {
                self.compare_rows(&result.rows)?;
                self.compare_warnings(&result.warnings)
            }
            (None, other) => Err(format!("expected rows, got {}", other.brief())),
            (Some(failure), other) => Err(format!("expected {failure:?}, got {}", other.brief())),
        }
    }

    fn compare_rows(&self, rows: &[Cells]) -> Result<(), String> {
        let expected: usize = self.ties.iter().map(|tie| tie.take).sum();
        if rows.len() != expected {
            return Err(format!("expected {expected} rows, got {}", rows.len()));
        }

        let mut rest = rows;
        for tie in &self.ties {
            let (rows, after) = rest.split_at(tie.take);
            rest = after;

            // Tied rows may appear in any order, so compare them as multisets.
            let mut remaining: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
            for row in &tie.rows {
                *remaining.entry(identity(row)).or_default() += 1;
            }
            for row in rows {
                match remaining.get_mut(&identity(row)) {
                    Some(remaining @ 1..) => *remaining -= 1,
                    _ => {
                        let examples: Vec<_> = tie.rows.iter().take(3).collect();
                        return Err(format!(
                            "unexpected row {row:?}, expected one of {examples:?}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    fn compare_warnings(&self, warnings: &BTreeMap<i32, usize>) -> Result<(), String> {
        let required = &self.side_effects.warnings;
        for code in required.keys().chain(warnings.keys()) {
            let of = |warnings: &BTreeMap<i32, usize>| warnings.get(code).copied().unwrap_or(0);
            let min = of(required);
            let found = of(warnings);
            let max = min + of(&self.side_effects.optional_warnings);
            if !self.ends_early && !(min..=max).contains(&found) {
                return Err(format!(
                    "expected {min} to {max} warnings with code {code}, got {found}"
                ));
            }
        }
        Ok(())
    }
}

//! Formats test cases for failure messages.

use std::fmt::Write;

use proto::tipb::{ExecType, Executor, Expr, ExprType};
use sql_oracle::{
    eval::{Eval, SideEffects},
    plan::kind_of,
};

use super::Case;

/// Formats a case: one line per executor, followed by the ranges, locks, table and rows.
pub(super) fn case(case: &Case) -> String {
    let mut out = String::new();
    for step in &case.plan.executors {
        writeln!(out, "{}", executor(step)).unwrap();
    }
    let plan = &case.plan;
    writeln!(out, "output offsets {:?}, flags {}", plan.output_offsets, plan.flags()).unwrap();
    for range in &case.ranges {
        writeln!(out, "range [{}, {})", hex(&range.start), hex(&range.end)).unwrap();
    }
    for key in &case.locked {
        writeln!(out, "{} is locked", hex(key)).unwrap();
    }
    writeln!(out, "{:?}", case.table).unwrap();
    for row in &case.rows {
        writeln!(out, "{row:?}").unwrap();
    }
    out
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn executor(step: &Executor) -> String {
    let exprs = |exprs: &[Expr]| exprs.iter().map(expr).collect::<Vec<_>>().join(", ");
    let columns = |columns: &[proto::tipb::ColumnInfo]| {
        let ids = columns.iter().map(|column| column.column_id().to_string());
        ids.collect::<Vec<_>>().join(", ")
    };

    if let Some(scan) = &step.tbl_scan {
        return format!("table scan of columns {}, desc: {}", columns(&scan.columns), scan.desc());
    }
    if let Some(scan) = &step.idx_scan {
        let desc = scan.desc();
        let unique = scan.unique();
        let columns = columns(&scan.columns);
        return format!(
            "index scan {} of columns {columns}, desc: {desc}, unique: {unique}",
            scan.index_id()
        );
    }

    match step.tp() {
        ExecType::TypeSelection => {
            format!("selection {}", exprs(&step.selection.as_ref().unwrap().conditions))
        }
        ExecType::TypeProjection => {
            format!("projection {}", exprs(&step.projection.as_ref().unwrap().exprs))
        }
        ExecType::TypeAggregation | ExecType::TypeStreamAgg => {
            let aggregation = step.aggregation.as_ref().unwrap();
            let functions = &aggregation.agg_func;
            let groups = &aggregation.group_by;
            format!("{:?} {} by {}", step.tp(), exprs(functions), exprs(groups))
        }
        ExecType::TypeTopN => {
            let top_n = step.top_n.as_ref().unwrap();
            let item = |by: &proto::tipb::ByItem| {
                format!(
                    "{}{}",
                    expr(by.expr.as_ref().unwrap()),
                    if by.desc() { " desc" } else { "" }
                )
            };
            let items: Vec<_> = top_n.order_by.iter().map(item).collect();
            format!("top {} by {}", top_n.limit(), items.join(", "))
        }
        _ => format!("limit {}", step.limit.as_ref().unwrap().limit()),
    }
}

fn expr(expr: &Expr) -> String {
    let kind = kind_of(expr).map_or("?".into(), |kind| format!("{kind:?}"));
    match expr.tp() {
        ExprType::ColumnRef => format!("#{}:{kind}", expr.val().last().unwrap()),
        ExprType::ScalarFunc => {
            let args: Vec<_> = expr.children.iter().map(self::expr).collect();
            format!("{}({}):{kind}", expr.sig().as_str_name(), args.join(", "))
        }
        tp if !expr.children.is_empty() => {
            let args: Vec<_> = expr.children.iter().map(self::expr).collect();
            format!("{}({}):{kind}", tp.as_str_name(), args.join(", "))
        }
        _ => {
            let mut notes = SideEffects::default();
            let mut eval = Eval { kinds: &[], flags: 0, side_effects: &mut notes, optional: false };
            format!("{:?}", eval.value(expr, &[]))
        }
    }
}

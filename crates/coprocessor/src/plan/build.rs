//! Builds runnable executors from the encoded executors of a DAG request.

use std::rc::Rc;

use proto::tipb::{ExecType, ExprType};
use types::KeyRange;

use super::Request;
use super::wire::{Fields, Node, next_child};
use crate::codec::datum;
use crate::context::Context;
use crate::exec::{
    Aggregate, Aggregation, Call, Chain, Executor, Limit, Order, Projection, Scan, ScanNeeds,
    Selection, TopN,
};
use crate::expr::Program;
use crate::response::ResponseBuilder;
use crate::rows::{ColumnInfo, RowSource, Schema};
use crate::value::{Kind, Type};
use crate::{Direction, Error, Result};

/// Builds the scan over `ranges` and the chain of executors that follows it.
pub(super) fn build<'p, 'r>(
    request: Request<'p>,
    ranges: &'r [KeyRange],
    cx: &mut Context<'_>,
) -> Result<(Scan<'r>, Chain<'p>)> {
    let Some((first, others)) = request.executors.split_first() else {
        return Err(Error::Invalid("plan has no executors".into()));
    };
    let spec = ScanSpec::read(first, cx)?;
    let mut builder = Builder::new(spec.schema.clone());
    for executor in others {
        cx.grow(size_of::<Box<dyn Executor>>())?;
        builder.add(executor, cx)?;
    }
    let width = builder.schema.columns.len();
    if let Some(offset) = request.output_offsets.iter().find(|offset| width <= **offset) {
        let message =
            format!("output offset {offset} is out of range for rows with {width} columns");
        return Err(Error::Invalid(message));
    }
    let needs = builder.reads.needs(&spec.schema, &request.output_offsets);
    let ScanSpec { schema, direction, allows_point_get } = spec;
    let scan = Scan::new(schema, ranges, direction, allows_point_get, needs);
    Ok((scan, Chain::new(builder.executors, ResponseBuilder::new(request.output_offsets))))
}

/// Returns the type of a `tipb::Executor` and the fields of its type-specific message.
fn executor<'p>(message: &'p [u8]) -> Result<(ExecType, Fields<'p>)> {
    let (mut tp, mut fields) = (0, Fields::of(message));
    while let Some((tag, field)) = fields.next()? {
        if tag == 1 {
            tp = field.int()?;
        }
    }
    let tp = ExecType::try_from(tp).map_err(|_| Error::Unsupported(format!("executor {tp}")))?;
    let body_tag = match tp {
        ExecType::TypeTableScan => 2,
        ExecType::TypeIndexScan => 3,
        ExecType::TypeSelection => 4,
        ExecType::TypeAggregation | ExecType::TypeStreamAgg => 5,
        ExecType::TypeTopN => 6,
        ExecType::TypeLimit => 7,
        ExecType::TypeProjection => 13,
        _ => return Err(Error::Unsupported(format!("executor {}", tp.as_str_name()))),
    };
    let mut fields = Fields::of(message);
    while let Some((tag, field)) = fields.next()? {
        if tag == body_tag {
            return Ok((tp, Fields::of(field.bytes()?)));
        }
    }
    Err(Error::Invalid(format!(
        "executor {} is missing its type-specific message",
        tp.as_str_name()
    )))
}

/// The parsed parameters of a table or index scan.
struct ScanSpec {
    schema: Rc<Schema>,
    direction: Direction,
    /// Whether point ranges can be read with a point get. True for tables and unique indexes.
    allows_point_get: bool,
}

impl ScanSpec {
    fn read(message: &[u8], cx: &mut Context<'_>) -> Result<ScanSpec> {
        let (tp, mut fields) = executor(message)?;
        let is_index = match tp {
            ExecType::TypeTableScan => false,
            ExecType::TypeIndexScan => true,
            _ => {
                let name = tp.as_str_name();
                return Err(Error::Invalid(format!(
                    "first executor must be a table or index scan, got {name}"
                )));
            }
        };
        let (mut table, mut index, mut columns) = (0, 0, Vec::new());
        let (mut is_reverse, mut is_unique) = (false, false);
        while let Some((tag, field)) = fields.next()? {
            match (is_index, tag) {
                (_, 1) => table = field.number()? as i64,
                (true, 2) => index = field.number()? as i64,
                (false, 2) | (true, 3) => {
                    cx.grow(size_of::<ColumnInfo>())?;
                    columns.push(column(field.bytes()?)?);
                }
                (false, 3) | (true, 4) => is_reverse = field.flag()?,
                (true, 5) => is_unique = field.flag()?,
                _ => {}
            }
        }
        let source = if is_index {
            // Only the last column can be the handle. All other columns are read from the indexed
            // values, even if one of them is the primary key.
            let values = columns.len().saturating_sub(1);
            columns[..values].iter_mut().for_each(|column| column.is_handle = false);
            RowSource::Entry { table, index }
        } else {
            check_ids(&columns)?;
            RowSource::Record { table }
        };
        Ok(ScanSpec {
            schema: Rc::new(Schema { source, columns }),
            direction: if is_reverse { Direction::Reverse } else { Direction::Forward },
            allows_point_get: !is_index || is_unique,
        })
    }
}

/// Parses a `tipb::ColumnInfo`.
pub(crate) fn column(message: &[u8]) -> Result<ColumnInfo> {
    /// The ID of the hidden handle column (`_tidb_rowid`), used by tables whose primary key is not
    /// the handle.
    const HANDLE: i64 = -1;

    let (mut id, mut tp, mut flag, mut is_handle, mut default) = (0, 0, 0, false, None);
    let mut fields = Fields::of(message);
    while let Some((tag, field)) = fields.next()? {
        match tag {
            1 => id = field.number()? as i64,
            2 => tp = field.int()?,
            6 => flag = field.number()? as u32,
            8 => default = Some(field.bytes()?).filter(|default| !default.is_empty()),
            21 => is_handle = field.flag()?,
            _ => {}
        }
    }
    if let Some(mut default) = default
        && (datum::take_encoded(&mut default).is_err() || !default.is_empty())
    {
        return Err(Error::Invalid(format!("cannot decode the default value of column {id}")));
    }
    let ty = Type::of_column(tp, flag).ok_or(tp);
    let is_handle = is_handle || id == HANDLE;
    Ok(ColumnInfo { ty, id, is_handle, default: default.map(Box::from) })
}

/// Rejects a table scan with duplicate column IDs. Duplicates would allow an output row to be
/// arbitrarily larger than the stored row.
fn check_ids(columns: &[ColumnInfo]) -> Result<()> {
    let ids = || columns.iter().filter(|column| !column.is_handle).map(|column| column.id);
    if ids().is_sorted_by(|a, b| a < b) {
        return Ok(());
    }
    let mut ids: Vec<i64> = ids().collect();
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Error::Invalid(format!("duplicate column id {} in table scan", pair[0]))),
        None => Ok(()),
    }
}

/// Tracks which parts of the scanned rows the executors use.
#[derive(Default)]
struct ColumnUsage {
    /// The columns read by the first executor after the scan.
    first: Vec<usize>,
    /// The columns read by any executor.
    all: Vec<usize>,
    /// Whether an executor buffers whole scanned rows, as TopN does.
    rows: bool,
    /// Whether a projection or aggregation has replaced the scanned rows.
    is_replaced: bool,
    /// The row limit, if a limit executor directly follows the scan.
    limit: Option<u64>,
}

impl ColumnUsage {
    fn needs(self, schema: &Schema, offsets: &[usize]) -> ScanNeeds {
        let output = if self.is_replaced { &[] } else { offsets };
        let reads = |is_handle| {
            let mut read = self.all.iter().chain(output);
            read.any(|&index| schema.columns[index].is_handle == is_handle)
        };
        let (cells, handle) = (reads(false), reads(true));

        // If the encoded rows are needed downstream, retain them and eagerly decode only the first
        // executor's columns. The other columns are decoded later, and only for rows that pass the
        // filters. If the encoded rows are not needed, eagerly decode every column that the plan
        // reads and discard the rows.
        let keeps_rows = self.rows || !output.is_empty();
        let (mut eager_columns, rows) = match schema.source {
            RowSource::Record { .. } if keeps_rows => (self.first, true),
            RowSource::Record { .. } => (self.all, false),
            _ => (Vec::new(), keeps_rows || !self.all.is_empty()),
        };
        eager_columns.sort_unstable();
        eager_columns.dedup();
        ScanNeeds { eager_columns, rows, cells, handle, limit: self.limit.unwrap_or(u64::MAX) }
    }
}

/// Builds the executors of a plan in order.
struct Builder<'p> {
    /// The input schema of the next executor.
    schema: Rc<Schema>,
    executors: Vec<Box<dyn Executor + 'p>>,
    reads: ColumnUsage,
}

impl<'p> Builder<'p> {
    fn new(schema: Rc<Schema>) -> Builder<'p> {
        Builder { schema, executors: Vec::new(), reads: ColumnUsage::default() }
    }

    fn add(&mut self, message: &'p [u8], cx: &mut Context<'_>) -> Result<()> {
        let (tp, fields) = executor(message)?;
        let executor: Box<dyn Executor + 'p> = match tp {
            ExecType::TypeSelection => Box::new(self.selection(fields, cx)?),
            ExecType::TypeAggregation => Box::new(self.aggregation(fields, false, cx)?),
            ExecType::TypeStreamAgg => Box::new(self.aggregation(fields, true, cx)?),
            ExecType::TypeTopN => Box::new(self.top_n(fields, cx)?),
            ExecType::TypeLimit => Box::new(self.limit(fields)?),
            ExecType::TypeProjection => Box::new(self.projection(fields, cx)?),
            _ => return Err(Error::Invalid("plan has more than one scan executor".into())),
        };
        self.executors.push(executor);
        Ok(())
    }

    fn expression(&mut self, message: &'p [u8], cx: &mut Context<'_>) -> Result<Program<'p>> {
        let program = Program::compile(message, &self.schema, cx)?;
        if !self.reads.is_replaced {
            self.reads.all.extend_from_slice(program.columns());
            if self.executors.is_empty() {
                self.reads.first.extend_from_slice(program.columns());
            }
        }
        Ok(program)
    }

    /// Switches to a schema of computed columns with the given types, and returns it.
    fn set_computed_schema(&mut self, types: impl Iterator<Item = Type>) -> Rc<Schema> {
        let columns = types.map(ColumnInfo::computed).collect();
        self.schema = Rc::new(Schema { source: RowSource::Computed, columns });
        self.reads.is_replaced = true;
        self.schema.clone()
    }

    fn selection(&mut self, mut fields: Fields<'p>, cx: &mut Context<'_>) -> Result<Selection<'p>> {
        let mut conditions = Vec::new();
        while let Some((tag, field)) = fields.next()? {
            if tag == 1 {
                conditions.push(self.expression(field.bytes()?, cx)?.converted(Kind::Int));
            }
        }
        Ok(Selection { conditions })
    }

    fn projection(
        &mut self,
        mut fields: Fields<'p>,
        cx: &mut Context<'_>,
    ) -> Result<Projection<'p>> {
        let mut expressions = Vec::new();
        while let Some((tag, field)) = fields.next()? {
            if tag == 1 {
                expressions.push(self.expression(field.bytes()?, cx)?);
            }
        }
        let schema = self.set_computed_schema(expressions.iter().map(Program::ty));
        Ok(Projection { expressions, schema })
    }

    fn limit(&mut self, mut fields: Fields<'p>) -> Result<Limit> {
        let mut remaining = 0;
        while let Some((tag, field)) = fields.next()? {
            if tag == 1 {
                remaining = field.number()?;
            }
        }
        if self.executors.is_empty() {
            self.reads.limit = Some(remaining);
        }
        Ok(Limit { remaining })
    }

    fn top_n(&mut self, mut fields: Fields<'p>, cx: &mut Context<'_>) -> Result<TopN<'p>> {
        let (mut order_by, mut limit) = (Vec::new(), 0);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => order_by.push(self.by_item(field.bytes()?, cx)?),
                2 => limit = field.number()?,
                _ => {}
            }
        }
        self.reads.rows |= !self.reads.is_replaced;
        Ok(TopN::new(order_by, limit, self.schema.clone()))
    }

    fn by_item(&mut self, item: &'p [u8], cx: &mut Context<'_>) -> Result<(Program<'p>, Order)> {
        let (mut expression, mut order) = (None, Order::Ascending);
        let mut fields = Fields::of(item);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => expression = Some(field.bytes()?),
                2 if field.flag()? => order = Order::Descending,
                _ => {}
            }
        }
        let expression =
            expression.ok_or_else(|| Error::Invalid("order-by item has no expression".into()))?;
        Ok((self.expression(expression, cx)?, order))
    }

    fn aggregation(
        &mut self,
        mut fields: Fields<'p>,
        mut is_streamed: bool,
        cx: &mut Context<'_>,
    ) -> Result<Aggregation<'p>> {
        let (mut calls, mut group_by) = (Vec::new(), Vec::new());
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => group_by.push(self.expression(field.bytes()?, cx)?),
                2 => calls.push(self.call(field.bytes()?, cx)?),
                3 => is_streamed |= field.flag()?,
                _ => {}
            }
        }
        let results = calls.iter().flat_map(|call| call.aggregate.result());
        let schema = self.set_computed_schema(results.chain(group_by.iter().map(Program::ty)));
        Ok(Aggregation::new(calls, group_by, is_streamed, schema))
    }

    /// Compiles an aggregate function call.
    fn call(&mut self, message: &'p [u8], cx: &mut Context<'_>) -> Result<Call<'p>> {
        let node = Node::read(message)?;
        let tp = ExprType::try_from(node.tp)
            .map_err(|_| Error::Unsupported(format!("aggregate function {}", node.tp)))?;
        let name = tp.as_str_name();
        if node.is_distinct {
            return Err(Error::Unsupported(format!("aggregate function {name} with DISTINCT")));
        }
        // Honour the result type that the plan declares. For example, TinySQL declares the SUM of a
        // YEAR column as a float.
        let (declared, flag) = node.field_type;
        let declared = declared.and_then(|tp| Type::of_column(tp, flag.unwrap_or(0)));
        let is_declared_real = declared == Some(Type::Real);
        let (mut arguments, mut children) = (Vec::new(), node.children());
        while let Some(child) = next_child(&mut children)? {
            let argument = self.expression(child, cx)?;
            let is_sum = matches!(tp, ExprType::Sum | ExprType::Avg);
            let is_real = is_sum && (argument.ty() == Type::Bytes || is_declared_real);
            arguments.push(if is_real { argument.converted(Kind::Real) } else { argument });
        }
        let ty = arguments.first().map_or(Type::Int, Program::ty);
        let aggregate = Aggregate::new(tp, ty)
            .ok_or_else(|| Error::Unsupported(format!("aggregate function {name}")))?;
        if aggregate.is_count() {
            arguments.retain(|argument| argument.constant().is_none_or(|value| value.is_null(0)));
        } else if arguments.len() != 1 {
            return Err(Error::Invalid(format!(
                "aggregate function {name} takes 1 argument, got {}",
                arguments.len()
            )));
        }
        Ok(Call { aggregate, arguments })
    }
}

//! Builds runnable executors from the encoded executors of a DAG request.

use std::ops::Range;
use std::rc::Rc;

use proto::tipb::{AggFunctionMode, EncodeType, ExecType, ExprType};
use types::KeyRange;

use super::fields::{AGGREGATION, BY_ITEM, LIMIT, PROJECTION, SELECTION, TOP_N};
use super::node::{Node, next_child};
use super::request::{Request, Step};
use super::scan::ScanSpec;
use super::wire::Fields;
use crate::context::Context;
use crate::exec::{
    Aggregate, AggregateFunction, Aggregation, Call, Chain, Executor, KeyColumns, Limit,
    LimitWithTies, LocalRows, Order, PartitionLimit, Projection, Scan, ScanNeeds, Selection,
    TakeLocalRows, TopN,
};
use crate::expr::Program;
use crate::response::{Destination, ResponseBuilder};
use crate::rows::{ColumnInfo, Origin, RowSource, Schema};
use crate::value::{FieldType, Type};
use crate::{Error, Result};

/// A scan and the executors that follow it, as positions in the plan.
pub(super) struct Pipeline {
    pub(super) scan: usize,
    /// Each of these executors reads the rows of the one before it, and the first reads the scan.
    pub(super) others: Range<usize>,
    /// The plan's `IndexLookUp`, which is the parent of an executor that does not precede it.
    pub(super) lookup: Option<usize>,
    /// Collects the rows to look up, if the pipeline is the index branch of a lookup.
    pub(super) local_rows: Option<Rc<LocalRows>>,
    pub(super) output_offsets: Vec<usize>,
    pub(super) destination: Destination,
}

impl Pipeline {
    /// Returns the pipeline with all executors of a plan.
    pub(super) fn whole(request: &Request<'_>) -> Pipeline {
        Pipeline {
            scan: 0,
            others: 1..request.executors.len(),
            lookup: None,
            local_rows: None,
            output_offsets: request.output_offsets.clone(),
            destination: Destination::Result,
        }
    }

    fn step<'p>(&self, request: &Request<'p>, at: usize) -> Result<Step<'p>> {
        let step = Step::read(request.executors[at])?;
        let parent = step.parent.map_or(at + 1, |parent| parent as usize);
        if parent != at + 1 && (self.lookup != Some(parent) || parent != at + 2) {
            let feature = "field Executor.parent_idx without an IndexLookUp";
            return Err(Error::Unsupported(feature.into()));
        }
        Ok(step)
    }
}

/// Builds the scan over `ranges` and the chain of executors that follows it.
pub(super) fn build<'p, 'r>(
    request: &Request<'p>,
    pipeline: Pipeline,
    ranges: &'r [KeyRange],
    cx: &mut Context<'_>,
) -> Result<(Scan<'r>, Chain<'p>)> {
    // Build the executors first, because they determine what the scan must read.
    let mut spec = ScanSpec::read(pipeline.step(request, pipeline.scan)?, cx)?;
    let take_local_rows = pipeline.local_rows.clone().and_then(|rows| {
        let offset = Rc::get_mut(&mut spec.schema)?.add_record_key()?;
        Some(TakeLocalRows { offset, rows })
    });

    let mut builder = Builder::new(spec.schema.clone());
    for at in pipeline.others.clone() {
        builder.add(pipeline.step(request, at)?, cx)?;
    }
    if let Some(executor) = take_local_rows.filter(|_| !builder.reads.is_replaced) {
        builder.reads.all.push(executor.offset);
        builder.executors.push(Box::new(executor));
    }

    let width = builder.schema.columns.len();
    if let Some(offset) = pipeline.output_offsets.iter().find(|offset| **offset >= width) {
        let message =
            format!("output offset {offset} is out of range for rows with {width} columns");
        return Err(Error::Invalid(message));
    }

    let needs = std::mem::take(&mut builder.reads).needs(&spec.schema, &pipeline.output_offsets);
    let ScanSpec { schema, direction, allows_point_get } = spec;
    let mut scan = Scan::new(schema, ranges, direction, allows_point_get, needs);
    if request.wants_range_counts {
        scan.count_ranges();
    }

    let mut response = ResponseBuilder::new(pipeline.output_offsets, pipeline.destination);
    if request.prefers_chunks && !request.has_foreign_layout {
        response.try_chunk_encoding(|offset| builder.output_type(offset), cx)?;
    }
    if request.prefers_chunks
        && request.forces_encoding
        && response.encoding() != EncodeType::TypeChunk
    {
        let feature = "encode type TypeChunk for a big-endian client or an untyped column";
        return Err(Error::Unsupported(feature.into()));
    }

    let mut chain = Chain::new(builder.executors, response);
    if request.wants_summaries {
        chain.collect_summaries();
    }
    Ok((scan, chain))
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
        let reads = |is_wanted: fn(&ColumnInfo) -> bool| {
            self.all.iter().chain(output).any(|&index| is_wanted(&schema.columns[index]))
        };
        let values = match schema.source {
            RowSource::Record { .. } => reads(|column| column.origin.is_in_value()),
            _ => reads(ColumnInfo::needs_index_value),
        };
        let reads_key = reads(|column| column.origin != Origin::Cell);
        let commit_ts = reads(|column| column.origin == Origin::CommitTs);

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
        let keys = rows || reads_key;
        ScanNeeds {
            eager_columns,
            rows,
            keys,
            values,
            commit_ts,
            limit: self.limit.unwrap_or(u64::MAX),
        }
    }
}

/// An output column of a projection or an aggregation.
struct Output {
    computed: FieldType,
    declared: Option<FieldType>,
}

impl Output {
    fn new(computed: FieldType, node: &Node<'_>, cx: &mut Context<'_>) -> Result<Output> {
        cx.grow(size_of::<Output>())?;
        Ok(Output { declared: node.declared.output_type(&computed), computed })
    }
}

/// Builds the executors of a plan in order.
struct Builder<'p> {
    /// The input schema of the next executor.
    schema: Rc<Schema>,
    /// The declared type of each column of a computed schema (see [`Builder::output_type`]).
    declared: Vec<Option<FieldType>>,
    executors: Vec<Box<dyn Executor + 'p>>,
    reads: ColumnUsage,
}

impl<'p> Builder<'p> {
    fn new(schema: Rc<Schema>) -> Builder<'p> {
        let reads = ColumnUsage::default();
        Builder { schema, declared: Vec::new(), executors: Vec::new(), reads }
    }

    /// Returns the type with which the client reads a column of the last executor, if it is known.
    fn output_type(&self, offset: usize) -> Option<&FieldType> {
        match self.schema.source {
            RowSource::Computed => self.declared[offset].as_ref(),
            _ => self.schema.columns[offset].field_type.as_ref().ok(),
        }
    }

    fn add(&mut self, Step { tp, fields, .. }: Step<'p>, cx: &mut Context<'_>) -> Result<()> {
        let executor: Box<dyn Executor + 'p> = match tp {
            ExecType::TypeSelection => Box::new(self.selection(fields, cx)?),
            ExecType::TypeAggregation => Box::new(self.aggregation(fields, false, cx)?),
            ExecType::TypeStreamAgg => Box::new(self.aggregation(fields, true, cx)?),
            ExecType::TypeTopN => Box::new(self.top_n(fields, cx)?),
            ExecType::TypeLimit => self.limit(fields, cx)?,
            ExecType::TypeProjection => Box::new(self.projection(fields, cx)?),
            ExecType::TypeIndexLookUp => {
                let message = "executor TypeIndexLookUp has no intermediate output channel";
                return Err(Error::Invalid(message.into()));
            }
            _ => return Err(Error::Invalid("plan has more than one scan executor".into())),
        };
        cx.grow(size_of_val(&executor) + size_of_val(&*executor))?;
        self.executors.push(executor);
        Ok(())
    }

    fn expression(&mut self, message: &'p [u8], cx: &mut Context<'_>) -> Result<Program<'p>> {
        let program = Program::compile(message, &self.schema, cx)?;
        Ok(self.track_reads(program))
    }

    /// Records the columns that a program reads, and returns the program.
    fn track_reads(&mut self, program: Program<'p>) -> Program<'p> {
        if !self.reads.is_replaced {
            self.reads.all.extend_from_slice(program.columns());
            if self.executors.is_empty() {
                self.reads.first.extend_from_slice(program.columns());
            }
        }
        program
    }

    /// Compiles an expression whose values are an output column of its executor.
    fn output(
        &mut self,
        message: &'p [u8],
        outputs: &mut Vec<Output>,
        cx: &mut Context<'_>,
    ) -> Result<Program<'p>> {
        let program = self.expression(message, cx)?;
        outputs.push(Output::new(program.field_type().clone(), &Node::read(message, cx)?, cx)?);
        Ok(program)
    }

    /// Switches to a schema of computed columns, and returns it.
    fn set_computed_schema(&mut self, outputs: Vec<Output>) -> Rc<Schema> {
        let split = |output: Output| (ColumnInfo::computed(output.computed), output.declared);
        let columns;
        (columns, self.declared) = outputs.into_iter().map(split).unzip();
        self.schema = Rc::new(Schema { source: RowSource::Computed, columns });
        self.reads.is_replaced = true;
        self.schema.clone()
    }

    fn selection(&mut self, mut fields: Fields<'p>, cx: &mut Context<'_>) -> Result<Selection<'p>> {
        let mut conditions = Vec::new();
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => conditions.push(self.expression(field.bytes()?, cx)?.into_condition(cx)?),
                _ => SELECTION.check(tag, field)?,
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
        let mut outputs = Vec::new();
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => expressions.push(self.output(field.bytes()?, &mut outputs, cx)?),
                _ => PROJECTION.check(tag, field)?,
            }
        }
        Ok(Projection { expressions, schema: self.set_computed_schema(outputs) })
    }

    fn limit(
        &mut self,
        mut fields: Fields<'p>,
        cx: &mut Context<'_>,
    ) -> Result<Box<dyn Executor + 'p>> {
        let mut limit = 0;
        let mut partition_by = KeyColumns::default();
        let mut truncate_key = KeyColumns::default();
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => limit = field.number()?,
                3 => self.by_item(field.bytes()?, &mut partition_by, cx)?,
                4 => truncate_key.push(self.expression(field.bytes()?, cx)?, Order::Ascending)?,
                _ => LIMIT.check(tag, field)?,
            }
        }

        // As in TiKV, partitions take precedence over a truncate key.
        if !partition_by.is_empty() {
            return Ok(Box::new(PartitionLimit::new(partition_by, limit)));
        }
        if !truncate_key.is_empty() {
            return Ok(Box::new(LimitWithTies::new(truncate_key, limit)));
        }
        if self.executors.is_empty() {
            self.reads.limit = Some(limit);
        }
        Ok(Box::new(Limit { remaining: limit }))
    }

    fn top_n(&mut self, mut fields: Fields<'p>, cx: &mut Context<'_>) -> Result<TopN<'p>> {
        let mut order_by = KeyColumns::default();
        let mut partition_by = KeyColumns::default();
        let mut limit = 0;
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => self.by_item(field.bytes()?, &mut order_by, cx)?,
                2 => limit = field.number()?,
                4 => self.by_item(field.bytes()?, &mut partition_by, cx)?,
                _ => TOP_N.check(tag, field)?,
            }
        }
        self.reads.rows |= !self.reads.is_replaced;
        Ok(TopN::new(order_by, partition_by, limit, self.schema.clone()))
    }

    /// Compiles a `tipb::ByItem`, and appends it to `columns`.
    fn by_item(
        &mut self,
        item: &'p [u8],
        columns: &mut KeyColumns<'p>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let mut expression = None;
        let mut order = Order::Ascending;
        let mut fields = Fields::of(item);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => expression = Some(field.bytes()?),
                2 => order = if field.flag()? { Order::Descending } else { Order::Ascending },
                _ => BY_ITEM.check(tag, field)?,
            }
        }
        let expression =
            expression.ok_or_else(|| Error::Invalid("order-by item has no expression".into()))?;
        columns.push(self.expression(expression, cx)?, order)
    }

    fn aggregation(
        &mut self,
        mut fields: Fields<'p>,
        mut is_streamed: bool,
        cx: &mut Context<'_>,
    ) -> Result<Aggregation<'p>> {
        let mut calls = Vec::new();
        let mut group_by = KeyColumns::default();
        let mut results = Vec::new();
        let mut groups = Vec::new();
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => group_by
                    .push(self.output(field.bytes()?, &mut groups, cx)?, Order::Ascending)?,
                2 => calls.push(self.call(field.bytes()?, &mut results, cx)?),
                3 => is_streamed |= field.flag()?,
                _ => AGGREGATION.check(tag, field)?,
            }
        }
        results.append(&mut groups);
        Ok(Aggregation::new(calls, group_by, is_streamed, self.set_computed_schema(results)))
    }

    /// Compiles an aggregate function call, and appends its result columns to `outputs`.
    fn call(
        &mut self,
        message: &'p [u8],
        outputs: &mut Vec<Output>,
        cx: &mut Context<'_>,
    ) -> Result<Call<'p>> {
        cx.grow(size_of::<Call<'_>>())?;
        let node = Node::read(message, cx)?;
        let (function, name) = aggregate_function(&node)?;
        let declared = node.declared.ty();

        let mut arguments = Vec::new();
        let mut children = node.children();
        while let Some(child) = next_child(&mut children)? {
            let argument = Program::compile_for(child, function.is_sum(), &self.schema, cx)?;
            let argument = self.track_reads(argument);
            let kind = function.argument_kind(argument.ty(), declared);
            arguments.push(argument.converted(kind, cx)?);
        }

        let argument = arguments.first().map(Program::field_type).cloned();
        let argument = argument.unwrap_or_else(|| FieldType::of(Type::Int));
        if function == AggregateFunction::Count {
            // A non-NULL constant cannot affect the count.
            arguments.retain(|argument| argument.constant().is_none_or(|value| value.is_null(0)));
        } else if arguments.len() != 1 {
            return Err(Error::Invalid(format!(
                "aggregate function {name} takes 1 argument, got {}",
                arguments.len()
            )));
        }

        let aggregate = Aggregate::new(function, argument, declared)?;
        if function == AggregateFunction::Avg {
            // AVG returns a count and a sum, and the plan declares only the type of the sum.
            let count = FieldType::of(Type::Int);
            outputs.push(Output { declared: Some(count.clone()), computed: count });
        }
        outputs.push(Output::new(aggregate.value_type(), &node, cx)?);
        Ok(Call { aggregate, arguments })
    }
}

/// Returns the aggregate function that a node calls, and its name.
fn aggregate_function(node: &Node<'_>) -> Result<(AggregateFunction, &'static str)> {
    let unsupported = |what: String| Error::Unsupported(format!("aggregate function {what}"));
    let tp = ExprType::try_from(node.tp).map_err(|_| unsupported(node.tp.to_string()))?;
    let name = tp.as_str_name();
    let function = AggregateFunction::of(tp).ok_or_else(|| unsupported(name.into()))?;
    if node.is_distinct {
        return Err(unsupported(format!("{name} with DISTINCT")));
    }
    if !node.value.is_empty() {
        return Err(unsupported(format!("{name} with field Expr.val")));
    }
    // The arguments of the other modes are partial results rather than rows.
    match AggFunctionMode::try_from(node.mode) {
        Ok(AggFunctionMode::CompleteMode | AggFunctionMode::Partial1Mode) => Ok((function, name)),
        Ok(mode) => Err(unsupported(format!("{name} in {}", mode.as_str_name()))),
        Err(_) => Err(unsupported(format!("{name} in mode {}", node.mode))),
    }
}

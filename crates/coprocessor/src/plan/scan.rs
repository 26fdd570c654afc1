//! Reads the table or index scan that starts a plan.

use std::rc::Rc;

use proto::tipb::ExecType;

use super::fields::{INDEX_SCAN, TABLE_SCAN};
use super::node::column;
use super::request::Step;
use super::wire::Fields;
use crate::context::{Context, Dialect};
use crate::rows::Schema;
use crate::{Direction, Error, Result};

/// The parsed parameters of a table or index scan.
pub(super) struct ScanSpec {
    pub(super) schema: Rc<Schema>,
    pub(super) direction: Direction,
    /// Whether point ranges can be read with a point get. True for tables and unique indexes.
    pub(super) allows_point_get: bool,
}

impl ScanSpec {
    pub(super) fn read(step: Step<'_>, cx: &mut Context<'_>) -> Result<ScanSpec> {
        let spec = match step.tp {
            ExecType::TypeTableScan => ScanSpec::of_table(step.fields, cx)?,
            ExecType::TypeIndexScan => ScanSpec::of_index(step.fields, cx)?,
            other => {
                let name = other.as_str_name();
                return Err(Error::Invalid(format!(
                    "first executor must be a table or index scan, got {name}"
                )));
            }
        };

        // TinySQL can declare a column of any type, and stores only NULL in most of them. Its scans
        // fail only when they need the type.
        if cx.dialect() == Dialect::Tidb {
            for column in &spec.schema.columns {
                column.supported_type()?;
            }
        }
        Ok(spec)
    }

    fn of_table(mut fields: Fields<'_>, cx: &mut Context<'_>) -> Result<ScanSpec> {
        let mut columns = Vec::new();
        let mut key_ids = Vec::new();
        let mut prefix_ids = Vec::new();
        let mut is_reverse = false;
        while let Some((tag, field)) = fields.next()? {
            match tag {
                // The ranges select the table or its partitions.
                1 => _ = field.number()?,
                2 => columns.push(column(field.bytes()?, cx)?),
                3 => is_reverse = field.flag()?,
                4 => field.each_number(|id| key_ids.push(id as i64))?,
                7 => field.each_number(|id| prefix_ids.push(id as i64))?,
                _ => TABLE_SCAN.check(tag, field)?,
            }
        }
        cx.grow(size_of_val(&key_ids[..]) + size_of_val(&prefix_ids[..]))?;
        Ok(ScanSpec::new(Schema::of_table(columns, &key_ids, &prefix_ids)?, is_reverse, true))
    }

    fn of_index(mut fields: Fields<'_>, cx: &mut Context<'_>) -> Result<ScanSpec> {
        let mut table = 0;
        let mut index = 0;
        let mut columns = Vec::new();
        let mut key_columns = 0;
        let mut is_reverse = false;
        let mut is_unique = false;

        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => table = field.number()? as i64,
                2 => index = field.number()? as i64,
                3 => columns.push(column(field.bytes()?, cx)?),
                4 => is_reverse = field.flag()?,
                5 => is_unique = field.flag()?,
                6 => field.each_number(|_| key_columns += 1)?,
                _ => INDEX_SCAN.check(tag, field)?,
            }
        }

        let schema = Schema::of_index(table, index, columns, key_columns)?;
        Ok(ScanSpec::new(schema, is_reverse, is_unique))
    }

    fn new(schema: Schema, is_reverse: bool, allows_point_get: bool) -> ScanSpec {
        let direction = if is_reverse { Direction::Reverse } else { Direction::Forward };
        ScanSpec { schema: Rc::new(schema), direction, allows_point_get }
    }
}

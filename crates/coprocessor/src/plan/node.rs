//! Reads expression nodes, field types and column descriptions.

use std::rc::Rc;

use mysql_types::FieldFlags;
use mysql_types::collation::Charset;

use super::fields::{COLUMN_INFO, EXPR, FIELD_TYPE};
use super::wire::Fields;
use crate::codec::datum;
use crate::context::Context;
use crate::rows::{ColumnInfo, HANDLE_ID, Origin};
use crate::value::{self, FieldType, SqlType, Type};
use crate::{Error, Result};

/// A `tipb::Expr` node whose children are still encoded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Node<'p> {
    /// The `tipb::ExprType` of the node.
    pub(crate) tp: i32,
    pub(crate) value: &'p [u8],
    /// The `tipb::ScalarFuncSig` of a function call.
    pub(crate) signature: i32,
    /// The type of the result.
    pub(crate) declared: Declared,
    pub(crate) is_distinct: bool,
    /// The `tipb::AggFunctionMode` of an aggregate function.
    pub(crate) mode: i32,
    pub(crate) has_children: bool,
    message: &'p [u8],
}

/// A `tipb::FieldType`. A plan may omit any part of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Declared {
    pub(crate) sql_type: Option<SqlType>,
    pub(crate) flags: Option<FieldFlags>,
    flen: Option<i32>,
    decimal: Option<i32>,
    pub(crate) collation_id: Option<i32>,
    charset: Option<Charset>,
    elements: Option<Rc<[Box<[u8]>]>>,
}

impl<'p> Node<'p> {
    pub(crate) fn read(message: &'p [u8], cx: &mut Context<'_>) -> Result<Node<'p>> {
        let mut node = Node { message, ..Node::default() };
        let mut fields = Fields::of(message);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => node.tp = field.int()?,
                2 => node.value = field.bytes()?,
                3 => node.has_children = true,
                4 => node.signature = field.int()?,
                5 => node.declared = Declared::read(field.bytes()?, cx)?,
                7 => node.is_distinct = field.flag()?,
                9 => node.mode = field.int()?,
                _ => EXPR.check(tag, field)?,
            }
        }
        Ok(node)
    }

    /// Returns a cursor to pass to [`next_child`].
    pub(crate) fn children(&self) -> Fields<'p> {
        Fields::of(self.message)
    }
}

/// Returns the next encoded child of an expression. [`Node::read`] has checked the other fields.
pub(crate) fn next_child<'p>(fields: &mut Fields<'p>) -> Result<Option<&'p [u8]>> {
    while let Some((tag, field)) = fields.next()? {
        if tag == 3 {
            return field.bytes().map(Some);
        }
    }
    Ok(None)
}

impl Declared {
    fn read(message: &[u8], cx: &mut Context<'_>) -> Result<Declared> {
        let mut declared = Declared::default();
        let mut elements = Vec::new();
        let mut fields = Fields::of(message);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => declared.sql_type = expression_type(field.int()?)?,
                2 => declared.flags = Some(FieldFlags(field.number()? as u32)),
                3 => declared.flen = Some(field.int()?),
                4 => declared.decimal = Some(field.int()?),
                5 => declared.collation_id = Some(field.int()?),
                6 => {
                    let name = Some(field.bytes()?).filter(|name| !name.is_empty());
                    declared.charset = name.map(Charset::from_name);
                }
                7 => elements.push(element(field.bytes()?, cx)?),
                _ => FIELD_TYPE.check(tag, field)?,
            }
        }

        declared.elements = (!elements.is_empty()).then(|| elements.into());
        Ok(declared)
    }

    /// Returns the declared evaluation type.
    pub(crate) fn ty(&self) -> Option<Type> {
        Type::of_column(self.sql_type?, self.flags.unwrap_or_default())
    }

    /// Returns the type with which the client reads the node's values, which have the type
    /// `computed`. Returns `None` if the declaration is missing or is of another kind.
    pub(super) fn output_type(&self, computed: &FieldType) -> Option<FieldType> {
        Some(FieldType {
            ty: self.ty().filter(|ty| ty.kind() == computed.ty.kind())?,
            sql_type: self.sql_type?,
            flen: self.flen.unwrap_or(computed.flen),
            decimal: self.decimal.unwrap_or(computed.decimal),
            elements: self.elements.clone().or_else(|| computed.elements.clone()),
            ..computed.clone()
        })
    }

    /// Returns the type of a node, given the type that its value or its operands imply. The
    /// declaration overrides the details of that type, but not its kind.
    pub(crate) fn refine(&self, implied: FieldType) -> FieldType {
        let is_same_kind = self.ty().is_some_and(|ty| ty.kind() == implied.ty.kind());
        let is_numbered = |ty| matches!(ty, Type::Enum | Type::Set);
        let keeps_sql_type = implied.is_hybrid() || self.ty().is_some_and(is_numbered);

        let flags = self.flags.unwrap_or(implied.flags);
        let ty = match implied.ty {
            Type::Int | Type::Uint if !implied.is_hybrid() => {
                implied.ty.kind().with_signedness(flags.contains(FieldFlags::UNSIGNED))
            }
            other => other,
        };

        let sql_type = self.sql_type.filter(|_| is_same_kind && !keeps_sql_type);
        FieldType {
            ty,
            sql_type: sql_type.unwrap_or(implied.sql_type),
            flags,
            flen: self.flen.unwrap_or(implied.flen),
            decimal: self.decimal.unwrap_or(implied.decimal),
            collation_id: self.collation_id.unwrap_or(implied.collation_id),
            declared_charset: self.charset.or(implied.declared_charset),
            elements: implied.elements.or_else(|| self.elements.clone()),
        }
    }
}

/// Parses a `tipb::ColumnInfo`.
pub(crate) fn column(message: &[u8], cx: &mut Context<'_>) -> Result<ColumnInfo> {
    cx.grow(size_of::<ColumnInfo>())?;
    let mut id = 0;
    let mut code = 0;
    let mut is_handle = false;
    let mut default = None;
    let mut details = FieldType::of(Type::Int);
    let mut elements = Vec::new();

    let mut fields = Fields::of(message);
    while let Some((tag, field)) = fields.next()? {
        match tag {
            1 => id = field.number()? as i64,
            2 => code = field.int()?,
            3 => details.collation_id = field.int()?,
            4 => details.flen = field.int()?,
            5 => details.decimal = field.int()?,
            6 => details.flags = FieldFlags(field.number()? as u32),
            7 => elements.push(element(field.bytes()?, cx)?),
            8 => default = Some(field.bytes()?).filter(|default| !default.is_empty()),
            21 => is_handle = field.flag()?,
            _ => COLUMN_INFO.check(tag, field)?,
        }
    }

    // A default value must be exactly one datum.
    if let Some(mut default) = default
        && (datum::take_encoded(&mut default).is_err() || !default.is_empty())
    {
        return Err(Error::Invalid(format!("cannot decode the default value of column {id}")));
    }

    let field_type = SqlType::from_code(code).and_then(|sql_type| {
        let ty = Type::of_column(sql_type, details.flags)?;
        let elements = (!elements.is_empty()).then(|| elements.into());
        Some(FieldType { ty, sql_type, elements, ..details })
    });
    let origin = if is_handle || id == HANDLE_ID { Origin::Handle } else { Origin::Cell };
    Ok(ColumnInfo {
        field_type: field_type.ok_or(code),
        id,
        origin,
        default: default.map(Box::from),
    })
}

/// Returns the SQL type of an expression, or `None` for the types that say nothing about a value.
fn expression_type(code: i32) -> Result<Option<SqlType>> {
    match SqlType::from_code(code) {
        Some(SqlType::Unspecified | SqlType::Null) => Ok(None),
        Some(known) if Type::of_column(known, FieldFlags::default()).is_some() => Ok(Some(known)),
        _ => Err(Error::Unsupported(format!("expression of {}", value::name(code)))),
    }
}

/// Copies the name of an ENUM or SET element.
fn element(name: &[u8], cx: &mut Context<'_>) -> Result<Box<[u8]>> {
    cx.grow(size_of::<Box<[u8]>>() + name.len())?;
    Ok(name.into())
}

//! Arithmetic, mathematical functions, hashes, UUIDs and vector functions.
//!
//! Where TiDB quotes the SQL text of an operand in an overflow error, these functions quote its
//! value, because a plan has no column names.

mod arithmetic;
mod hash;
mod radix;
mod real;
mod rounding;
mod uuid;
mod vector;

use mysql_types::Outcome;
use proto::tipb::ScalarFuncSig as Sig;

use crate::Result;
use crate::context::{out_of_range, sql_error};
use crate::expr::kernel::Kernel;

const DATA_TRUNCATED: i32 = 1265;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    let families = [
        arithmetic::lookup,
        rounding::lookup,
        real::lookup,
        radix::lookup,
        hash::lookup,
        uuid::lookup,
        vector::lookup,
    ];
    families.iter().find_map(|lookup| lookup(sig))
}

/// Fails if the result of a decimal operation was altered, whatever the statement flags say. TiDB
/// leaves the placeholders in both messages unfilled.
#[inline]
fn exact<T>(outcome: Outcome<T>) -> Result<T> {
    match outcome {
        Outcome::Exact(value) => Ok(value),
        Outcome::Truncated(_) => {
            Err(sql_error(DATA_TRUNCATED, "Data truncated for column '%s' at row %d"))
        }
        Outcome::Overflow(_) => Err(out_of_range("%s", "%s")),
    }
}

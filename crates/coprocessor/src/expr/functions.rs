//! The table from signature to [kernel](super::kernel), with one part for each family of functions.

mod cast;
mod json;
mod math;
mod operators;
mod string;
mod time;

use proto::tipb::ScalarFuncSig as Sig;

use super::kernel::Kernel;

/// Returns the kernel of a signature, or `None` if the signature is unsupported.
pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    [operators::lookup, math::lookup, cast::lookup, string::lookup, time::lookup, json::lookup]
        .iter()
        .find_map(|lookup| lookup(sig))
}

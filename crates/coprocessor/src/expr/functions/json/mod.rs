//! JSON functions.

use proto::tipb::ScalarFuncSig as Sig;

use crate::expr::kernel::Kernel;

pub(super) fn lookup(_: Sig) -> Option<Kernel> {
    None
}

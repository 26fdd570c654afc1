//! String functions.

use proto::tipb::ScalarFuncSig as Sig;

use crate::expr::kernel::{CallSite, Kernel, kernel};

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::Length => kernel!(|text: &[u8]| text.len() as i64),
        Sig::Strcmp => kernel!(strcmp).collated(),
        _ => return None,
    })
}

fn strcmp(site: &CallSite, a: &[u8], b: &[u8]) -> i64 {
    site.collation.compare(a, b) as i64
}

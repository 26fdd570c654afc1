//! The compiled pattern of a call site.
//!
//! A call site keeps the pattern that it used last. It therefore compiles a constant pattern once
//! per request, and a computed pattern only when the pattern changes.

use std::cell::RefCell;
use std::rc::Rc;

use crate::Result;
use crate::context::Context;
use crate::expr::kernel::CallSite;

/// A pattern in compiled form.
pub(super) trait Compiled: Sized + 'static {
    /// The settings that affect compilation.
    type Options: Copy + PartialEq;

    /// Compiles a pattern. Reserves memory in the budget before it allocates.
    fn compile(cx: &mut Context<'_>, pattern: &[u8], options: Self::Options) -> Result<Self>;

    /// Returns an upper bound on the pattern's memory in bytes.
    fn memory(&self) -> usize;
}

struct Cache<T: Compiled> {
    last: Option<(Vec<u8>, T::Options, Rc<T>)>,
    /// The size of the largest pattern so far. The budget holds it until the request ends.
    charged_bytes: usize,
}

/// Returns the compiled form of `pattern`.
pub(super) fn compiled<T: Compiled>(
    cx: &mut Context<'_>,
    site: &CallSite,
    pattern: &[u8],
    options: T::Options,
) -> Result<Rc<T>> {
    let cache =
        site.prepared(&[], || Ok(RefCell::new(Cache::<T> { last: None, charged_bytes: 0 })))?;
    let mut cache = cache.borrow_mut();
    if let Some((last_pattern, last_options, compiled)) = &cache.last
        && (last_pattern.as_slice(), *last_options) == (pattern, options)
    {
        return Ok(compiled.clone());
    }
    cache.last = None;
    let compiled = Rc::new(T::compile(cx, pattern, options)?);
    let bytes = cache.charged_bytes.max(pattern.len() + compiled.memory());
    cx.retain(bytes - cache.charged_bytes)?;
    *cache =
        Cache { last: Some((pattern.into(), options, compiled.clone())), charged_bytes: bytes };
    Ok(compiled)
}

//! Captures panics in the code under test as strings. A failed assertion in a simulated node is
//! reported as a violation instead of crashing the simulator.

use std::{cell::RefCell, panic, sync::Once, thread};

thread_local! {
    /// The last panic message. It is `Some` only while this thread is capturing panics.
    static CAUGHT: RefCell<Option<String>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Calls `body` and captures panic messages instead of printing them. `body` must catch the unwind
/// itself.
///
/// # Errors
/// Returns the panic message if `body` caught a panic.
pub fn catch<T>(body: impl FnOnce() -> thread::Result<T>) -> Result<T, String> {
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let is_caught = CAUGHT.with_borrow_mut(|caught| {
                if let Some(words) = caught {
                    *words = info.to_string().replace('\n', " ");
                    true
                } else {
                    false
                }
            });
            if !is_caught {
                usual(info);
            }
        }));
    });
    CAUGHT.set(Some(String::new()));
    let result = body();
    let words = CAUGHT.take().unwrap_or_default();
    result.map_err(|_| words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_words_with_its_place() {
        let words = catch(|| panic::catch_unwind(|| panic!("seven is not {}", 8))).unwrap_err();
        assert!(words.contains("seven is not 8") && words.contains("panics.rs"), "{words}");
        assert_eq!(catch(|| panic::catch_unwind(|| 5)), Ok(5));
    }
}

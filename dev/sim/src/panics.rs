//! Captures panics in the code under test as strings. A failed assertion in a simulated node is
//! reported as a violation instead of crashing the simulator.

use std::{cell::RefCell, panic, sync::Once, thread};

thread_local! {
    /// The last panic message. It is `Some` only while this thread is capturing panics.
    static CAUGHT: RefCell<Option<String>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Calls `body` and captures panic messages instead of printing them. `body` must call
/// `catch_unwind` itself.
///
/// # Errors
/// Returns the panic message if `body` caught a panic.
pub fn catch<T>(body: impl FnOnce() -> thread::Result<T>) -> Result<T, String> {
    HOOK.call_once(|| {
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let is_caught = CAUGHT.with_borrow_mut(|caught| {
                if let Some(message) = caught {
                    *message = info.to_string().replace('\n', " ");
                    true
                } else {
                    false
                }
            });
            if !is_caught {
                default_hook(info);
            }
        }));
    });

    CAUGHT.set(Some(String::new()));
    let result = body();
    let message = CAUGHT.take().unwrap_or_default();
    result.map_err(|_| message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captures_panic_message_and_location() {
        let message = catch(|| panic::catch_unwind(|| panic!("seven is not {}", 8))).unwrap_err();
        assert!(message.contains("seven is not 8") && message.contains("panics.rs"), "{message}");
        assert_eq!(catch(|| panic::catch_unwind(|| 5)), Ok(5));
    }
}

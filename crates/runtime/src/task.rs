//! Helpers for named threads. All threads must be spawned through this module.

use std::{io, thread};

/// Spawns a thread called `name`, as shown by tools such as `top`. Linux truncates the name to 15
/// bytes.
///
/// # Errors
/// Returns an error if the OS cannot create a thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    thread::Builder::new().name(name.to_owned()).spawn(body)
}

/// Permanently lowers the calling thread's scheduling priority to nice 19. Under CPU contention,
/// the thread gets about 1/70 of the CPU time of a normal thread.
pub fn lower_priority() {
    // This is Linux-only. On other platforms, the call would lower the priority of the whole
    // process.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    // If this fails, the thread just keeps its normal priority.
    let _ = rustix::process::setpriority_process(None, 19);
}

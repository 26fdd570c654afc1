//! Helpers for named threads. All threads must be spawned through this module.

use std::{fs, io, path::Path, thread, time::Duration};

/// How long a low-priority thread may keep the CPU from a waiting thread. This is the shortest time
/// slice that Linux grants.
pub(crate) const LOW_PRIORITY_SLICE: Duration = Duration::from_micros(100);

/// Spawns a thread called `name`, as shown by tools such as `top`. Linux truncates the name to 15
/// bytes.
///
/// # Errors
/// Returns an error if the OS cannot create a thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    // Starting a thread takes a lot of generic code. With a box, all bodies share one copy of it.
    let body: Box<dyn FnOnce() -> T + Send> = Box::new(body);
    thread::Builder::new().name(name.to_owned()).spawn(body)
}

/// Permanently lowers the calling thread's scheduling priority. Beside one busy thread of normal
/// priority, the thread gets a quarter of the CPU time, in short slices.
///
/// This has an effect only on Linux. Other platforms would lower the priority of the whole process.
pub fn lower_priority() {
    // If this fails, the thread keeps its normal priority or its normal time slice.
    #[cfg(target_os = "linux")]
    let _ = linux::lower_priority();
}

/// The total times for which a thread has used a CPU, and has waited for one.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct CpuTimes {
    /// The time on a CPU.
    pub running: Duration,
    /// The time in the kernel's run queue.
    pub waiting: Duration,
}

/// Returns the calling thread's CPU times, or `None` if the system does not report them.
pub fn cpu_times() -> Option<CpuTimes> {
    read_cpu_times(Path::new("/proc/thread-self"))
}

/// Returns the CPU time that the calling thread has used, or `None` if a sandbox denies the clock.
pub fn thread_cpu_time() -> Option<Duration> {
    crate::platform::try_read_clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// Returns the name, ID and CPU times of this process's threads that have one of `names`. The list
/// is empty if the system does not report them.
pub fn cpu_times_of(names: &[&str]) -> Vec<(String, String, CpuTimes)> {
    let read = |task: fs::DirEntry| {
        let name = fs::read_to_string(task.path().join("comm")).ok()?;
        let name = Some(name.trim_end()).filter(|name| names.contains(name))?;
        Some((name.to_owned(), task.file_name().into_string().ok()?, read_cpu_times(&task.path())?))
    };
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(read).collect()
}

fn read_cpu_times(task: &Path) -> Option<CpuTimes> {
    let text = fs::read_to_string(task.join("schedstat")).ok()?;
    let mut fields =
        text.split(' ').map_while(|field| field.parse().ok()).map(Duration::from_nanos);
    Some(CpuTimes { running: fields.next()?, waiting: fields.next()? })
}

/// Lets the kernel switch to a waiting thread if the calling thread has used up its time slice.
///
/// Linux otherwise notices the end of a slice at its next timer tick, which can be 10 ms away.
/// Reading the thread's CPU clock makes it check at once. `thread::yield_now` would also give up
/// the rest of the slice, and with it part of the thread's share of the CPU.
pub fn allow_preemption() {
    #[cfg(target_os = "linux")]
    thread_cpu_time();
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io;

    use rustix::process::{getpriority_process, setpriority_process};

    use super::LOW_PRIORITY_SLICE;

    /// Each step of the nice value divides a thread's weight by 1.25, so five steps leave a third.
    /// The weight also applies against other processes, which would starve a much nicer thread.
    const NICE_INCREMENT: i32 = 5;
    const NICE_MAX: i32 = 19;

    pub(super) fn lower_priority() -> io::Result<()> {
        let nice = (getpriority_process(None)? + NICE_INCREMENT).min(NICE_MAX);
        setpriority_process(None, nice)?;

        // Kernels before 6.12 ignore the requested slice.
        let attributes = libc::sched_attr {
            size: 0, // Selects the first version of the structure, which is this one.
            sched_policy: 0,
            sched_flags: libc::SCHED_FLAG_KEEP_POLICY as u64,
            sched_nice: nice,
            sched_priority: 0,
            sched_runtime: LOW_PRIORITY_SLICE.subsec_nanos().into(),
            sched_deadline: 0,
            sched_period: 0,
        };

        // SAFETY: `attributes` outlives the call, and the kernel only reads it.
        if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(())
    }
}

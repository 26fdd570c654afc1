//! Tests of the thread pool.

use std::sync::mpsc::{Receiver, Sender, channel};

use super::*;
use crate::sim::SimClock;

/// Returns a job that the test controls, along with a step sender and a result receiver. The
/// job sends `name` to `started` when it starts. For each step that the test sends, the job
/// calls `may_continue` and sends back the result. The job finishes when the step channel is
/// closed.
fn controlled_job(
    started: Sender<&'static str>,
    name: &'static str,
) -> (Sender<()>, Receiver<bool>, impl FnOnce(&Arc<Permit>) + Send + 'static) {
    let (step, steps) = channel();
    let (result, results) = channel();
    let work = move |permit: &Arc<Permit>| {
        started.send(name).unwrap();
        while steps.recv().is_ok() {
            let may_continue = permit.may_continue();
            result.send(may_continue).unwrap();
            if !may_continue {
                return;
            }
        }
    };
    (step, results, work)
}

#[test]
fn short_jobs_do_not_wait_for_long_jobs() {
    let clock = Arc::new(SimClock::new(Duration::ZERO));
    let pool = Pool::start("pool", 2, 8, clock.clone()).unwrap();
    let (started, starts) = channel();
    let (step_first, result_first, first) = controlled_job(started.clone(), "one");
    let (step_second, result_second, second) = controlled_job(started.clone(), "other");
    pool.run(Length::Unknown, Duration::ZERO, first);
    assert_eq!(starts.recv(), Ok("one"));
    pool.run(Length::Unknown, Duration::ZERO, second);
    assert_eq!(starts.recv(), Ok("other"));

    let may_continue = |step: &Sender<()>, result: &Receiver<bool>| {
        step.send(()).unwrap();
        result.recv().unwrap()
    };
    assert!(may_continue(&step_first, &result_first) && may_continue(&step_second, &result_second));

    clock.advance(TIME_SLICE);
    // With two threads, only one long job may run.
    assert!(
        may_continue(&step_first, &result_first) && !may_continue(&step_second, &result_second)
    );

    let (step_second, result_second, second) = controlled_job(started.clone(), "other");
    pool.run(Length::Long, Duration::ZERO, second);
    for _ in 0..3 {
        let started = started.clone();
        let short = move |_: &Arc<Permit>| {
            started.send("short").unwrap();
        };
        pool.run(Length::Unknown, Duration::ZERO, short);
        assert_eq!(starts.recv(), Ok("short"));
    }
    let Statistics { running, waiting, requeued, .. } = pool.statistics();
    assert!(
        (1..=2).contains(&running),
        "only the long job and the last short job may still be running"
    );
    assert_eq!((waiting, requeued), (1, 1));

    drop(step_first);
    assert_eq!(starts.recv(), Ok("other"), "the requeued job must restart once a slot is free");
    clock.advance(TIME_SLICE);
    assert!(may_continue(&step_second, &result_second));
    drop(step_second);
    pool.stop();
}

#[test]
fn queue_is_dropped_on_stop() {
    let pool = Pool::start("pool", 2, 8, Arc::new(SimClock::new(Duration::ZERO))).unwrap();
    let (started, starts) = channel();
    let running: Vec<_> = (0..2)
        .map(|_| {
            let (step, result, work) = controlled_job(started.clone(), "at work");
            pool.run(Length::Unknown, Duration::ZERO, work);
            starts.recv().unwrap();
            (step, result)
        })
        .collect();

    let (_step, queued_results, queued) = controlled_job(started.clone(), "never");
    pool.run(Length::Unknown, Duration::ZERO, queued);
    assert_eq!(pool.statistics().waiting, 1);

    let stopping = task::spawn("stopping", {
        let pool = pool.clone();
        move || pool.stop()
    });
    // Stopping the pool drops the queued job without running it.
    assert!(queued_results.recv().is_err());
    for (step, result) in &running {
        step.send(()).unwrap();
        assert_eq!(result.recv(), Ok(false));
    }

    stopping.unwrap().join().unwrap();
    assert!(starts.try_recv().is_err());
    let (_step, late_results, late) = controlled_job(started, "late");
    pool.run(Length::Unknown, Duration::ZERO, late);
    assert!(late_results.recv().is_err());
}

/// Compares the CPU times of two threads on one CPU, so other load does not affect the result.
#[cfg(target_os = "linux")]
#[test]
fn long_job_gets_a_share_of_a_busy_cpu() {
    use rustix::{
        process::getpriority_process,
        thread::{CpuSet, sched_getcpu, sched_setaffinity},
        time::{ClockId, clock_gettime},
    };

    const BUSY_TIME: Duration = Duration::from_millis(300);
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();

    // The pool's threads inherit the affinity.
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu());
    sched_setaffinity(None, &cpus).unwrap();
    let pool = Pool::start("pool", 2, 8, Arc::new(crate::real::RealClock::new())).unwrap();

    let (started, starts) = channel();
    let (finished, results) = channel();
    let job = move |permit: &Arc<Permit>| {
        started.send(getpriority_process(None).unwrap()).unwrap();
        while permit.may_continue() {}
        finished.send(cpu_time()).unwrap();
    };
    pool.run(Length::Unknown, Duration::ZERO, job);
    let job_nice = starts.recv().unwrap();

    let end = cpu_time() + BUSY_TIME;
    while cpu_time() < end {}
    pool.stop();

    let job_time = results.recv().unwrap();
    let share = job_time.div_duration_f64(job_time + BUSY_TIME);
    assert!(share > 0.15, "the job got {share} of the CPU time");
    assert_eq!(job_nice, (getpriority_process(None).unwrap() + 5).min(19));
}

#[test]
fn job_panic_does_not_kill_worker() {
    let pool = Pool::start("pool", 2, 8, Arc::new(SimClock::new(Duration::ZERO))).unwrap();
    let (done, completions) = channel::<()>();
    for _ in 0..4 {
        let sender = done.clone();
        let panics = move |_: &Arc<Permit>| {
            let _sender = &sender;
            panic!("a bug")
        };
        pool.run(Length::Unknown, Duration::ZERO, panics);
    }
    let last = move |_: &Arc<Permit>| done.send(()).unwrap();
    pool.run(Length::Unknown, Duration::ZERO, last);
    assert_eq!(completions.recv(), Ok(()));
    assert!(completions.recv().is_err(), "all jobs should have been dropped");
}

#[test]
fn jobs_that_wait_for_the_disk_leave_their_slots() {
    let clock = Arc::new(SimClock::new(Duration::ZERO));
    // Each of the six jobs with a slot needs a spare thread.
    let pool = Pool::start("pool", 2, 12, clock.clone()).unwrap();
    let lengths = [Length::Cold, Length::Unknown, Length::Long].repeat(3);
    let barrier = Arc::new(std::sync::Barrier::new(lengths.len() + 1));
    let (done, results) = channel();
    for &length in &lengths {
        let barrier = Arc::clone(&barrier);
        let done = done.clone();
        pool.run(length, Duration::ZERO, move |permit| {
            wait_for_disk(|| (barrier.wait(), barrier.wait())).unwrap();
            done.send((permit.may_continue(), permit.disk_time())).unwrap();
        });
    }

    // All jobs wait at once, and the wait does not use up their time slices.
    barrier.wait();
    clock.advance(10 * TIME_SLICE);
    barrier.wait();
    for _ in lengths {
        assert_eq!(results.recv(), Ok((true, 10 * TIME_SLICE)));
    }
}

#[test]
fn cancelled_job_starts_no_disk_read() {
    let pool = Pool::start("pool", 2, 8, Arc::new(SimClock::new(Duration::ZERO))).unwrap();
    let (done, results) = channel();
    pool.run(Length::Cold, Duration::ZERO, move |permit| {
        permit.cancel_if(|| true);
        done.send(wait_for_disk(|| "read")).unwrap();
    });
    assert_eq!(results.recv(), Ok(None));
}

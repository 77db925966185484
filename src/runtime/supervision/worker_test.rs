//! Tests of worker scheduling, error handling and throttling.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::kit_test::{Events, advance, ms, status};
use super::*;

const EVERY: Schedule = Schedule::every(ms(100));
const RETRY: Schedule = EVERY.retry(Backoff::new(ms(20), ms(50)));

/// Returns the result of an instance's nth run.
type Script = fn(u64) -> Result<Next, Failure>;

#[derive(Clone)]
struct Scripted {
    events: Events,
    notify: Arc<Notify>,
    run_ms: u64,
    script: Script,
    runs: u64,
}

impl Worker for Scripted {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        self.events.push("run");
        self.runs += 1;
        activity.set_progress(self.runs, None);
        advance(self.run_ms).await;
        (self.script)(self.runs)
    }

    async fn notified(&mut self) {
        self.notify.notified().await;
    }
}

fn start(schedule: Schedule, run_ms: u64, script: Script) -> (Supervisor, Scripted) {
    let root = Supervisor::root("n");
    let worker = Scripted {
        events: Events::new(),
        notify: Arc::default(),
        run_ms,
        script,
        runs: 0,
    };
    let initial = worker.clone();
    root.spawn_worker(Spec::new("a"), schedule, move || initial.clone());
    (root, worker)
}

#[tokio::test(start_paused = true)]
async fn runs_follow_schedule() {
    let ok: Script = |_| Ok(Next::Scheduled);
    let flaky: Script = |run| {
        if run == 4 {
            Ok(Next::Scheduled)
        } else {
            Err(external("down"))
        }
    };
    let cases: [(Schedule, u64, Script, &[u128]); 9] = [
        (EVERY, 10, ok, &[100, 210, 320]),
        (EVERY.first_after(ms(0)), 10, ok, &[0, 110, 220, 330]),
        (EVERY.fixed_rate(), 10, ok, &[100, 200, 300, 400]),
        (EVERY.fixed_rate(), 150, ok, &[100, 250, 400]),
        (EVERY, 10, |run| Ok(Next::After(ms(run * 70))), &[100, 180, 330]),
        (EVERY, 10, |_| Ok(Next::After(Duration::MAX)), &[100]),
        (EVERY, 10, |_| Ok(Next::Never), &[100]),
        (EVERY, 10, flaky, &[100, 210, 320]),
        (RETRY, 10, flaky, &[100, 130, 180, 240, 350, 380]),
    ];
    for (schedule, run_ms, script, expected) in cases {
        let (_root, worker) = start(schedule, run_ms, script);
        advance(405).await;
        assert_eq!(worker.events.times("run"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn external_failure_is_retried_before_a_long_interval_ends() {
    let schedule = Schedule::every(ms(3_600_000)).first_after(ms(0));
    let (_root, worker) = start(schedule, 10, |_| Err(external("no quorum")));
    advance(200_000).await;
    let expected = [0, 2010, 6020, 14_030, 30_040, 62_050, 122_060, 182_070];
    assert_eq!(worker.events.times("run"), expected);
}

#[tokio::test(start_paused = true)]
async fn pause_after_a_prolonged_run_at_most_doubles() {
    let started = Instant::now();
    tokio::time::advance(ms(1_000_000)).await;
    for (previous, expected) in [(0, 30_000), (100_000, 200_000), (900_000, 1_000_000)] {
        assert_eq!(Throttle::HALF.delay_after(ms(previous), started), ms(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn fixed_rate_neither_drifts_nor_bursts() {
    for (stall, expected) in [(101, [102, 200, 300]), (1049, [1050, 1150, 1250])] {
        let (_root, worker) = start(EVERY.fixed_rate(), 10, |_| Ok(Next::Scheduled));
        advance(1).await;
        tokio::time::advance(ms(stall)).await;
        advance(250).await;
        assert_eq!(worker.events.times("run"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn notification_shortens_interval_but_not_retry_backoff() {
    let cases: [(Script, _); 2] = [
        (|_| Ok(Next::Scheduled), [5, 15]),
        (|_| Err("broken".into()), [5, 35]),
    ];
    for (script, expected) in cases {
        let (_root, worker) = start(RETRY, 10, script);
        // The second notification arrives during the first run.
        for _ in 0..2 {
            advance(5).await;
            worker.notify.notify_one();
        }
        advance(50).await;
        assert_eq!(worker.events.times("run"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_local_errors_affect_health_until_next_success() {
    let (root, _) = start(EVERY, 0, |run| match run {
        1..=3 | 7 => Err(external("down")),
        4..=6 => Err("broken".into()),
        _ => Ok(Next::Scheduled),
    });
    advance(50).await;
    for failures in [0, 0, 0, 1, 2, 3, 3, 0] {
        advance(100).await;
        let status = status(&root);
        assert_eq!(
            (status.consecutive_failures, status.failing),
            (failures, failures == 3)
        );
    }
    let status = status(&root);
    assert_eq!((status.runs, status.errors, status.restarts), (1, 7, 0));
    assert_eq!(
        (status.last_success_age_ms, status.last_error.unwrap().age_ms),
        (Some(50), 150)
    );
}

#[tokio::test(start_paused = true)]
async fn panic_while_idle_or_running_restarts_with_fresh_state() {
    for (at, state) in [(2015, ActivityState::Running), (2500, ActivityState::Idle)] {
        let (root, _) = start(Schedule::every(ms(1000)), 10, |_| Ok(Next::Scheduled));
        advance(at).await;
        let before = status(&root);
        assert_eq!((before.state, before.progress.unwrap().done), (state, 2));
        root.registry().inject_panic("a");
        advance(111).await;
        let after = status(&root);
        assert_eq!(
            (after.restarts, after.runs, after.progress.unwrap().done),
            (1, before.runs + 1, 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn crash_loop_escalates_despite_long_runs_or_intermittent_success() {
    let cases: [(u64, Script); 2] = [
        (60_000, |_| panic!("broken")),
        (1000, |run| {
            if run < 5 {
                Ok(Next::Scheduled)
            } else {
                panic!("broken")
            }
        }),
    ];
    for (run_ms, script) in cases {
        let (root, _) = start(EVERY, run_ms, script);
        advance(200_000).await;
        for _ in 0..100 {
            assert!(status(&root).failing);
            advance(1000).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn worker_that_is_always_ready_can_be_stopped() {
    struct Busy;
    impl Worker for Busy {
        async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
            Ok(Next::Scheduled)
        }

        async fn notified(&mut self) {}
    }
    let root = Supervisor::root("n");
    root.spawn_worker(Spec::new("a"), EVERY, || Busy);
    while status(&root).runs == 0 {
        tokio::task::yield_now().await;
    }
    root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn throttle_pauses_in_proportion_to_work() {
    for (throttle, pause) in [
        (Throttle::HALF, 20),
        (Throttle::new(15), 300),
        (Throttle::new(3).at_most(ms(50)), 50),
    ] {
        let started = Instant::now();
        advance(20).await;
        throttle.pause(started).await;
        assert_eq!(started.elapsed(), ms(20 + pause));
    }
}

#[tokio::test(start_paused = true)]
async fn runs_between_retries_do_not_clear_errors() {
    async fn fail_every_other_run(events: Events, activity: Activity) -> Result<(), Failure> {
        let run = events.push("run");
        activity.set_retry_pending(run < 7);
        match run {
            1 | 3 | 5 => Err("broken".into()),
            _ => Ok(()),
        }
    }
    let root = Supervisor::root("n");
    root.spawn_periodic(Spec::new("a"), EVERY, Events::new(), fail_every_other_run);
    advance(50).await;
    for failures in [1, 1, 2, 2, 3, 3, 0] {
        advance(100).await;
        assert_eq!(status(&root).consecutive_failures, failures);
    }
}

#[tokio::test(start_paused = true)]
async fn runs_between_retries_do_not_hide_a_blocked_worker() {
    const MINUTE: u64 = 60_000;
    async fn fail_every_other_run(events: Events, activity: Activity) -> Result<(), Failure> {
        let run = events.push("run");
        advance(MINUTE).await;
        activity.set_retry_pending(run < 70);
        match run {
            ..70 if run % 2 == 1 => Err(external("no quorum")),
            _ => Ok(()),
        }
    }
    let root = Supervisor::root("n");
    root.spawn_periodic(Spec::new("a"), EVERY, Events::new(), fail_every_other_run);
    for (minutes, is_failing) in [(59, false), (7, true), (14, false)] {
        advance(minutes * MINUTE).await;
        assert_eq!(status(&root).failing, is_failing);
    }
}

#[tokio::test(start_paused = true)]
async fn stuck_worker_is_failing_until_it_makes_progress() {
    const MINUTE: u64 = 60_000;
    let hung: Script = |_| Ok(Next::Scheduled);
    let blocked: Script = |run| {
        if run < 70 {
            Err(external("no quorum"))
        } else {
            Ok(Next::Scheduled)
        }
    };
    for (run_minutes, script, tolerated_minutes) in [(20, hung, 14), (1, blocked, 59)] {
        let (root, _) = start(EVERY, run_minutes * MINUTE, script);
        for (minutes, is_failing) in [(tolerated_minutes, false), (4, true), (10, false)] {
            advance(minutes * MINUTE).await;
            assert_eq!(status(&root).failing, is_failing);
        }
    }
}

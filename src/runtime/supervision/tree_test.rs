//! Tests of restarts, escalation, shutdown and reporting.

use std::future::pending;

use tokio::runtime::{Builder, Handle};

use super::kit_test::{Events, advance, crash, hang, hold, ms, status};
use super::*;

#[tokio::test(start_paused = true)]
async fn crash_loop_backs_off_and_escalates_without_affecting_siblings() {
    let root = Supervisor::root("n");
    let events = Events::new();
    let spec = Spec::new("a").critical().backoff(Backoff::new(ms(100), ms(400)));
    root.spawn_task(spec, events.clone(), crash);
    root.spawn_task(Spec::new("b"), events.clone(), hang);
    advance(299).await;
    assert_eq!(root.registry().failing(), []);
    advance(1300).await;
    assert_eq!(events.times("crash"), [0, 100, 300, 700, 1100, 1500]);
    let failing = status(&root);
    assert_eq!(root.registry().failing(), [status(&root)]);
    assert!(failing.critical);
    assert_eq!(
        (failing.state, failing.restarts, failing.errors),
        (ActivityState::Restarting, 5, 6)
    );
    let error = failing.last_error.unwrap();
    assert_eq!((error.message.as_str(), error.age_ms), ("broken", 99));
    // The exponent must not overflow.
    advance(40_000).await;
    assert_eq!(status(&root).errors, 106);
    assert_eq!((events.times("start"), events.times("drop")), (vec![0], vec![]));
}

#[tokio::test(start_paused = true)]
async fn stable_instance_resets_health_and_backoff() {
    let root = Supervisor::root("n");
    let events = Events::new();
    root.spawn_task(Spec::new("a"), events.clone(), |events, _| async move {
        assert!(events.push("start") > 3);
        pending().await
    });
    advance(30_699).await;
    assert!(status(&root).failing);
    advance(1).await;
    assert!(!status(&root).failing);
    root.registry().inject_panic("a");
    advance(200).await;
    assert_eq!(events.times("start"), [0, 100, 300, 700, 30_800]);
    assert_eq!(status(&root).consecutive_failures, 1);
}

#[tokio::test(start_paused = true)]
async fn external_failures_back_off_without_affecting_health() {
    let root = Supervisor::root("n");
    root.spawn_task(Spec::new("a"), (), |(), _| async { Err(external("no quorum")) });
    advance(1600).await;
    let status = status(&root);
    assert_eq!((status.errors, status.failing), (5, false));
    assert_eq!(status.last_error.unwrap().message, "no quorum");
}

#[tokio::test(start_paused = true)]
async fn one_shot_task_is_retried_until_it_finishes() {
    let root = Supervisor::root("n");
    let events = Events::new();
    root.spawn_task(Spec::new("a"), events.clone(), |events, activity| async move {
        assert_eq!(activity.is_restart(), events.push("start") > 1);
        activity.spawn(hold(events.clone()));
        if events.names().len() < 4 {
            Err("broken".into())
        } else {
            Ok(())
        }
    });
    root.spawn_task(Spec::new("b"), (), |(), _| pending());
    advance(5000).await;
    let status = status(&root);
    assert_eq!(
        (status.state, status.restarts, status.failing),
        (ActivityState::Finished, 3, false)
    );
    assert!(events.is_released());
    assert_eq!(root.registry().snapshot()[1].state, ActivityState::Running);
}

#[tokio::test(start_paused = true)]
async fn subtask_panic_restarts_owner_and_cancels_other_subtasks() {
    let root = Supervisor::root("n");
    let events = Events::new();
    root.spawn_task(Spec::new("a"), events.clone(), |events, activity| async move {
        activity.spawn(async {});
        activity.spawn(hold(events.on_drop("cancel")));
        if events.push("start") == 1 {
            activity.spawn(async { panic!("subtask") });
        }
        pending().await
    });
    advance(1000).await;
    assert_eq!(events.names(), ["start", "cancel", "start"]);
    assert_eq!(status(&root).last_error.unwrap().message, "subtask");
}

#[tokio::test(start_paused = true)]
async fn stop_releases_only_its_subtree_without_delay() {
    // Stop before the first poll, at each step of startup, and while running or backing off.
    for yields in 0..10 {
        let root = Supervisor::root("n");
        let events = Events::new();
        let other = Events::new();
        let outer = root.subtree("outer");
        let inner = outer.subtree("inner");
        root.spawn_task(Spec::new("other"), other.clone(), hang);
        outer.spawn_task(Spec::new("a"), events.clone(), crash);
        inner.spawn_periodic(Spec::new("b"), Schedule::every(ms(0)), events.clone(), hang);
        assert_eq!(root.registry().snapshot()[2].path, "outer/inner/b");
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
        outer.stop().await;
        assert!(events.is_released());
        events.push("stopped");
        inner.spawn_task(Spec::new("late"), events.clone(), hang);
        inner.stop().await;
        advance(1000).await;
        assert_eq!(events.times("stopped"), [0]);
        assert_eq!(events.names().last().unwrap(), "stopped");
        assert_eq!(root.registry().snapshot().len(), 1);
        assert_eq!(other.names(), ["start"]);
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_tree_cancels_newest_first_and_leaks_no_tasks() {
    let root = Supervisor::root("n");
    let events = Events::new();
    let subtree = root.subtree("s");
    let keys: Vec<_> = (0..50).map(|key| key.to_string()).collect();
    for key in &keys {
        let argument = (events.clone(), key.clone());
        subtree.spawn_task(Spec::new("a").key(key), argument, |(events, key), _| async move {
            hold(events.on_drop(&key)).await;
            Ok(())
        });
    }
    advance(1).await;
    drop(root);
    advance(1).await;
    assert!(events.names().iter().eq(keys.iter().rev()));
    assert!(events.is_released());
    assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
}

#[test]
fn dropped_runtime_releases_activities() {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let events = Events::new();
    let _root = runtime.block_on(async {
        let root = Supervisor::root("n");
        root.spawn_task(Spec::new("a"), events.clone(), hang);
        root.spawn_task(Spec::new("b"), events.clone(), crash);
        advance(1).await;
        root.spawn_task(Spec::new("unstarted"), events.clone(), hang);
        root
    });
    drop(runtime);
    assert!(events.is_released());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn restart_and_stop_wait_for_slow_destructors() {
    struct SlowDrop(Events);
    impl Drop for SlowDrop {
        fn drop(&mut self) {
            tokio::task::block_in_place(|| std::thread::sleep(ms(20)));
            self.0.push("drop");
        }
    }
    for is_in_subtask in [false, true] {
        let root = Supervisor::root("n");
        let events = Events::new();
        let spec = Spec::new("a").backoff(Backoff::new(ms(0), ms(0)));
        root.spawn_task(
            spec,
            (events.clone(), is_in_subtask),
            |(events, is_in_subtask), activity| async move {
                events.push("start");
                if is_in_subtask {
                    activity.spawn(hold(SlowDrop(events)));
                } else {
                    hold(SlowDrop(events)).await;
                }
                pending().await
            },
        );
        let started = async |count| {
            while events.times("start").len() < count {
                advance(1).await;
            }
        };
        started(1).await;
        root.registry().inject_panic("a");
        started(2).await;
        root.stop().await;
        assert_eq!(events.names(), ["start", "drop", "start", "drop"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn stop_that_races_with_restarts_releases_everything() {
    let root = Supervisor::root("n");
    let events = Events::new();
    for round in 0..60 {
        let subtree = root.subtree("s");
        for key in 0..4 {
            let spec = Spec::new("a").key(key).backoff(Backoff::new(ms(0), ms(0)));
            subtree.spawn_task(spec, events.clone(), |_, _| async { Err("broken".into()) });
            subtree.spawn_task(Spec::new("b").key(key), events.clone(), hang);
        }
        std::thread::sleep(ms(round) / 20);
        subtree.stop().await;
        assert!(events.is_released());
    }
}

#[tokio::test(start_paused = true)]
async fn thread_restarts_after_a_panic_and_its_exit_is_reported() {
    let root = Supervisor::root("n");
    let (sender, receiver) = std::sync::mpsc::channel::<bool>();
    let (thread, exit) = spawn_thread("t", move || assert!(!receiver.recv().unwrap(), "broken")).unwrap();
    root.watch_thread(Spec::new("t"), exit);
    advance(200).await;
    assert_eq!(status(&root).state, ActivityState::Running);
    sender.send(true).unwrap();
    sender.send(false).unwrap();
    thread.join().unwrap();
    advance(100_000).await;
    let status = status(&root);
    assert_eq!((status.state, status.restarts), (ActivityState::Finished, 1));
    assert_eq!(status.last_error.unwrap().message, "broken");
}

#[tokio::test(start_paused = true)]
async fn totals_combine_activities_that_share_a_name() {
    let root = Supervisor::root("n");
    let raft = root.subtree("raft");
    for key in 0..4 {
        raft.spawn_task(Spec::new("group").key(key), Events::new(), crash);
    }
    advance(301).await;
    let totals = ActivityTotals {
        failing: 4,
        runs: 0,
        restarts: 8,
        errors: 12,
    };
    assert_eq!(
        root.registry().totals(),
        [("raft/group".to_owned(), totals)].into()
    );
    assert_eq!(status(&root).path, "raft/group/0");
    assert!(!root.registry().inject_panic("raft/group"));
}

#[tokio::test(start_paused = true)]
async fn injected_panics_neither_count_as_nor_hide_other_crashes() {
    async fn run(fails_once: bool, activity: Activity) -> Result<(), Failure> {
        if fails_once && !activity.is_restart() {
            return Err("broken".into());
        }
        pending().await
    }
    let root = Supervisor::root("node");
    for (name, fails_once) in [("healthy", false), ("faulty", true)] {
        root.spawn_task(Spec::new(name), fails_once, run);
        // The second panic is injected during the backoff, and fails the next start.
        for pause_ms in [1000, 10] {
            advance(pause_ms).await;
            assert!(root.registry().inject_panic(name));
        }
    }
    advance(5000).await;
    let expected = [("faulty".to_owned(), "broken".to_owned())];
    assert_eq!(root.registry().uninjected_crashes(), expected);
}

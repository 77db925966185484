//! Tests of message-driven actors.

use std::future::pending;

use ractor::{Actor, ActorRef};

use super::kit_test::{Events, OnDrop, advance, crash, ms, status};
use super::*;

/// An actor that performs the actions named by its messages.
struct Scripted {
    events: Events,
    /// Returns the action for the nth start.
    on_start: fn(usize) -> &'static str,
}

async fn perform(action: &str, activity: &Activity) -> Result<(), Failure> {
    match action {
        "panic" => panic!("broken"),
        "error" => return Err("broken".into()),
        "external" => return Err(external("disk full")),
        "subtask" => activity.spawn(async { panic!("broken") }),
        "hang" => pending().await,
        _ => {}
    }
    advance(1).await;
    Ok(())
}

impl Actor for Scripted {
    type Msg = &'static str;
    type State = (Activity, OnDrop);
    type Arguments = Activity;

    async fn pre_start(&self, _: ActorRef<Self::Msg>, activity: Activity) -> Result<Self::State, Failure> {
        perform((self.on_start)(self.events.push("start")), &activity).await?;
        Ok((activity, self.events.on_drop("drop")))
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        action: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), Failure> {
        self.events.push(action);
        perform(action, &state.0).await
    }
}

impl Supervised for Scripted {
    fn on_failure(&self, phase: Phase, _: &Failure) -> Directive {
        assert!(self.events.times("break hook").is_empty());
        if phase == Phase::Running {
            self.events.push("failure");
        }
        Directive::Restart
    }
}

async fn start(on_start: fn(usize) -> &'static str) -> (Supervisor, Events, Address<&'static str>) {
    let root = Supervisor::root("n");
    let events = Events::new();
    let spec = Spec::new("a").backoff(Backoff::new(ms(100), ms(100)));
    let actor = Scripted {
        events: events.clone(),
        on_start,
    };
    let address = root.spawn_actor(spec, actor).await.unwrap();
    (root, events, address)
}

#[tokio::test(start_paused = true)]
async fn address_survives_restart_and_old_messages_are_dropped() {
    for action in ["panic", "error", "subtask"] {
        let (root, events, address) = start(|_| "ok").await;
        assert!(address.send(action) && address.send("lost"));
        advance(50).await;
        assert!(!address.send("lost"));
        advance(100).await;
        assert!(address.send("ok"));
        advance(10).await;
        assert_eq!(
            events.names(),
            ["start", action, "drop", "failure", "start", "ok"]
        );
        assert_eq!(status(&root).last_error.unwrap().message, "broken");
        root.stop().await;
        assert!(events.is_released() && !address.send("lost"));
    }
}

#[tokio::test(start_paused = true)]
async fn injected_panic_reaches_idle_and_busy_actors_immediately() {
    for action in ["ok", "hang"] {
        let (root, events, address) = start(|_| "ok").await;
        for _ in 0..2 {
            address.send(action);
            advance(9).await;
            assert!(root.registry().inject_panic("a"));
            advance(191).await;
        }
        assert_eq!(events.times("drop"), [10, 210]);
        let status = status(&root);
        assert_eq!((status.state, status.restarts), (ActivityState::Running, 2));
        assert_eq!(status.last_error.unwrap().message, INJECTED_PANIC);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_restarts_are_retried_without_limit() {
    let on_start = |count| match count {
        2..=21 => ["panic", "error", "subtask", "external"][count % 4],
        _ => "ok",
    };
    let (root, _, address) = start(on_start).await;
    address.send("panic");
    advance(5000).await;
    let status = status(&root);
    assert_eq!((status.state, status.restarts), (ActivityState::Running, 1));
    assert_eq!((status.errors, status.consecutive_failures), (21, 16));
}

#[tokio::test(start_paused = true)]
async fn panicking_hook_fails_activity_permanently() {
    let (root, events, address) = start(|_| "ok").await;
    address.send("break hook");
    address.send("panic");
    advance(60_000).await;
    let status = status(&root);
    assert_eq!((status.state, status.failing), (ActivityState::Failed, true));
    assert!(events.is_released());
}

#[tokio::test(start_paused = true)]
async fn hung_restart_blocks_neither_siblings_nor_shutdown() {
    let (root, events, address) = start(|count| if count == 1 { "ok" } else { "hang" }).await;
    address.send("panic");
    root.spawn_task(Spec::new("b"), events.clone(), crash);
    advance(1000).await;
    assert_eq!(events.times("crash").len(), 4);
    assert_eq!(
        (status(&root).state, status(&root).state_age_ms),
        (ActivityState::Restarting, 1000)
    );
    root.stop().await;
    assert!(events.is_released());
}

#[tokio::test(start_paused = true)]
async fn first_start_failure_is_returned() {
    let root = Supervisor::root("n");
    let events = Events::new();
    for expected in ["broken", "the supervisor has stopped"] {
        let actor = Scripted {
            events: events.clone(),
            on_start: |_| "panic",
        };
        let error = root.spawn_actor(Spec::new("a"), actor).await.unwrap_err();
        assert_eq!(error.to_string(), expected);
        root.stop().await;
        assert!(events.is_released());
    }
}

//! Runs a future as a supervised actor.

use futures_util::future::BoxFuture;
use ractor::{Actor, ActorRef};

use crate::supervision::activity::Activity;
use crate::supervision::instance::Supervised;
use crate::supervision::policy::Failure;

type Body = BoxFuture<'static, Result<(), Failure>>;

/// An actor that runs one future and then stops. The future is boxed, so that the actor runtime is
/// compiled only once for all tasks and workers.
pub(super) struct Task(pub(super) Box<dyn Fn(Activity) -> Body + Send + Sync>);

impl Supervised for Task {}

impl Actor for Task {
    type Msg = ();
    type State = Body;
    type Arguments = Activity;

    async fn pre_start(&self, _: ActorRef<()>, activity: Activity) -> Result<Body, Failure> {
        Ok(self.0(activity))
    }

    async fn post_start(&self, myself: ActorRef<()>, body: &mut Body) -> Result<(), Failure> {
        body.await.map(|()| myself.stop(None))
    }
}

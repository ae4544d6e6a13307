//! The order and the number of a workflow's writes.

use futures_util::future::BoxFuture;
use purlin_work::{
    engine::{Command, Reply},
    store::StoreFuture,
};

use super::*;

/// Takes 10 ms for each batch, and then adds `flush` to the list of tries.
#[derive(Debug)]
struct SlowStore(Arc<dyn Store>, Arc<Mutex<Steps>>);

impl Store for SlowStore {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn execute<'a>(&'a self, commands: &'a [Command]) -> StoreFuture<'a, Vec<Reply>> {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            self.1.lock().tries.push(("flush".to_owned(), String::new(), Value::Null));
            self.0.execute(commands).await
        })
    }

    fn query<'a>(&'a self, query: &'a Query) -> StoreFuture<'a, QueryResult> {
        self.0.query(query)
    }

    fn poll<'a>(&'a self, query: &'a Query, within: Duration) -> StoreFuture<'a, QueryResult> {
        self.0.poll(query, within)
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.0.close()
    }
}

#[tokio::test(start_paused = true)]
async fn one_flush_separates_two_steps_and_precedes_a_step_with_an_undo() {
    for (steps, expected) in [
        ("plain b c", "flush plain flush b flush c flush"),
        ("a b plain", "flush flush a flush b flush plain flush"),
    ] {
        let mut world = World::new();
        world.store = Arc::new(SlowStore(world.store.clone(), world.steps.clone()));
        let work = world.node(2);
        let workflow = Workflow::new("flow", move |flow, _: u8| sequence(flow, steps));
        work.serve_workflow(world.add_steps(workflow)).await.unwrap();
        pass(1).await;
        world.steps.lock().tries.clear();
        reaches(&Handle::start(work.job("flow", &0)).await.unwrap(), JobState::Completed).await;
        assert_eq!(world.tries(), expected);
    }
}

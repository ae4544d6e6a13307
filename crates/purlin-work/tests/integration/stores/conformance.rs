//! The conformance suite detects broken stores.

use std::{slice, sync::Arc};

use purlin_work::{conformance, store::Store};

use super::{Intercepted, in_memory};

async fn failures(open: fn() -> [Arc<dyn Store>; 2]) -> Vec<&'static str> {
    conformance::run(async || open()).await.failed.into_iter().map(|(name, _)| name).collect()
}

#[tokio::test(start_paused = true)]
async fn a_store_in_memory_fails_only_the_crash() {
    let failed = failures(|| {
        let store = in_memory();
        [store.clone(), store]
    });
    assert_eq!(failed.await, ["acknowledged_state_survives_a_crash"]);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_splits_batches_fails() {
    let failed = failures(|| {
        let store = Arc::new(Intercepted(in_memory(), |store, commands| {
            Box::pin(async move {
                let mut replies = Vec::new();
                for command in commands {
                    replies.extend(store.execute(slice::from_ref(command)).await?);
                }
                Ok(replies)
            })
        }));
        [store.clone(), store]
    });
    assert!(failed.await.contains(&"concurrent_batches_keep_their_order_and_do_not_interleave"));
}

//! The projection that counts the events of each order. Each count must be 1.

use purlin::events::{EventError, Scope, Tx};

use super::Release;

pub(super) async fn project(scope: &Scope, release: Release) -> Result<(), EventError> {
    match release {
        Release::Two => scope.project(two::Sales).await.map(drop),
        Release::None | Release::One => scope.project(one::Sales).await.map(drop),
    }
}

/// Returns the count of each order.
pub(super) async fn counts(scope: &Scope) -> Result<Vec<(String, u32)>, EventError> {
    // Both versions have one name, and a read uses the version that is live.
    let (model, mut counts) = (scope.read_model::<one::Sales>(), Vec::<(String, u32)>::new());
    loop {
        let page = model.list("", counts.last().map(|(key, _)| key.as_str()), 1_000).await?;
        if page.is_empty() {
            return Ok(counts);
        }
        counts.extend(page);
    }
}

async fn count(tx: &mut Tx, order: u64) -> Result<(), EventError> {
    let key = order.to_string();
    let count: u32 = tx.get(&key).await?.unwrap_or(0);
    tx.put(&key, &(count + 1))
}

mod one {
    use super::{EventError, Tx, count};
    use crate::shop::events::Placed;

    pub(super) struct Sales;

    #[purlin::projection]
    impl Sales {
        #[on]
        async fn placed(&self, tx: &mut Tx, it: Placed) -> Result<(), EventError> {
            count(tx, it.order).await
        }
    }
}

mod two {
    use super::{EventError, Tx, count};
    use crate::shop::events::{Gifted, Placed};

    pub(super) struct Sales;

    #[purlin::projection(version = 2)]
    impl Sales {
        #[on]
        async fn placed(&self, tx: &mut Tx, it: Placed) -> Result<(), EventError> {
            count(tx, it.order).await
        }

        #[on]
        async fn gifted(&self, tx: &mut Tx, it: Gifted) -> Result<(), EventError> {
            count(tx, it.order).await
        }
    }
}

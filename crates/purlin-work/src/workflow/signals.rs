//! Checks at compile time that a workflow has the signals that a program sends to it.

use std::{fmt, marker::PhantomData, ops::Deref};

use serde::Serialize;

use super::WorkflowHandle;
use crate::WorkError;

/// Declares that a workflow receives the signal `S`. `#[workflow(signals = [..])]` implements it
/// for the generated flow type.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no signal `{S}`",
    note = "list the type in `#[workflow(signals = [..])]`"
)]
pub trait HasSignal<S> {}

/// A [`WorkflowHandle`] that sends only the signals of the workflow `W`.
///
/// ```
/// # use purlin_work::workflow::FlowError;
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Approval(String);
///
/// struct Order;
///
/// #[purlin_work::workflow(crate = purlin_work, signals = [Approval])]
/// impl Order {
///     #[run]
///     async fn run(&self, flow: &OrderFlow) -> Result<Approval, FlowError> {
///         flow.signal().await
///     }
/// }
///
/// async fn approve(orders: &OrderRuns) -> Result<(), purlin_work::WorkError> {
///     orders.find(7).await?.signal(Approval("ada".into())).await
/// }
/// # fn main() {}
/// ```
///
/// Sending any other type does not compile:
///
/// ```compile_fail,E0277
/// # use purlin_work::workflow::FlowError;
/// # struct Order;
/// # #[purlin_work::workflow(crate = purlin_work, signals = [u8, bool])]
/// # impl Order {
/// #     #[run]
/// #     async fn run(&self, flow: &OrderFlow) -> Result<u8, FlowError> {
/// #         flow.signal().await
/// #     }
/// # }
/// async fn approve(orders: &OrderRuns) -> Result<(), purlin_work::WorkError> {
///     orders.find(7).await?.signal("ada").await
/// }
/// # fn main() {}
/// ```
pub struct TypedHandle<W, R> {
    handle: WorkflowHandle<R>,
    workflow: PhantomData<fn() -> W>,
}

impl<W, R> TypedHandle<W, R> {
    /// Stores a signal until the workflow takes it.
    ///
    /// # Errors
    /// Those of [`WorkflowHandle::signal_named`].
    pub async fn signal<S: Serialize>(&self, payload: S) -> Result<(), WorkError>
    where
        W: HasSignal<S>,
    {
        self.handle.signal(payload).await
    }
}

impl<W, R> From<WorkflowHandle<R>> for TypedHandle<W, R> {
    fn from(handle: WorkflowHandle<R>) -> Self {
        Self { handle, workflow: PhantomData }
    }
}

impl<W, R> Deref for TypedHandle<W, R> {
    type Target = WorkflowHandle<R>;

    fn deref(&self) -> &WorkflowHandle<R> {
        &self.handle
    }
}

impl<W, R> Clone for TypedHandle<W, R> {
    fn clone(&self) -> Self {
        WorkflowHandle::from((*self.handle).clone()).into()
    }
}

impl<W, R> fmt::Debug for TypedHandle<W, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedHandle").field(&self.handle.id()).finish()
    }
}

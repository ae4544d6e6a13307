//! Checks at compile time that a handler returns the response that its endpoint declares.

use axum::{extract::Request, http::StatusCode, response::Response};
use futures_util::future::BoxFuture;
use purlin_endpoint::content::{Empty, Json, Untyped};

use crate::Problem;

/// A handler's result that gives a response of the kind `C`.
///
/// A `Response` fits every kind. Return one for streams, for raw data and to choose the status.
#[diagnostic::on_unimplemented(
    message = "the endpoint declares `{C}`, but its handler returns `{Self}`"
)]
pub trait Reply<C> {}

impl<C> Reply<C> for Response {}
impl Reply<Empty> for StatusCode {}
impl<T> Reply<Json<T>> for axum::Json<T> {}
impl<S, T> Reply<Untyped<S>> for axum::Json<T> {}
impl<C, Head, R: Reply<C>> Reply<C> for (Head, R) {}
impl<C, R: Reply<C>> Reply<C> for Result<R, Problem> {}

/// An async function with up to eight axum extractors `Args`, the state `S` and a [`Reply`] for `C`.
pub trait Handler<C, Args, S>: Send + Sync + 'static {
    /// Runs the extractors and the function.
    fn handle(&self, request: Request, state: S) -> BoxFuture<'static, Response>;
}

macro_rules! handlers {
    ($(($($arg:ident)*))*) => {$(
        impl<C, S, F, Fut, Marker, $($arg),*> Handler<C, (Marker, $($arg),*), S> for F
        where
            F: Fn($($arg),*) -> Fut + axum::handler::Handler<(Marker, $($arg),*), S>,
            Fut: Future<Output: Reply<C>>,
        {
            fn handle(&self, request: Request, state: S) -> BoxFuture<'static, Response> {
                Box::pin(axum::handler::Handler::call(self.clone(), request, state))
            }
        }
    )*};
}

handlers! {
    () (A1) (A1 A2) (A1 A2 A3) (A1 A2 A3 A4) (A1 A2 A3 A4 A5) (A1 A2 A3 A4 A5 A6)
    (A1 A2 A3 A4 A5 A6 A7) (A1 A2 A3 A4 A5 A6 A7 A8)
}

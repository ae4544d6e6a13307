//! The guards of server methods, and calls through a guarded handle.

use std::{sync::OnceLock, time::Duration};

use purlin_guard::{AttemptError as _, Completion, Guard, Guards, Policy};

use crate::{CallError, MessageKind};

/// The guards of one node's server methods, each created at its method's first call.
///
/// This is an append-only list, so a lookup takes no lock. It has at most one entry for each
/// guarded method of the program.
#[derive(Default)]
pub(crate) struct MethodGuards(OnceLock<Box<(MessageKind, Guard, Self)>>);

impl MethodGuards {
    pub(crate) fn get(
        &self,
        registry: &Guards,
        kind: MessageKind,
        name: &str,
        policy: fn() -> Policy,
    ) -> &Guard {
        let mut list = self;
        loop {
            let (found, guard, rest) = &**list.0.get_or_init(|| {
                let guard = registry.register_or_unlisted(name, policy());
                guard.warn_if_repeating();
                Box::new((kind, guard, Self::default()))
            });
            if *found == kind {
                return guard;
            }
            list = rest;
        }
    }
}

/// Classifies an error for a method's guard. All processes of a type share that guard, so calls to
/// one process that has exited must not open its breaker.
pub(crate) fn method_completion(error: &CallError) -> Completion {
    match error {
        CallError::NoProcess(_) | CallError::ExitedBefore(_) => Completion::Cancelled,
        error => error.completion(),
    }
}

/// Sends `message` under `guard`. A message for which `try_clone` returns `None` is sent only once.
pub async fn call_guarded<M, R, F: Future<Output = Result<R, CallError>>>(
    guard: &Guard,
    within: Duration,
    message: M,
    try_clone: fn(&M) -> Option<M>,
    send: impl Fn(M, Duration) -> F,
) -> Result<R, CallError> {
    let spare = if guard.may_repeat() { try_clone(&message) } else { None };
    let (is_repeatable, mut first) = (spare.is_some(), Some(message));
    let attempt = move |within| {
        let message = first.take().or_else(|| try_clone(spare.as_ref()?));
        send(message.expect("a message that cannot be cloned has one attempt"), within)
    };
    guard.run(within, is_repeatable, |_| Completion::Success, attempt).await
}

/// A message field that may be `Clone`. Method lookup on `&Field` selects the trait, as for `Heap`.
#[derive(Debug)]
pub struct Field<'a, T>(pub &'a T);

/// Clones the fields that are `Clone`.
pub trait CloneField<T> {
    /// Returns a clone of the field.
    fn clone_field(&self) -> Option<T>;
}

impl<T: Clone> CloneField<T> for Field<'_, T> {
    fn clone_field(&self) -> Option<T> {
        Some(self.0.clone())
    }
}

/// The fallback for all other fields.
pub trait UncloneableField<T> {
    /// Returns `None`.
    fn clone_field(&self) -> Option<T> {
        None
    }
}

impl<T> UncloneableField<T> for &Field<'_, T> {}

//! Converts errors to [`JobError`] in generated code.
//!
//! `(&&&&probe(&error)).convert(error)` uses the first of these traits that fits the error's type,
//! because method lookup removes one reference at a time.

use std::{error::Error, fmt::Display, marker::PhantomData, ops::Deref};

use purlin_guard::{AttemptError, GuardError};

use crate::JobError;

/// Stands for the error type `E`.
#[derive(Debug)]
pub struct Probe<E>(PhantomData<E>);

/// Returns the probe for the type of an error.
#[must_use]
pub fn probe<E>(_: &E) -> Probe<E> {
    Probe(PhantomData)
}

/// Converts the error of a guard, whose text cannot have the outcome of the application's error.
pub trait ConvertGuarded<E> {
    /// Converts `error`.
    fn convert(&self, error: E) -> JobError;
}

impl<E: AttemptError + Display> ConvertGuarded<GuardError<E>> for &&&Probe<GuardError<E>> {
    fn convert(&self, error: GuardError<E>) -> JobError {
        JobError::from(&error).with_outcome(error.outcome())
    }
}

/// Converts an [`Error`].
pub trait ConvertError<E> {
    /// Converts `error`.
    fn convert(&self, error: E) -> JobError;
}

impl<E: Error> ConvertError<E> for &&Probe<E> {
    fn convert(&self, error: E) -> JobError {
        JobError::with_sources(&error)
    }
}

/// Converts a pointer to an [`Error`], such as `Box<dyn Error>` or `anyhow::Error`.
pub trait ConvertBoxed<E> {
    /// Converts `error`.
    fn convert(&self, error: E) -> JobError;
}

impl<E: Deref<Target: Error> + Display> ConvertBoxed<E> for &Probe<E> {
    fn convert(&self, error: E) -> JobError {
        JobError::with_sources(&*error)
    }
}

/// Converts any other type as `?` does.
pub trait ConvertOther<E> {
    /// Converts `error`.
    fn convert(&self, error: E) -> JobError;
}

impl<E: Into<JobError>> ConvertOther<E> for Probe<E> {
    fn convert(&self, error: E) -> JobError {
        error.into()
    }
}
